"""With a fifth of the workers Byzantine, robust means lead the others to the optimum and a plain mean does not."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, cast

import numpy as np
import pytest
import torch
from torch import Tensor

from mixing.harness import Array, D, Lying, Problem, Setting, train
from shoal.core.world import Payload, Tag, World
from shoal.mixing._protocol import Context, Mixing
from shoal.systems.diloco import diloco
from shoal.systems.local_sgd import local_sgd
from shoal.systems.sparse_loco import sparse_loco
from soak import some

pytestmark = pytest.mark.system

GOAL = np.linspace(-2.0, 2.0, D)
START = np.full(D, 3.0)
LIAR = 1


class Common(Problem):
    """Every worker's expected loss is least at `GOAL`; gradients are noisy."""

    def terms(self, t: int, i: int) -> tuple[Array, Array]:
        h, noise = super().terms(t, i)
        return h, GOAL + 0.5 * noise

    def start(self, i: int) -> Array:
        return START


def noise(x: Tensor) -> Tensor:
    drawn = torch.randn(x.shape, dtype=x.dtype, generator=torch.Generator().manual_seed(x.numel()))
    return 3.0 * x.norm() * drawn / drawn.norm()


LIES: dict[str, Callable[[Tensor], Tensor]] = {
    "noise": noise,
    "reversed": lambda x: -3.0 * x,
    "the same to all elements": lambda x: x + 2.0 * x.abs().mean(),
    "nothing": torch.zeros_like,
}
"""No attack has a norm large enough for the guard alone to exclude it."""


def left(mixing: Any, mean: str, lie: str, **options: Any) -> float:
    """The honest workers' final distance from the goal, relative to the initial one."""

    def make(context: Context) -> Mixing:
        world = context.world
        if world.me == f"p{LIAR:04d}":
            world = cast(World, Lying(world, spoil))
        return mixing.strategy(replace(context, world=world))

    def spoil(tag: Tag, body: Payload) -> Payload:
        return Payload((LIES[lie](body.tensors[0]), *body.tensors[1:]), body.nbytes, body.codec)

    chosen = mixing.Options(period=4, mean=mean, **options)
    run = train(Common(5, ripple=0.0), Setting(mixing=make, options=chosen, topology=None, steps=50))
    honest = np.delete(run.xs[-1], LIAR, axis=0).mean(0)
    return float(np.linalg.norm(honest - GOAL) / np.linalg.norm(START - GOAL))


@pytest.mark.quick_cases("shoal.systems.local_sgd.local_sgd-options0-centred-clipping")
@pytest.mark.each_value_once
@pytest.mark.parametrize("mean", ["centred-clipping", "trimmed-mean/0.2"])
@pytest.mark.parametrize(
    ("mixing", "options"),
    [(local_sgd, {}), (diloco, {"outer_momentum": 0.5}), (sparse_loco, {"codec": "none"})],
)
def test_training_goes_on_where_a_plain_mean_fails(mixing: Any, options: dict[str, Any], mean: str) -> None:
    if mixing is sparse_loco and mean != "centred-clipping":
        pytest.skip("refused, see test_guard")
    for lie in some(list(LIES), 1):
        assert left(mixing, mean, lie, **options) < 0.1, lie
    assert left(mixing, "plain", "noise", **options) > 0.2


def test_centred_clipping_equals_its_reference() -> None:
    """Workers' momenta m_i, clipped around the last mean v: v <- v + 1/n sum_i (m_i - v) min(1, tau / |m_i - v|);
    x <- x - eta v. Block by block, as the mixing sums."""
    problem, radius = Problem(4, seed=2, equal_start=True), 0.3
    options = diloco.Options(
        period=1, outer_lr=1.0, outer_momentum=0.0, nesterov=False, mean=f"centred-clipping/{radius}"
    )
    heavy = partial(torch.optim.SGD, lr=0.1, momentum=0.9)
    s = Setting(mixing=diloco.strategy, options=options, topology=None, optimizer=lambda p, decay: heavy(p), steps=8)
    run = train(problem, s)
    x, m, v = problem.start(0), np.zeros((4, D)), np.zeros(D)
    blocks = np.split(np.arange(D), [6])
    clipped = 0
    for t in range(s.steps):
        m = 0.9 * m + np.stack([problem.gradient(t, i, x) for i in range(4)])
        for block in blocks:
            away = 0.1 * m[:, block] - v[block]
            share = np.minimum(1.0, radius / np.linalg.norm(away, axis=1, keepdims=True))
            clipped += int((share < 1).sum())
            v[block] += (away * share).mean(0)
        x = x - v
        np.testing.assert_allclose(run.xs[t + 1], np.broadcast_to(x, (4, D)), rtol=0, atol=1e-12)
    assert 0 < clipped < 4 * 2 * s.steps
