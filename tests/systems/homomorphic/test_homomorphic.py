"""Gradients are summed as integers: nothing is decoded on the way, and no sum overflows."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from mixing.harness import D, Problem, Setting, adamw, lied_to, train
from mixing.test_gossip import assert_close, assert_same_bits
from shoal.core.world import Payload, Tag
from shoal.mixing.all_reduce import AllReduce
from shoal.systems.homomorphic.homomorphic import Homomorphic, Options, SharedScale

pytestmark = pytest.mark.system


def setting(bits: Any = 8, **more: Any) -> Setting:
    return Setting(**{"mixing": Homomorphic, "options": Options(bits=bits), "topology": None, **more})


@pytest.mark.quick_cases("3")
@pytest.mark.parametrize("n", [3, 2])
def test_the_result_is_the_sum_of_the_decoded_parts(n: int) -> None:
    problem, levels = Problem(n, equal_start=True), 127 - n
    x, residuals = problem.start(0), np.zeros((n, D))
    found = train(problem, setting()).xs
    for t, then in enumerate(found[1:]):
        residuals += [problem.gradient(t, i, x) for i in range(n)]
        for bucket in (slice(0, 6), slice(6, D)):
            step = abs(residuals[:, bucket]).max(1).sum() / levels
            decoded = np.round(residuals[:, bucket] / step) * step
            residuals[:, bucket] -= decoded
            x[bucket] -= 0.1 * decoded.sum(0) / n
        np.testing.assert_allclose(then[0], x, rtol=0, atol=1e-12)
        assert (then == then[0]).all()


def test_the_aggregator_never_decodes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each worker decodes its own codes, for its residual, and the final sum. What it forwards is an integer sum."""
    n, own, decoded, forwarded = 4, list[Tensor](), list[Tensor](), list[Tensor]()
    encode, decode = SharedScale.encode, SharedScale.decode

    def encoding(self: SharedScale, x: Tensor, scales: Tensor) -> Tensor:
        own.append(encode(self, x, scales))
        return own[-1].clone()

    def decoding(self: SharedScale, codes: Tensor, scales: Tensor) -> Tensor:
        decoded.append(codes.clone())
        return decode(self, codes, scales)

    def note(tag: Tag, body: Payload) -> Payload:
        if tag.part[1:] == ("down",):
            forwarded.extend(body.tensors)
        return body

    monkeypatch.setattr(SharedScale, "encode", encoding)
    monkeypatch.setattr(SharedScale, "decode", decoding)
    monkeypatch.setattr("mixing.harness.SHAPES", {"a": (D,)})  # one bucket
    train(Problem(n, equal_start=True), setting(mixing=lied_to(Homomorphic, "p0000", note), steps=1))
    total = torch.stack(own).sum(0)
    assert len(own) == n and total.any()
    assert [codes.tolist() for codes in decoded] == [codes.tolist() for codes in (*own, *[total] * n)]
    assert {codes.dtype for codes in forwarded} == {torch.int8}
    assert [codes.tolist() for codes in forwarded] == [total.chunk(n)[0].tolist()] * (n - 1)


@pytest.mark.quick
@pytest.mark.parametrize(("workers", "bits"), [(2, 8), (32, 8), (33, 8), (1000, 8), (9000, 8), (7, 32)])
def test_no_sum_overflows(workers: int, bits: Any) -> None:
    code, generator = SharedScale.for_sum_of(workers, Options(bits=bits, block=1)), torch.Generator().manual_seed(0)
    assert code.dtype.itemsize * 8 == max(bits, 8 if workers <= 32 else 16 if workers <= 8192 else 32)
    sizes = torch.tensor([1e-44, 1.0, -1.0, 1e30, 0.0]).repeat(8)
    parts = (1 + torch.rand(workers, 40, generator=generator) * torch.linspace(0, 1, 40)) * sizes  # all are largest
    scales = parts.abs().cumsum(0)[-1]
    codes = code.encode(parts.view(-1), scales.repeat(workers)).view(workers, -1)
    assert torch.equal(codes.sum(0, dtype=code.dtype).long(), codes.long().sum(0))
    assert codes.long().sum(0).abs().max() >= 0.7 * torch.iinfo(code.dtype).max


def test_wide_integers_give_the_mean_gradient() -> None:
    problem, more = Problem(3, equal_start=True), {"optimizer": adamw, "clip": 0.5, "weights": [1.0, 0.0, 3.0]}
    exact = train(problem, Setting(mixing=AllReduce, topology=None, **more))
    assert_close(train(problem, setting(32, **more)).xs, exact.xs, 1e-7)


def test_a_non_finite_step_is_skipped_and_a_run_resumes_with_the_same_bits() -> None:
    problem, used = Problem(3, equal_start=True, broken={1: 2}), setting()
    xs, saved = train(problem, used).xs, train(problem, replace(used, steps=3)).saved
    assert np.array_equal(xs[1], xs[2]) and np.isfinite(xs[-1]).all() and not np.array_equal(xs[2], xs[3])
    assert_same_bits(train(problem, replace(used, steps=3, first=3, resume=saved)).xs, xs[3:])
