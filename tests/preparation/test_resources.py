"""The memory that a member offers to the planner."""

from __future__ import annotations

from dataclasses import replace

import pytest

from shoal.cluster import Cluster, local
from shoal.devices import heap
from shoal.devices.heap import MEMBER_BYTES, TRIMMED_MEMBER_BYTES
from shoal.planners.memory.overhead import TRANSFORMERS_BYTES
from shoal.preparation.resources import LAUNCHER_BYTES, less_launcher, less_overhead


def machine(memory: float, *, kind: str = "cpu", workers: int = 1) -> Cluster:
    cluster = local(workers)
    return replace(cluster, devices=tuple(replace(each, kind=kind, memory_bytes=memory) for each in cluster.devices))


def total(cluster: Cluster) -> float:
    return sum(device.memory_bytes for device in cluster.devices)


@pytest.fixture(autouse=True)
def _cpu_build(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(heap, "_has_gpu_build", lambda: False)


@pytest.mark.parametrize("less", [less_launcher, less_overhead])
def test_a_gpu_build_counts_once_against_the_offers_of_cpus(less, monkeypatch: pytest.MonkeyPatch) -> None:
    machines = (machine(1e9, workers=2), machine(1e9, kind="cuda"), machine(2e6))
    before = [total(less(each)) for each in machines]
    monkeypatch.setattr(heap, "_has_gpu_build", lambda: True)
    assert [total(less(each)) for each in machines] == [before[0] - heap.GPU_BUILD_BYTES, *before[1:]]


@pytest.mark.parametrize(
    ("kind", "memory", "left"),
    [
        ("cpu", 1e9, 1e9 - TRIMMED_MEMBER_BYTES - LAUNCHER_BYTES),
        ("cpu", MEMBER_BYTES + 1e6, 1e6),
        ("cpu", MEMBER_BYTES / 2, 1.0),
        ("cuda", 1e9, 1e9),
    ],
)
def test_a_members_overhead_is_taken_from_main_memory_only(kind: str, memory: float, left: float) -> None:
    assert less_overhead(machine(memory, kind=kind)) == machine(left, kind=kind)


def test_the_workers_of_a_machine_share_one_launcher() -> None:
    assert total(less_launcher(machine(1e9, workers=2))) == 2e9 - LAUNCHER_BYTES
    assert total(less_overhead(machine(1e9, workers=2))) == 2e9 - LAUNCHER_BYTES - 2 * TRIMMED_MEMBER_BYTES


def test_the_launcher_counts_for_any_model_but_a_scale_model() -> None:
    assert total(less_overhead(machine(1e9), pretrained=False)) < 1e9 - LAUNCHER_BYTES
    assert less_overhead(machine(2e6), pretrained=False) == less_launcher(machine(2e6)) == machine(2e6)


def test_libraries_that_a_joiner_preloads_in_vain_count_against_its_offer() -> None:
    assert less_overhead(machine(1e9), joined=True) == less_overhead(machine(1e9))
    hosted = total(less_overhead(machine(1e9), pretrained=False))
    assert total(less_overhead(machine(1e9), pretrained=False, joined=True)) == hosted - TRANSFORMERS_BYTES


def test_the_launcher_does_not_count_against_a_limit_per_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(heap, "usable_bytes", lambda: 8e8)
    assert total(less_launcher(machine(8e8))) == 8e8
    assert total(less_overhead(machine(8e8))) == 8e8 - MEMBER_BYTES
