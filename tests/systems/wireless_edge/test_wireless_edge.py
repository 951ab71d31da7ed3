"""The allocation of batch sizes and channel shares against its optimality conditions and a brute-force search."""

from __future__ import annotations

import math
from dataclasses import replace
from itertools import product

import numpy as np
import pytest

from shoal.systems.wireless_edge.radio import Allocation, EdgeDevice, allocate

pytestmark = pytest.mark.system

OVERHEAD_S = 0.2


def devices_of(seed: int, largest: int) -> list[EdgeDevice]:
    rows = np.random.default_rng(seed).uniform([0.01, 0, 0.02], [0.2, 0.05, 0.3], (3, 3)).tolist()
    return [EdgeDevice(sample_s=c * 10 / largest, fixed_s=f, upload_s=u, largest=largest) for c, f, u in rows]


def efficiency(found: Allocation) -> float:
    return math.sqrt(sum(found.batches)) / (found.finish_s + OVERHEAD_S)


@pytest.mark.quick_cases("0")
@pytest.mark.parametrize("seed", range(3))
def test_all_finish_together_and_no_batch_sizes_are_better(seed: int) -> None:
    devices = devices_of(seed, 12)
    found = allocate(devices, OVERHEAD_S)
    for device, batch, share in zip(devices, found.batches, found.shares, strict=True):
        assert device.fixed_s + batch * device.sample_s + device.upload_s / share == pytest.approx(found.finish_s)
    assert sum(found.shares) == pytest.approx(1)

    batches = np.array(list(product(range(1, 13), repeat=3)))
    finish = np.linspace(0, 3, 400)[:, None, None]
    left = finish - np.array([d.fixed_s for d in devices]) - batches * np.array([d.sample_s for d in devices])
    feasible = (np.array([d.upload_s for d in devices]) / left.clip(min=1e-9)).sum(2) <= 1
    best = (feasible * np.sqrt(batches.sum(1)) / (finish[:, :, 0] + OVERHEAD_S)).max()
    assert 0.995 * best <= efficiency(found) <= 1.02 * best


def test_shares_follow_the_closed_form() -> None:
    devices = [EdgeDevice(sample_s=c, upload_s=u, largest=10**5) for c, u in ((1e-4, 0.1), (2e-4, 0.3), (5e-4, 0.05))]
    found = allocate(devices, 5.0)
    assert all(1 < batch < 10**5 for batch in found.batches)
    rule = np.sqrt([device.upload_s / device.sample_s for device in devices])
    np.testing.assert_allclose(found.shares, rule / rule.sum(), rtol=0.01)


def test_a_faster_uplink_is_never_worse_and_bounds_hold() -> None:
    first, *others = devices_of(1, 100)
    before = allocate([first, *others], OVERHEAD_S)
    assert efficiency(allocate([replace(first, upload_s=first.upload_s / 2), *others], OVERHEAD_S)) > efficiency(before)
    assert before.batches[0] < 90
    assert allocate([replace(first, smallest=90), *others], OVERHEAD_S).batches[0] == 90


def test_without_known_links_computing_takes_as_long_as_the_overhead() -> None:
    found = allocate([EdgeDevice(sample_s=0.01, largest=100), EdgeDevice(sample_s=0.04, largest=100)], OVERHEAD_S)
    assert (found.batches, found.shares) == ([20, 5], [0, 0])
