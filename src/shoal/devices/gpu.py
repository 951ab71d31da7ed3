"""The device layer, part two: streams, events, pinned (page-locked) memory, generators and autocast.

Streams run asynchronously to each other and to the host, and the allocator may reuse freed memory before another stream
has read it. A tensor is therefore handed over with an `Event`, on which a thread or another stream waits. The rules:

* Every compute thread has its own stream (`Gpu.enter`) and synchronises before it returns, so any thread may use the
  result of `World.run`.
* Computations and copies wait for the GPU work that the event loop's thread queued before starting them.
* Threads wait without spinning, and a stream that waits blocks no thread.

CUDA, ROCm and XPU have streams. Any other accelerator is a `SerialGpu`, of which nothing is assumed that MPS lacks.
"""

from __future__ import annotations

import platform
import threading  # noqa: TID251 - a lock around the driver; it starts no thread
import time  # noqa: TID251
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import cache, reduce
from itertools import cycle
from operator import add
from typing import Any, Protocol

import torch
from torch import Tensor, nn

from shoal.devices.hardware import GpuInfo, allowed_bytes, cpu_has_bfloat16, describe
from shoal.devices.torch_private import DispatchMode

THREADS = 8
"""Streams for compute threads: one for the event loop, one for each lane of a world, and one for collectives."""
AUTOCAST = {"bfloat16": torch.bfloat16, "float16": torch.float16}
"""The values of ``run.precision`` that compute under autocast."""
POLL_S = 2e-4
CACHE_SHARE = 0.9
_cache_limits = dict[str, float]()
_OUT_OF_MEMORY = ("MPS backend out of memory", "CUDA error: out of memory", "HIP error: out of memory", "_ALLOC_FAILED")
_widened = set[str]()
"""Device types that compute in float32 whatever the precision; see `widen`."""


class Event(Protocol):
    """A point in a stream's queue of work."""

    def query(self) -> bool:
        """Whether other streams and the host may use the results of the work before it."""
        ...

    def synchronize(self) -> None:
        """Block until the device has reached it."""
        ...


class Gpu:
    """One GPU with streams. "The current stream" is the calling thread's.

    Streams and events are the backend's own classes, because `torch.Event` ignores ``blocking``.

    Args:
        device: without an index, the calling thread's current device.
    """

    def __init__(self, device: torch.device) -> None:
        number = torch.accelerator.current_device_index() if device.index is None else device.index
        self.device = torch.device(device.type, number)
        self._backend: Any = torch.get_device_module(device)
        self._streams = [self.stream() for _ in range(THREADS)]
        self._next = cycle(self._streams)

    @property
    def card(self) -> str:
        """An identifier of this GPU that is unique across machines."""
        name = describe(self.device.type, self.device.index).name
        return name if self.device.type == "cuda" and not name.isdecimal() else f"{platform.node()} {name}"

    def holds(self, tensor: Tensor) -> bool:
        """Whether `tensor` is in GPU memory."""
        return tensor.device.type == self.device.type

    def select(self) -> None:
        """Make this the calling thread's current device."""
        torch.accelerator.set_device_index(self.device.index)

    def enter(self) -> None:
        """As `select`, and give the thread a stream of its own."""
        self.select()
        self._backend.set_stream(next(self._next))

    @contextmanager
    def inside(self) -> Iterator[None]:
        """As `enter` and `computing`, until the context ends."""
        with torch.accelerator.device_index(self.device.index), self._backend.stream(next(self._next)):
            yield

    def computing(self) -> AbstractContextManager[object]:
        """The context in which a thread uses this GPU while other threads may do so too."""
        return nullcontext()

    def event(self) -> Event:
        """Record an event after all work queued on the current stream."""
        return _record(self.device)

    def follow(self, event: Event) -> None:
        """Make later work on the current stream wait for `event`. Does not block."""
        self._backend.current_stream(self.device).wait_event(event)

    def take(self, tensors: Iterable[Tensor]) -> None:
        """`use_on_current_stream` for each of `tensors`."""
        for tensor in tensors:
            use_on_current_stream(tensor)

    def share(self, tensors: Iterable[Tensor]) -> None:
        """As `take`, for the streams of all compute threads."""
        for tensor in tensors:
            for stream in self._streams:
                tensor.record_stream(stream)

    def stream(self) -> Any:
        """A new stream for `copy`."""
        return self._backend.Stream(self.device)

    def copy(self, pairs: Sequence[tuple[Tensor, Tensor]], stream: Any) -> Event:
        """Copy each (source, target) pair asynchronously on `stream`, after the work queued on the current stream.

        Args:
            pairs: between this device and pinned memory, which must stay allocated until the copy is done; or within
                host memory, which is copied at once.
        """
        asked = self.event()
        with self._backend.stream(stream):
            self.follow(asked)
            for source, target in pairs:
                target.copy_(source, non_blocking=True)
                self.take(filter(self.holds, (source, target)))
            return self.event()

    def locked(self, nbytes: int) -> Tensor:
        """Allocate a byte vector in host memory for `copy`. Pinning it is slow."""
        return torch.empty(nbytes, dtype=torch.uint8, pin_memory=has_streams(self.device))

    def lock(self, tensor: Tensor) -> None:
        """Pin the memory of a host `tensor`, which must stay allocated until `unlock`. Unlike `locked`, this does not
        round the size up to a power of two. Only CUDA and ROCm can; elsewhere copies are staged by the driver.

        Raises:
            RuntimeError: the system refuses. The GPU remains usable.
        """
        if not hasattr(self._backend, "cudart"):
            return
        self.select()
        runtime = self._backend.cudart()
        if status := int(runtime.cudaHostRegister(tensor.data_ptr(), tensor.nbytes, 0)):
            with suppress(RuntimeError):  # CUDA keeps the error until it is read, which torch does after each launch
                torch.ones(1, device=self.device)
            self._backend.check_error(status)

    def unlock(self, tensors: list[Tensor]) -> None:
        """Undo `lock` for all `tensors`, and empty the list."""
        if hasattr(self._backend, "cudart"):
            runtime = self._backend.cudart()
            for tensor in tensors:
                runtime.cudaHostUnregister(tensor.data_ptr())
        tensors.clear()


