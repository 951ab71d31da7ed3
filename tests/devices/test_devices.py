"""The device layer, with torch's answers for GPUs that this machine lacks."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import create_autospec

import pytest
import torch

from shoal import cluster as clusters
from shoal.analysis.doctor.devices import _gpu
from shoal.cluster.cards import find_card
from shoal.core.streaming import refusal
from shoal.devices import hardware
from shoal.devices.gpu import Gpu, limit_memory, trim_cache
from shoal.errors import Notice, UserError
from shoal.job import Job
from shoal.launcher.internal.resources import check_device
from shoal.launcher.spec import ResourceOptions
from shoal.launcher.startup import restrict_devices
from shoal.memory._place import Host
from shoal.preparation.devices import check_devices, keep_to_named_gpus, torch_device, warn_of_unusable_gpus
from shoal.preparation.precision import check_precision
from shoal.preparation.resources import Resources
from shoal.preparation.slots import cluster_for, here, on_this_machine
from shoal.processes.messages import failure

CUDA_13 = ("sm_75", "sm_80", "sm_86", "sm_90", "sm_100", "sm_120", "compute_120")
CUDA_12_6 = ("sm_50", "sm_60", "sm_70", "sm_75", "sm_80", "sm_86", "sm_90a")
Install = Callable[..., None]


def nvidia(name: str, major: int, minor: int) -> SimpleNamespace:
    return SimpleNamespace(name=name, uuid=name, total_memory=8e9, major=major, minor=minor)


@pytest.fixture
def install(monkeypatch: pytest.MonkeyPatch) -> Install:
    """Gives torch an accelerator of this kind, and GPUs with these properties."""

    def install(kind: str, *gpus: object, built_for: Sequence[str] = (), hip: str | None = None) -> None:
        backend = torch.get_device_module(kind)
        monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda **_: torch.device(kind))
        monkeypatch.setattr(backend, "is_available", lambda: True)
        monkeypatch.setattr(backend, "device_count", lambda: len(gpus))
        if kind == "mps":
            monkeypatch.setattr(backend, "recommended_max_memory", lambda: 12e9)
        else:
            monkeypatch.setattr(backend, "get_device_properties", gpus.__getitem__)
            monkeypatch.setattr(backend, "get_arch_list", lambda: list(built_for))
        monkeypatch.setattr(torch.version, "hip", hip)

    monkeypatch.setattr(os, "environ", {})
    monkeypatch.setattr("shoal.utils.cgroups.free_memory_bytes", lambda: 16e9)
    hardware.with_free_memory.cache_clear()
    return install


@pytest.mark.parametrize(
    ("capability", "built_for", "bfloat16", "fix"),
    [
        ((6, 1), CUDA_13, False, "CUDA 12.6"),
        ((7, 0), CUDA_13, False, "CUDA 12.6"),
        ((3, 7), CUDA_13, False, "train on the CPU"),
        ((12, 0), CUDA_12_6, True, "newest CUDA"),
        ((6, 1), CUDA_12_6, False, ""),
        ((7, 5), CUDA_13, False, ""),
        ((8, 9), CUDA_13, True, ""),
        ((13, 0), CUDA_13, True, ""),
    ],
)
def test_an_nvidia_gpu_needs_kernels(
    install: Install, capability: tuple[int, int], built_for: Sequence[str], bfloat16: bool, fix: str
) -> None:
    install("cuda", nvidia("a", *capability), built_for=built_for)
    (gpu,) = hardware.listed_gpus()
    assert gpu.bfloat16 == bfloat16 and fix in gpu.fix and bool(gpu.problem) == bool(fix) != bool(hardware.gpus())


@pytest.mark.parametrize(
    ("target", "bfloat16", "usable"),
    [
        ("gfx90a:sramecc+:xnack-", True, True),
        ("gfx1100", True, True),
        ("gfx1030", False, True),
        ("gfx1031", False, False),
    ],
)
def test_an_amd_gpu_needs_kernels(install: Install, target: str, bfloat16: bool, usable: bool) -> None:
    found = SimpleNamespace(name="Radeon", total_memory=8e9, major=10, minor=3, gcnArchName=target)
    install("cuda", found, built_for=("gfx90a", "gfx1030", "gfx1100"), hip="7.0")
    (gpu,) = hardware.listed_gpus()
    assert (gpu.bfloat16, "HSA_OVERRIDE_GFX_VERSION" not in gpu.fix) == (bfloat16, usable)


def test_a_gpu_without_kernels_is_named_and_gets_no_worker(install: Install) -> None:
    old, new = nvidia("GTX 1080", 6, 1), nvidia("RTX 3060", 8, 6)
    install("cuda", old, new, built_for=CUDA_13)
    cluster = cluster_for(on_this_machine())
    assert [torch_device(cluster, peer) for peer in cluster.peers] == [torch.device("cuda", 1)]
    finding = _gpu(hardware.listed_gpus()[0], None)
    assert finding.state == "warn" and "no kernels for compute capability 6.1" in finding.line()

    install("cuda", old, built_for=CUDA_13)
    assert {device.kind for device in cluster_for(on_this_machine()).devices} == {"cpu"}
    with pytest.warns(Notice, match=r"training on the CPU, not on cuda:0 \(GTX 1080\).*CUDA 12\.6"):
        warn_of_unusable_gpus()
    with pytest.raises(UserError, match=r"GTX 1080.*no kernels.*CUDA 12\.6"):
        check_devices(cluster)


def test_a_gpu_that_emulates_bfloat16_gets_a_notice(install: Install) -> None:
    install("cuda", nvidia("T4", 7, 5))
    slots = on_this_machine()
    with pytest.warns(Notice, match=r"\(T4\) only emulates bfloat16"):
        check_precision(Job.model_validate({"run": {"precision": "bfloat16"}}), cluster_for(slots), slots)


def test_apples_gpu_has_no_float64_and_no_memory_to_offload_to(
    install: Install, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shoal.utils.cgroups.free_memory_bytes", lambda: 16 * 10**9)
    install("mps", None)
    slots = on_this_machine()
    (tmp_path / "cluster.toml").write_text(clusters.dump(cluster_for(slots)))
    cluster = clusters.load(tmp_path / "cluster.toml")
    assert [(device.kind, device.memory_bytes) for device in cluster.devices] == [
        ("mps", 12e9 * 31 / 32)
    ]  # less a margin
    assert torch_device(cluster, "worker-0") == torch.device("mps", 0)
    with pytest.raises(UserError, match="has no float64"):
        check_precision(Job.model_validate({"run": {"precision": "float64"}}), cluster, slots)
    assert "frees nothing" in str(refusal(Job(), "window", "mps")) and refusal(Job(), "resident", "mps") is None


@pytest.mark.parametrize(("main_bytes", "free_bytes"), [(8 * 2**30, 1.7e9), (16 * 2**30, 3e9), (32 * 2**30, 9e9)])
def test_a_mac_plans_for_half_of_its_memory_or_more(
    install: Install, monkeypatch: pytest.MonkeyPatch, main_bytes: float, free_bytes: float
) -> None:
    install("mps", None)
    recommended_bytes = 0.75 * main_bytes
    watermarks = []

    def start_allocator() -> float:
        watermarks.append(float(os.environ["PYTORCH_MPS_LOW_WATERMARK_RATIO"]) * recommended_bytes)
        return recommended_bytes

    monkeypatch.setattr(torch.mps, "recommended_max_memory", start_allocator)
    monkeypatch.setattr("shoal.utils.cgroups.memory_bytes", lambda: main_bytes)
    monkeypatch.setattr("shoal.utils.cgroups.free_memory_bytes", lambda: free_bytes)
    planned = []
    for limit in ("", 0.72 * main_bytes, 2 * main_bytes, 2e9):
        os.environ.clear()
        os.environ[hardware.MEMORY_LIMIT] = str(limit)
        (gpu,) = hardware.gpus()
        planned.append(hardware.with_free_memory.__wrapped__(gpu).memory_bytes)
        assert 0 < watermarks[-1] <= hardware.allowed_bytes(gpu, planned[-1]) - 2**29
    assert main_bytes / 2 <= planned[0] < planned[1] < planned[2] < recommended_bytes


def test_several_gpus_can_be_chosen(install: Install) -> None:
    install("cuda", nvidia("a", 8, 6), nvidia("b", 8, 6))
    assert not hardware.are_gpus_listed()
    os.environ["CUDA_VISIBLE_DEVICES"] = "3,5,7"
    hardware.use_only("cuda:2,0", key="--device")
    assert os.environ["CUDA_VISIBLE_DEVICES"] == "3,7"
    assert hardware.are_gpus_listed()
    assert len(hardware.gpus()) == 2
    with pytest.raises(UserError, match="no such GPU"):
        check_device(ResourceOptions(device="cuda:0,1,2"))
    with pytest.raises(UserError, match="uses one device"):
        hardware.parse_device("cuda:0,1", key="--device")


def test_unlisted_cards_are_rated_by_their_multiprocessors(install: Install) -> None:
    small = nvidia("GTX 1650", 7, 5)
    small.multi_processor_count = 14
    server = nvidia("A100", 8, 0)
    server.multi_processor_count = 108
    server.clock_rate = 1_410_000
    install("cuda", small, nvidia("NVIDIA GeForce RTX 3060", 8, 6), server)
    speeds = [device.flops for device in cluster_for(on_this_machine()).devices]
    assert speeds[1] == find_card("3060").flops
    assert 3 * speeds[0] < speeds[1] < speeds[2] / 3


def test_a_worker_takes_the_card_that_its_cluster_names(install: Install, tmp_path: Path) -> None:
    install("cuda", nvidia("a", 8, 6), nvidia("b", 8, 6), nvidia("c", 8, 6))
    (tmp_path / "cluster.toml").write_text(clusters.dump(here(["one", "two"], ["b", "c"])))
    cluster = clusters.load(tmp_path / "cluster.toml")
    keep_to_named_gpus(cluster)
    assert [gpu.name for gpu in hardware.gpus()] == ["b", "c"]
    assert [torch_device(cluster, peer).index for peer in ("one", "two")] == [1, 2]
    os.environ.clear()
    install("cuda", nvidia("new", 8, 6), nvidia("b", 8, 6))
    assert [torch_device(cluster, peer).index for peer in ("one", "two")] == [0, 1]


def test_one_device_can_be_chosen(install: Install) -> None:
    arc = SimpleNamespace(name="Arc", total_memory=16e9, has_bfloat16_conversions=True, has_fp64=False)
    install("xpu", arc, arc)
    assert [(gpu.kind, gpu.bfloat16, gpu.float64) for gpu in hardware.gpus()] == [("xpu", True, False)] * 2
    for text, indices in {"xpu:1": [1], "xpu": [0, 1], "xpu:2": [], "mps": [], "cpu": []}.items():
        hardware.use_only(text, key="--device")
        assert [gpu.index for gpu in hardware.gpus()] == indices
    os.environ["CUDA_VISIBLE_DEVICES"] = "3,5"
    hardware.use_only("cuda:1", key="--device")
    assert (os.environ["CUDA_VISIBLE_DEVICES"], os.environ[hardware.CHOICE]) == ("5", "cuda")
    for wrong in ("", "tpu", "cpu:0", "cuda:", "cuda:-1", "cuda:0,", "CUDA"):
        with pytest.raises(UserError, match="--device: no such device"):
            hardware.use_only(wrong, key="--device")


@pytest.mark.parametrize("error", [torch.OutOfMemoryError("CUDA"), RuntimeError("MPS backend out of memory (MPS …")])
def test_running_out_of_memory_has_a_fix(error: Exception) -> None:
    assert "batch.micro" in failure("a", error).text and "batch.micro" not in failure("a", RuntimeError("other")).text


@pytest.mark.parametrize("kind", ["cuda", "xpu"])
def test_streams_and_events_are_called_as_the_backend_defines_them(monkeypatch: pytest.MonkeyPatch, kind: str) -> None:
    backend, events = torch.get_device_module(kind), list[Any]()
    constructor = create_autospec(backend.Event.__new__)

    def event(**options: bool) -> Any:
        constructor(backend.Event, **options)
        events.append(SimpleNamespace(record=create_autospec(lambda stream: None), **options))
        return events[-1]

    for name in ("Stream", "current_stream", "set_stream", "stream"):
        monkeypatch.setattr(backend, name, create_autospec(getattr(backend, name)))
    backend.stream.return_value = torch.no_grad()
    monkeypatch.setattr(backend, "Event", event)
    monkeypatch.setattr(torch.accelerator, "set_device_index", create_autospec(torch.accelerator.set_device_index))
    gpu, target = Gpu(torch.device(kind, 1)), torch.zeros(2)
    gpu.enter()
    done = gpu.copy([(torch.ones(2), target)], gpu.stream())
    assert target.tolist() == [1.0, 1.0] and done is events[1]
    backend.current_stream.return_value.wait_event.assert_called_once_with(events[0])
    assert getattr(done, "blocking", False) == (kind == "cuda")


def test_frozen_weights_that_stream_through_a_gpu_are_pinned_once() -> None:
    pinned = list[torch.Tensor]()
    gpu: Any = SimpleNamespace(lock=pinned.append, unlock=list.clear)
    place, weight = Host(gpu), torch.randn(4, 8).t()
    kept = place.keep_for_transfers(weight)
    assert torch.equal(kept, weight) and kept.stride() == weight.stride()
    assert place.keep_for_transfers(kept) is kept and [each.data_ptr() for each in pinned] == [kept.data_ptr()]


@pytest.mark.parametrize(("build", "said"), [(None, "not built for CUDA"), ("CUDA 13.0", "update NVIDIA's driver")])
def test_a_driver_without_a_usable_gpu_is_reported(
    install: Install, monkeypatch: pytest.MonkeyPatch, build: str | None, said: str
) -> None:
    monkeypatch.setattr(hardware, "has_nvidia_driver", lambda: True)
    monkeypatch.setattr(hardware, "torch_build", lambda: build)
    with pytest.warns(Notice, match=f"training on the CPU: there is an NVIDIA GPU.*{said}"):
        warn_of_unusable_gpus()
    hardware.use_only("cpu", key="--device")
    assert hardware.unused_gpu() is None


def test_a_run_plans_for_free_memory_and_an_offer_cannot_exceed_it(
    install: Install, monkeypatch: pytest.MonkeyPatch
) -> None:
    install("cuda", nvidia("busy", 8, 6), nvidia("unlisted", 8, 6))
    monkeypatch.setattr(hardware, "_NVIDIA_QUERY", (sys.executable, "-c", "print('GPU-other, 1\\nGPU-busy, 6000')"))
    cluster = cluster_for(on_this_machine())
    busy, unlisted = (device.memory_bytes for device in Resources(memory_bytes=12e9).cluster(cluster).devices)
    assert 0.9 * 6000 * 2**20 < busy < 0.97 * 6000 * 2**20 and unlisted == 8e9


@pytest.mark.parametrize(("option", "planned", "share"), [(None, 1e9, 0.75), (None, 7e9, 0.875), ("4 GB", 1e9, 0.5)])
def test_the_allocator_of_cuda_is_limited(
    install: Install, monkeypatch: pytest.MonkeyPatch, option: str | None, planned: float, share: float
) -> None:
    install("cuda", nvidia("a", 8, 6))
    limit = create_autospec(torch.cuda.set_per_process_memory_fraction)
    monkeypatch.setattr(torch.cuda, "set_per_process_memory_fraction", limit)
    monkeypatch.setattr(hardware, "_free_bytes", lambda gpu: 6e9)
    restrict_devices(ResourceOptions(memory=option))
    limit_memory(torch.device("cuda", 0), planned)
    limit.assert_called_once_with(share, 0)


def test_a_mac_keeps_within_its_free_memory(install: Install, monkeypatch: pytest.MonkeyPatch) -> None:
    install("mps", None)
    for name in ("set_per_process_memory_fraction", "driver_allocated_memory", "empty_cache"):
        monkeypatch.setattr(torch.mps, name, create_autospec(getattr(torch.mps, name)))
    monkeypatch.setattr("shoal.utils.cgroups.memory_bytes", lambda: 8e9)
    monkeypatch.setattr("shoal.utils.cgroups.free_memory_bytes", lambda: 6e9)
    monkeypatch.setattr("shoal.devices.gpu._cache_limits", {})
    assert 5.5e9 < hardware.with_free_memory(hardware.gpus()[0]).memory_bytes < 6e9
    limit_memory(torch.device("mps"), 5e9)
    torch.mps.set_per_process_memory_fraction.assert_called_once_with(0.5)
    for allocated, calls in ((4e9, 0), (5.9e9, 1)):
        torch.mps.driver_allocated_memory.return_value = allocated
        trim_cache(torch.device("mps"))
        assert torch.mps.empty_cache.call_count == calls
