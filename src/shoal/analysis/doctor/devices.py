"""Checks the torch build, GPUs, processors and memory."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import torch
import torch.distributed as dist

from shoal.analysis.doctor.finding import Finding, fail, note, ok, warn
from shoal.devices.hardware import GpuInfo, gpus, has_nvidia_driver, listed_gpus, torch_build
from shoal.errors import UserError
from shoal.processes.self_test import self_test
from shoal.utils.cgroups import grant, memory_bytes, processors, read_file
from shoal.utils.installation import pip_command, replace_torch_hint
from shoal.utils.units import show_bytes

OLDEST_TORCH, NEWEST_TESTED_TORCH = (2, 10), (2, 16)
LEAST_MEMORY = 2e9
_NVIDIA, _DISPLAY = "0x10de", "0x03"


@dataclass(frozen=True, slots=True, kw_only=True)
class Machine:
    """Facts about this machine's hardware and torch build.

    Args:
        build: the accelerator that torch was built for; None for a CPU build.
        gpus: those that torch lists.
        failures: GPU → why it failed the self-test.
        nvidia: whether the machine has an NVIDIA GPU, even one that torch cannot use.
        driver: whether NVIDIA's driver is loaded.
        allowed: processors that this process may run on.
        quota: the cgroup CPU quota, in processors; None without a limit.
        threads: torch's default number of threads.
        memory_bytes: the machine's memory, or its cgroup limit.
    """

    torch: str
    build: str | None
    gpus: tuple[GpuInfo, ...]
    failures: Mapping[GpuInfo, UserError] = field(default_factory=dict)
    nvidia: bool
    driver: bool
    gloo: bool
    nccl: bool
    processors: int
    allowed: int
    quota: float | None
    threads: int
    memory_bytes: float

    @property
    def granted(self) -> float:
        """Processors' worth of time that this process may use."""
        return min(float(self.allowed), self.processors if self.quota is None else self.quota)

    @classmethod
    def here(cls) -> Machine:
        driver = has_nvidia_driver()
        return cls(
            torch=torch.__version__,
            build=torch_build(),
            gpus=listed_gpus(),
            failures=dict(_self_tests()),
            nvidia=driver or has_nvidia(_pci()),
            driver=driver,
            gloo=dist.is_available() and dist.is_gloo_available(),
            nccl=dist.is_available() and dist.is_nccl_available(),
            processors=os.cpu_count() or 1,
            allowed=len(processors()),
            quota=grant().processors,
            threads=torch.get_num_threads(),
            memory_bytes=memory_bytes(),
        )


def check_devices(machine: Machine) -> Iterator[Finding]:
    """Check torch, GPUs, collective backends, processors and memory."""
    yield _torch(machine)
    for gpu in machine.gpus:
        yield _gpu(gpu, machine.failures.get(gpu))
    has_cuda = any(gpu.kind == "cuda" for gpu in machine.gpus)
    if machine.nvidia and not has_cuda:
        yield _unused(machine)
    elif not machine.gpus:
        yield ok("device", "CPU only")
    yield from _engines(machine, has_cuda)
    yield from _processors(machine)
    size = show_bytes(machine.memory_bytes)
    if machine.memory_bytes < LEAST_MEMORY:
        yield warn("memory", f"only {size} in total", "raise the container's limit, or train smaller models")
    else:
        yield ok("memory", size)


def has_nvidia(pci: Iterator[tuple[str, str]]) -> bool:
    """Whether there is an NVIDIA display or 3D controller among (vendor, class) of the devices on the PCI bus."""
    return any(vendor == _NVIDIA and kind.startswith(_DISPLAY) for vendor, kind in pci)


def _torch(machine: Machine) -> Finding:
    found = re.match(r"(\d+)\.(\d+)", machine.torch)
    version = tuple(map(int, found.groups())) if found else ()
    text = f"torch {machine.torch}, {f'built for {machine.build}' if machine.build else 'CPU build'}"
    oldest, newest = (".".join(map(str, each)) for each in (OLDEST_TORCH, NEWEST_TESTED_TORCH))
    if version < OLDEST_TORCH:
        return fail("torch", f"{text}: Shoal needs {oldest} or newer", pip_command("install", f"torch>={oldest}"))
    if version > NEWEST_TESTED_TORCH:
        return note("torch", f"{text}: newer than {newest}, the newest that Shoal was tested with")
    return ok("torch", text)


def _gpu(gpu: GpuInfo, failure: UserError | None) -> Finding:
    text = f"{gpu.kind}: {gpu.model}, {show_bytes(gpu.memory_bytes)}"
    if gpu.problem:
        return warn("device", f"{text}, is not used: {gpu.problem}", gpu.fix)
    if failure is not None:
        return fail("device", failure.problem, failure.hint or "")
    return ok("device", f"{text}, {'bfloat16' if gpu.bfloat16 else 'float16'}, agrees with the CPU")


def _self_tests() -> Iterator[tuple[GpuInfo, UserError]]:
    for gpu in gpus():
        try:
            self_test(torch.device(gpu.kind, gpu.index), "bfloat16" if gpu.bfloat16 else "float16")
        except UserError as error:
            yield gpu, error


def _unused(machine: Machine) -> Finding:
    """Explain why torch does not use an NVIDIA GPU."""
    text = "there is an NVIDIA GPU, but "
    if machine.build is None:
        return warn("device", f"{text}this torch is a CPU build", replace_torch_hint("CUDA"))
    if not machine.driver:
        hint = "install NVIDIA's driver; in a container, start it with --gpus all"
        return warn("device", f"{text}no driver for it", hint)
    hint = "does nvidia-smi see it, is CUDA_VISIBLE_DEVICES empty, is the driver as new as torch's CUDA?"
    return warn("device", f"{text}torch cannot use it", hint)


def _engines(machine: Machine, has_cuda: bool) -> Iterator[Finding]:
    have = [name for name, there in (("Gloo", machine.gloo), ("NCCL", machine.nccl)) if there]
    if not machine.gloo:
        hint = 'install a torch with it; until then keep run.collective = "ring" and run.transport = "streams"'
        yield warn("collectives", "this torch has no Gloo", hint)
    elif has_cuda and not machine.nccl:
        yield warn("collectives", "this torch has no NCCL", 'keep run.collective = "ring"')
    else:
        yield ok("collectives", ", ".join(have))


def _processors(machine: Machine) -> Iterator[Finding]:
    if machine.granted < machine.processors:
        text = f"{machine.granted:g} of {machine.processors} are granted to this process"
        yield note("processors", text, "raise the limit if there should be more")
    else:
        yield ok("processors", f"{machine.processors}")
    if machine.threads > machine.granted:
        text = f"torch uses {machine.threads} threads, more than the processors granted ({machine.granted:g})"
        yield note("threads", text, "set run.threads; for other programs OMP_NUM_THREADS")
    else:
        yield ok("threads", f"torch uses {machine.threads} by default")


def _pci() -> Iterator[tuple[str, str]]:
    with suppress(OSError):
        for device in Path("/sys/bus/pci/devices").iterdir():
            yield read_file(f"{device}/vendor") or "", read_file(f"{device}/class") or ""