class SerialGpu(Gpu):
    """A GPU with one queue and no pinned memory, such as Apple's. Work runs in the order of the calls and copies block,
    so nothing has to wait for an event. Threads take turns: MPS aborts the process if two call it at once."""

    def enter(self) -> None:
        self.select()

    @contextmanager
    def inside(self) -> Iterator[None]:
        self.select()
        with self.computing():
            yield

    def computing(self) -> AbstractContextManager[object]:
        return _OneOperatorAtATime(self.device.type)

    def event(self) -> Event:
        return _Queued(self.device)

    def follow(self, event: Event) -> None:
        pass

    def share(self, tensors: Iterable[Tensor]) -> None:
        pass

    def stream(self) -> None:
        return None

    def copy(self, pairs: Sequence[tuple[Tensor, Tensor]], stream: Any) -> Event:
        for source, target in pairs:
            target.copy_(source)
        return self.event()


_TURN = threading.RLock()
"""Held during each call into a `SerialGpu`."""


class _OneOperatorAtATime(DispatchMode):
    """Holds `_TURN` during each operator on a device of this `kind`. Autograd's threads inherit the mode.

    A lock for a whole computation would cost less host time. But the event loop uses the device too, and would send no
    heartbeat while it waited for a pass to end.
    """

    supports_higher_order_operators = True

    def __init__(self, kind: str) -> None:
        super().__init__()
        self._kind = kind

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        with _TURN if self._concerns((*args, *kwargs.values())) else nullcontext():
            return func(*args, **kwargs)

    def _concerns(self, value: Any) -> bool:
        if isinstance(value, list | tuple):
            return any(map(self._concerns, value))
        device = value.device if isinstance(value, Tensor) else value
        return isinstance(device, torch.device) and device.type == self._kind


class _Queued:
    """The `Event` of a `SerialGpu`."""

    def __init__(self, device: torch.device) -> None:
        self._device = device

    def query(self) -> bool:
        return True

    def synchronize(self) -> None:
        synchronize(self._device)


def gpu_of(device: torch.device) -> Gpu | None:
    """None for a CPU, whose operations are synchronous."""
    return Gpu(device) if has_streams(device) else SerialGpu(device) if is_gpu(device) else None


def in_turn(device: torch.device) -> AbstractContextManager[object]:
    """Keep other threads off a `SerialGpu`. For code that switches dispatch modes off, and so `Gpu.computing`."""
    return _TURN if is_gpu(device) and not has_streams(device) else nullcontext()


