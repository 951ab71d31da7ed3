"""The threshold search keeps exactly k elements, and they are the largest."""

from __future__ import annotations

import math

import pytest
import torch
from torch import Tensor

from shoal.compress import parse
from shoal.systems.hitopkcomm import ms_top_k
from shoal.systems.hitopkcomm.ms_top_k import search_largest

NORMAL = torch.randn(1000, generator=torch.Generator().manual_seed(0))
VECTORS = {
    "normal": NORMAL,
    "ties": NORMAL.round(),
    "constant": torch.full((1000,), -3.0),
    "zeros": torch.zeros(1000),
    "denormal": NORMAL * 1e-42,
    "outlier": NORMAL.index_fill(0, torch.tensor([500]), 3e38),
    "non-finite": torch.cat([NORMAL[:-3], torch.tensor([math.inf, -math.nan, -math.inf])]),
    "half": NORMAL.bfloat16(),
}


def by_sorting(x: Tensor, k: int) -> list[int]:
    magnitudes = [math.inf if math.isnan(value) else abs(value) for value in x.tolist()]
    return sorted(sorted(range(len(x)), key=lambda i: -magnitudes[i])[:k])


@pytest.mark.parametrize("on_cpu", [True, False], ids=["cpu", "gpu path"])
@pytest.mark.parametrize("kind", VECTORS)
def test_enough_samplings_equal_a_stable_sort(monkeypatch: pytest.MonkeyPatch, kind: str, on_cpu: bool) -> None:
    monkeypatch.setattr(ms_top_k, "at_hand", lambda _: on_cpu)
    for name in ("sort", "argsort", "topk", "kthvalue"):
        monkeypatch.setattr(Tensor, name, None)
        monkeypatch.setattr(torch, name, None)
    for k in (1, 3, 100, 1000):
        assert search_largest(VECTORS[kind], k, 31).tolist() == by_sorting(VECTORS[kind], k)


@pytest.mark.parametrize("kind", VECTORS)
def test_few_samplings_keep_exactly_k_and_all_that_is_not_finite(kind: str) -> None:
    x = VECTORS[kind].double()
    for k in (3, 100):
        index = search_largest(x, k, 16)
        assert len(set(index.tolist())) == len(index) == k
        assert x.index_fill(0, index, 0.0).abs().max() <= x[index].abs().nan_to_num(math.inf).min() * (1 + 2**-5)


def test_the_default_finds_99_per_cent_in_the_bytes_of_top_k() -> None:
    x = torch.randn(50_000, generator=torch.Generator().manual_seed(1))
    searched, exact = parse("ms-top-k"), parse("top-k")
    packet = searched.encode(x)
    assert packet.nbytes == exact.nbytes(len(x), 4)
    assert searched.decode(packet, x)[x.abs().topk(500).indices].count_nonzero() >= 495
