from __future__ import annotations

from types import SimpleNamespace

import pytest

from shoal.devices.hardware import GpuInfo
from shoal.preparation import slots as slots_module
from shoal.preparation.slots import DEFAULT_WORKERS, Slot, cluster_for, numbered, on_this_machine, threads_each
from shoal.utils import cgroups


def slots(count: int, machine: str = "a", *, of: int = 8, **more: object) -> list[Slot]:
    fields = {"machine": machine, "processors": tuple(range(of)), **more}
    return [Slot(local=n, **fields) for n in range(count)]  # pyright: ignore[reportArgumentType]


@pytest.mark.parametrize(
    ("taken", "threads"),
    [
        (slots(2), 4),
        (slots(3), 2),
        (slots(9), 1),
        (slots(2) + slots(1, "b"), 4),  # only the workers of a machine share its processors
        (slots(2) + slots(2, "b", of=4), 2),  # the smallest share, for all have the same number
        (slots(2, quota=3.0), 1),  # a container that has less than its machine
        (slots(1, quota=2.5), 2),
        ([Slot(machine="a", local=n, processors=(2 * n, 2 * n + 1)) for n in range(4)], 2),  # bound by the launcher
    ],
)
def test_workers_have_threads_for_their_share_of_the_processors(taken: list[Slot], threads: int) -> None:
    assert threads_each(taken) == threads


def test_a_slot_respects_cpu_affinity_and_quota(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.cpu_count", lambda: 64)
    monkeypatch.setattr("os.sched_getaffinity", lambda pid: {5, 3}, raising=False)
    monkeypatch.setattr(cgroups, "grant", lambda: cgroups.Grant(processors=1.5))
    here = Slot.here(1)
    assert (here.local, here.processors, here.quota) == (1, (3, 5), 1.5)
    monkeypatch.delattr("os.sched_getaffinity")  # macOS
    assert cgroups.processors() == tuple(range(64))


def test_a_slot_round_trips_through_json() -> None:
    slot = Slot(machine="a", local=1, processors=(0, 2), quota=1.5, gpus=(GpuInfo("GPU-a", 8e9),))
    assert Slot.from_json(slot.to_json()) == slot


def test_slots_of_several_machines_become_a_cluster_that_shares_gpu_memory() -> None:
    own = [Slot(machine="b", local=n, processors=(0,), gpus=(GpuInfo(f"GPU-b{n}", 24e9),)) for n in range(2)]
    common = slots(3, "c", gpus=(GpuInfo("GPU-c0", 8e9), GpuInfo("GPU-c1", 12e9)))
    cluster = cluster_for([*slots(1), *own, *common])
    assert [(d.host, d.kind, d.memory_bytes / 1e9) for d in cluster.devices[1:]] == [
        ("host-1", "cuda", 24),  # each sees its own GPU only
        ("host-1", "cuda", 24),
        ("host-2", "cuda", 4),  # the third one shares the first one's
        ("host-2", "cuda", 12),
        ("host-2", "cuda", 4),
    ]
    assert (cluster.devices[0].host, cluster.devices[0].kind) == ("host-0", "cpu")
    assert cluster.link("worker-0", "worker-1").bandwidth_bytes_per_s == 125e6


def test_workers_are_numbered_per_machine_and_device_kind() -> None:
    started = [*slots(4), *slots(2, "b")]
    kinds = ["cpu", "cuda", "cpu", "cuda", "cuda", "cuda"]
    assert [slot.local for slot in numbered(started, kinds)] == [0, 0, 1, 1, 0, 1]


def test_the_default_is_one_worker_per_gpu_or_two_on_cpus(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shoal.preparation.slots.gpus", lambda: ())
    assert len(on_this_machine()) == DEFAULT_WORKERS == 2
    monkeypatch.setattr("shoal.preparation.slots.gpus", lambda: (GpuInfo("a", 1e9),) * 3)
    assert len(on_this_machine()) == 3 and len(on_this_machine(5)) == 5


@pytest.mark.parametrize(("limit", "free"), [("max", 3e9), ("2000000000", 1.5e9)])
def test_cpu_members_offer_only_free_memory(monkeypatch: pytest.MonkeyPatch, limit: str, free: float) -> None:
    files = {"/sys/fs/cgroup/memory.max": limit, "/sys/fs/cgroup/memory.stat": "anon 500000000\nfile 900000000"}
    monkeypatch.setattr(cgroups, "read_file", files.get)
    monkeypatch.setattr(cgroups, "free_memory_bytes", cgroups.free_memory_bytes.__wrapped__)
    monkeypatch.setattr("psutil.virtual_memory", lambda: SimpleNamespace(total=8e9, available=3e9))
    monkeypatch.setattr("psutil.Process.memory_info", lambda process: SimpleNamespace(rss=0))
    monkeypatch.setattr(slots_module, "gpus", tuple)
    assert 0.95 * free < sum(device.memory_bytes for device in slots_module.here(["a", "b"]).devices) <= free