def is_gpu(device: torch.device) -> bool:
    return device.type not in ("cpu", "meta")


def has_streams(device: torch.device) -> bool:
    """Whether `device` has streams, generators of its own, and pinned host memory for asynchronous copies."""
    return device.type in ("cuda", "xpu")


@cache
def has_float64(device: torch.device) -> bool:
    return not is_gpu(device) or describe(device.type, device.index or 0).float64


def device_for(dtype: torch.dtype, device: torch.device) -> torch.device:
    """`device`, or the CPU if `device` cannot hold tensors of `dtype`."""
    return torch.device("cpu") if dtype in (torch.float64, torch.complex128) and not has_float64(device) else device


def in_float64(tensor: Tensor) -> Tensor:
    """`tensor` in float64, on the CPU if its device lacks that."""
    return tensor.to(device_for(torch.float64, tensor.device)).double()


def norm_in_float64(tensor: Tensor) -> float:
    """The Euclidean norm, accumulated in float64."""
    return float(torch.linalg.vector_norm(tensor.to(device_for(torch.float64, tensor.device)), dtype=torch.float64))


def precision_on(device: torch.device, precision: str) -> str:
    """What `device` computes in at this value of ``run.precision``."""
    if precision != "auto":
        return precision
    native = _described(device.type, device.index or 0).bfloat16 if is_gpu(device) else cpu_has_bfloat16()
    return "bfloat16" if native else "float32"


def prefers_float16(device: torch.device) -> bool:
    """Whether float16 is the only fast 16-bit type of `device`."""
    if not is_gpu(device) or device.type in _widened:
        return False
    gpu = _described(device.type, device.index or 0)
    return gpu.float16 and not gpu.bfloat16


@cache
def _described(kind: str, index: int) -> GpuInfo:
    return describe(kind, index)


def autocast(device: torch.device, precision: str) -> AbstractContextManager[object]:
    """The context for forward passes at this value of ``run.precision``; "auto" counts as float32."""
    dtype = working_dtype(device, precision)
    return nullcontext() if dtype is None else torch.autocast(device.type, dtype)


def working_dtype(device: torch.device, precision: str) -> torch.dtype | None:
    """The 16-bit type to which `autocast` casts the operands of matrix products; None if it casts nothing."""
    return None if device.type in _widened else AUTOCAST.get(precision)


def widen(device: torch.device, wanted: bool) -> None:
    """If `wanted`, this process computes in float32 on `device`, whose 16-bit kernels cannot be trusted."""
    if wanted:
        _widened.add(device.type)
    else:
        _widened.discard(device.type)


def synchronize(device: torch.device) -> None:
    """Wait for all work on `device`."""
    if has_streams(device):
        torch.accelerator.synchronize(device)
    elif is_gpu(device):
        _await_queue(torch.get_device_module(device))


def _await_queue(backend: Any) -> None:
    """Wait by polling. MPS's own wait keeps the GIL, which would stop this process's heartbeats."""
    with _TURN:
        if not hasattr(backend, "Event"):
            backend.synchronize()
            return
        event = backend.Event()
        event.record()
    while True:
        with _TURN:
            if event.query():
                return
        time.sleep(POLL_S)


def synchronize_stream(device: torch.device) -> None:
    """Wait for the work on the current stream, if `device` has streams."""
    if has_streams(device):
        torch.accelerator.current_stream(device).synchronize()


def use_on_current_stream(tensor: Tensor) -> None:
    """Mark a tensor from another stream as used by the current one, so that its memory is not reused before the work
    queued here is done."""
    if has_streams(tensor.device):
        tensor.record_stream(torch.get_device_module(tensor.device).current_stream(tensor.device))


def to_host(tensor: Tensor) -> Tensor:
    """`tensor` in host memory, which is pinned if that makes the copy faster."""
    if not has_streams(tensor.device):
        return tensor.cpu()
    return torch.empty_like(tensor, device="cpu", pin_memory=True).copy_(tensor)


def to_device(tensor: Tensor, device: torch.device) -> Tensor:
    """Copy a host `tensor` to `device`, without blocking if that is possible."""
    return tensor.pin_memory().to(device, non_blocking=True) if has_streams(device) else tensor.to(device)


