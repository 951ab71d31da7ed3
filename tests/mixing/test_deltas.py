"""`adaptive` with a period, against its update rule on plain arrays."""

from dataclasses import replace

import numpy as np
import pytest
import torch

from mixing.harness import SHAPES, Problem, Setting, lied_to, train
from shoal.core.world import Payload
from shoal.errors import BadMessage
from shoal.mixing import adaptive
from shoal.mixing.group_rule import lr_factor

PADDED = 8
"""The elements of a bucket of one of these parameters."""
SIZES = [int(np.prod(shape)) for shape in SHAPES.values()]
USED = np.concatenate([np.arange(PADDED) < size for size in SIZES])


def with_samples(samples, machines):
    def make(context):
        peers = context.world.peers
        own = samples[peers.index(context.world.me)]
        return adaptive.strategy(replace(context, batch=own, machines=dict(zip(peers, machines, strict=True))))

    return make


def expected_parameters(problem, samples, machines, period, steps):
    """Every worker's parameters after each step of SGD."""
    x = np.zeros((problem.n, len(USED)))
    x[:, USED] = problem.starts()
    agreed = x[0].copy()
    weights = np.array(samples) / sum(samples)
    size = -(-PADDED // period)
    in_flight = []
    history = []
    for t in range(steps):
        for i in range(problem.n):
            x[i, USED] -= 0.1 * problem.gradient(t, i, x[i, USED])
        if len(in_flight) == 2:
            arrived = in_flight.pop(0)
            agreed += weights @ arrived
            x += weights @ arrived - arrived
        signs = np.zeros_like(x)
        for start in range(0, len(USED), PADDED):
            cut = slice(start + t % period * size, start + min(PADDED, (t % period + 1) * size))
            for machine in set(machines):
                devices = np.array(machines) == machine
                x[devices, cut] = np.average(x[devices, cut], axis=0, weights=weights[devices])
            deltas = (x - agreed - sum(in_flight))[:, cut]
            signs[:, cut] = np.where(deltas >= 0, 1, -1) * np.abs(deltas).mean(1, keepdims=True)
        in_flight.append(signs)
        history.append(x[:, USED].copy())
    return history


@pytest.mark.parametrize(
    ("samples", "machines", "period", "settles"),
    [
        ((1, 1), (0, 1), 1, False),
        ((3, 1), (0, 1), 2, True),
        ((2, 1, 4), (0, 1, 2), 3, False),
        ((2, 1, 4, 3), (0, 1, 0, 0), 1, True),
        ((2, 1, 4, 3), (0, 0, 1, 1), 2, False),
    ],
)
def test_streamed_deltas_follow_their_update_rule(samples, machines, period, settles):
    problem = Problem(len(samples), equal_start=True)
    options = adaptive.Options(period=period)
    mixing = with_samples(samples, machines)
    trained = train(problem, Setting(mixing=mixing, options=options, steps=9, buckets=3, settle_each_step=settles))
    expected = expected_parameters(problem, samples, machines, period, 9)
    np.testing.assert_allclose(trained.xs[1:], expected, rtol=0, atol=1e-12)
    agreed = [{key: value for key, value in tensors.items() if "agreed" in key} for tensors, _ in trained.saved]
    assert len(agreed[0]) == len(SHAPES)
    for other in agreed[1:]:
        torch.testing.assert_close(other, agreed[0], rtol=0, atol=0)


@pytest.mark.parametrize(
    "spoil",
    [
        lambda body: replace(body, codec="-1"),
        lambda body: Payload(tuple(part[1:] for part in body.tensors), 0, body.codec),
        lambda body: Payload(tuple(torch.full_like(part, 255) for part in body.tensors), 0, body.codec),
    ],
    ids=["samples", "size", "scales"],
)
def test_malformed_deltas_are_blamed_on_their_sender(spoil):
    mixing = lied_to(adaptive.strategy, "p0001", lambda tag, body: spoil(body))
    with pytest.raises(BadMessage, match="p0001"):
        train(Problem(2, equal_start=True), Setting(mixing=mixing, options=adaptive.Options(period=2)))


def test_the_learning_rate_makes_up_for_a_smaller_batch_within_a_limit():
    assert [lr_factor(share, 16) for share in (16, 8, 4, 1)] == pytest.approx([1.0, 1.29, 1.73, 2.0], abs=0.005)


def test_a_period_excludes_the_options_of_gradients():
    with pytest.raises(ValueError, match="apply only to gradients"):
        adaptive.Options(period=2, codec="int8")