def peak_bytes(device: torch.device) -> int:
    """The most memory that tensors have taken on a GPU; 0 if unknown. MPS only tells what it holds now."""
    if has_streams(device):
        return torch.accelerator.max_memory_allocated(device)
    return torch.mps.driver_allocated_memory() if device.type == "mps" else 0


def limit_memory(device: torch.device, planned_bytes: float) -> None:
    """Make a GPU's allocator free its cache, and then fail, beyond its `allowed_bytes`. On Windows and macOS it would
    spill into main memory and swap instead."""
    backend: Any = torch.get_device_module(device)
    if not hasattr(backend, "set_per_process_memory_fraction"):
        return
    gpu = describe(device.type, device.index or 0)
    limit = allowed_bytes(gpu, planned_bytes)
    if device.type == "mps":
        backend.set_per_process_memory_fraction(limit / gpu.memory_bytes)
        _cache_limits[device.type] = CACHE_SHARE * limit
    else:
        backend.set_per_process_memory_fraction(limit / gpu.memory_bytes, gpu.index)


def trim_cache(device: torch.device) -> None:
    """Free the cached buffers of MPS near its limit. It cannot split them, so every new shape adds some."""
    if device.type in _cache_limits:
        with _TURN:
            if torch.mps.driver_allocated_memory() > _cache_limits[device.type]:
                torch.mps.empty_cache()


def release_cache() -> None:
    """Return this process's cached GPU memory to the device, so that other processes can use it."""
    for backend in (torch.cuda, torch.xpu):
        if backend.is_initialized():
            backend.empty_cache()


def is_out_of_memory(error: BaseException) -> bool:
    """Whether a GPU ran out of memory. Only the allocators of CUDA and XPU raise an error of its own class."""
    return isinstance(error, torch.OutOfMemoryError) or (
        isinstance(error, RuntimeError) and any(text in str(error) for text in _OUT_OF_MEMORY)
    )


def seed_generators(seed: int, device: torch.device) -> None:
    """Seed the default generators of the CPU and of `device`, which must be current. `torch.manual_seed` visits every
    backend and takes a hundred times longer."""
    torch.default_generator.manual_seed(seed)
    if is_gpu(device):
        torch.get_device_module(device).manual_seed(seed)


@contextmanager
def generators_restored(device: torch.device) -> Iterator[None]:
    """Restore the default generators of the CPU and of `device` when the context ends."""
    backend: Any = torch.get_device_module(device) if is_gpu(device) else None
    on_host, on_gpu = torch.get_rng_state(), None if backend is None else backend.get_rng_state(device)
    try:
        yield
    finally:
        torch.set_rng_state(on_host)
        if backend is not None:
            backend.set_rng_state(on_gpu, device)


def timing_events(device: torch.device) -> tuple[Any, Any]:
    """Two events that measure the time between them, on a device with streams."""
    make = torch.get_device_module(device).Event
    return make(enable_timing=True), make(enable_timing=True)


def _record(device: torch.device) -> Event:
    backend: Any = torch.get_device_module(device)
    event = backend.Event(blocking=True) if device.type == "cuda" else backend.Event()  # or a waiting thread spins
    event.record(backend.current_stream(device))
    return event


def is_graphed(module: nn.Module) -> bool:
    """Whether `torch.cuda.make_graphed_callables` has replaced its forward pass. CUDA graphs read parameters at the
    addresses that they had during capture."""
    return getattr(vars(module).get("forward"), "__qualname__", "").startswith("make_graphed_callables.")


class Number:
    """A scalar that is copied from the GPU asynchronously. ``float`` waits for that copy only, not for later work."""

    def __init__(self, value: Tensor | float) -> None:
        self._arrived: Event | None = None
        if not (isinstance(value, Tensor) and has_streams(value.device)):
            self._value: Tensor | float = float(value)
            return
        self._value = torch.empty((), dtype=value.dtype, pin_memory=True)
        self._value.copy_(value.detach().reshape(()), non_blocking=True)
        self._arrived = _record(value.device)

    def __float__(self) -> float:
        if self._arrived is not None:
            self._arrived.synchronize()
            self._value, self._arrived = float(self._value), None
        return float(self._value)


def total(numbers: Iterable[Number]) -> float:
    """Their sum, added in order. The rounding of the built-in `sum` depends on the Python version."""
    return reduce(add, map(float, numbers), 0.0)
