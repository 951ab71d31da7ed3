"""Finds what streams of a GPU would do to one another, without a GPU.

Everything is computed on the CPU, and each operator counts as one of the stream in which its thread would have asked a
GPU for it. torch's own CUDA sanitizer is told of them and of all events, and finds two that touch the same memory with
nothing between them. Beyond that, memory that is let go must not be in use by another stream than the one it was made
in, unless the allocator was told (`record_stream`): it would be handed out again at once.
"""

from __future__ import annotations

import sys
import threading
import traceback
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from itertools import count
from types import FrameType, SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.cuda import _sanitizer as sanitizer
from torch.utils._python_dispatch import TorchDispatchMode

from gpu.places import CARD, Place, Places
from shoal.memory import _place, _shuttle
from shoal.transport import reader
from shoal.transport.frame import blank

HOST = 0
"""The stream of a thread that has none of its own."""


class _Stack(list[str]):
    """Where an operator was called; torch's own takes ten times as long as most operators."""

    @classmethod
    def extract(cls, frames: Iterable[tuple[FrameType, int]], lookup_lines: bool) -> _Stack:
        return cls(
            f"{f.f_code.co_filename}:{line} {f.f_code.co_name}\n"
            for f, line in frames
            if "shoal" in f.f_code.co_filename
        )

    def format(self) -> list[str]:
        return self


class _Arguments(sanitizer.ArgumentHandler):
    """As on a GPU, for memory of the host. A view touches all that it is a view of."""

    def __init__(self) -> None:
        super().__init__()
        self.tensors: list[Tensor] = []

    def _handle_argument(
        self, value: Any, is_write: bool, metadata_only: bool, name: str | None = None, is_output: bool = False
    ) -> None:
        if not isinstance(value, Tensor) or value.device.type != "cpu" or not value.numel():
            return
        self.tensors.append(value)
        memory = value.untyped_storage().data_ptr()
        if is_write:
            self.dataptrs_written.add(memory)
        elif not metadata_only:
            self.dataptrs_read.add(memory)
        self.tensor_aliases.setdefault(memory, []).append(name or "")
        if is_output:
            self.outputs.add(memory)


@dataclass
class _Memory:
    storage: torch.UntypedStorage  # kept, or the next tensor would be in the same place
    stream: int
    used: dict[int, int] = field(default_factory=dict)  # stream → number of the last operator
    told: set[int] = field(default_factory=set)


@dataclass(eq=False)
class WatchedEvent:
    gpu: WatchedGpu
    number: int

    def query(self) -> bool:
        return False  # the strictest answer

    def synchronize(self) -> None:
        with self.gpu.lock:
            self.gpu.check_freed()
            self.gpu.events._handle_event_synchronization(self.number)


class WatchedGpu:
    """The face of `shoal.devices.gpu.Gpu`."""

    device = CARD
    card = "watched"
    last: WatchedGpu

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.events, self.errors = sanitizer.EventHandler(), list[str]()
        self._numbers, self._here = count(1), threading.local()
        self._memory: dict[int, _Memory] = {}
        self._places: dict[int, tuple[Place, Any]] = {}

    @property
    def here(self) -> int:
        return getattr(self._here, "stream", HOST)

    def operator(self, func: Callable[..., Any], arguments: _Arguments) -> None:
        """The calling thread has asked for it."""
        with self.lock:
            self.check_freed()
            read, written = arguments.dataptrs_read - arguments.dataptrs_written, arguments.dataptrs_written
            found = self.events._handle_kernel_launch(
                self.here, read, written, arguments.outputs, str(func), arguments.tensor_aliases
            )
            self.errors += map(str, found)
            for tensor in arguments.tensors:
                storage = tensor.untyped_storage()
                memory = self._memory.setdefault(storage.data_ptr(), _Memory(storage, self.here))
                memory.used[self.here] = self.events.seq_num

    def check_freed(self) -> None:
        """Memory that nobody holds any more but I: the allocator would give it to the next tensor of its stream."""
        for place, memory in list(self._memory.items()):
            if torch._C._storage_Use_Count(memory.storage._cdata) > 1:  # type: ignore[attr-defined]
                continue
            for stream, number in memory.used.items():
                if stream not in memory.told and not self.events.syncs.is_ordered_after(memory.stream, number, stream):
                    where = self.events.tensors_accessed.accesses[place]
                    last = where.reads[-1] if where.reads else where.write
                    text = "" if last is None else "".join(last.stack_trace.format()[-12:])
                    self.errors.append(f"let go while stream {stream} may use it; made in {memory.stream}\n{text}")
            self._memory.pop(place)
            self._graves.append(memory.storage)

    _graves: list[torch.UntypedStorage] = []  # noqa: RUF012 - until the process ends

    # The face.

    def holds(self, tensor: Tensor) -> bool:
        return True

    def select(self) -> None:
        if not hasattr(self._here, "mode"):
            self._here.mode, self._here.places = _Watch(self), Places(self._places, self.errors)
            self._here.mode.__enter__()
            self._here.places.__enter__()

    def enter(self) -> None:
        self.select()
        self._here.stream = next(self._numbers)

    @contextmanager
    def inside(self) -> Iterator[None]:
        before, watches = self.here, hasattr(self._here, "mode")
        self.enter()
        try:
            yield
        finally:
            self._here.stream = before
            if not watches:
                self.leave()

    def computing(self) -> nullcontext[None]:
        return nullcontext()

    def leave(self) -> None:
        self._here.places.__exit__(None, None, None)
        self._here.mode.__exit__(None, None, None)
        del self._here.mode

    def event(self) -> WatchedEvent:
        with self.lock:
            event = WatchedEvent(self, next(self._numbers))
            self.events._handle_event_creation(event.number)
            self.events._handle_event_record(event.number, self.here)
            return event

    def follow(self, event: WatchedEvent) -> None:
        with self.lock:
            self.events._handle_event_wait(event.number, self.here)

    def take(self, tensors: Iterable[Tensor]) -> None:
        self._tell(tensors, [self.here])

    def share(self, tensors: Iterable[Tensor]) -> None:
        self._tell(tensors, range(HOST + 1, 10_000))

    def _tell(self, tensors: Iterable[Tensor], streams: Iterable[int]) -> None:
        with self.lock:
            for tensor in tensors:
                storage = tensor.untyped_storage()
                self._memory.setdefault(storage.data_ptr(), _Memory(storage, self.here)).told.update(streams)

    def stream(self) -> int:
        return next(self._numbers)

    def copy(self, pairs: Sequence[tuple[Tensor, Tensor]], stream: int) -> WatchedEvent:
        asked, before = self.event(), self.here
        self._here.stream = stream
        try:
            self.follow(asked)
            for source, target in pairs:
                target.copy_(source)
                self.take((source, target))
            return self.event()
        finally:
            self._here.stream = before

    def unlock(self, tensors: list[Tensor]) -> None:
        """Nothing is pinned."""

    def locked(self, nbytes: int) -> Tensor:
        return torch.empty(nbytes, dtype=torch.uint8)


class _Watch(TorchDispatchMode):
    def __init__(self, gpu: WatchedGpu) -> None:
        super().__init__()
        self._gpu = gpu

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        factory = bool(sanitizer.FACTORY_FUNCTION_REGEX.match(func._schema.name))
        arguments = _Arguments()
        arguments.parse_inputs(func._schema, args, kwargs, is_factory=factory)
        made = func(*args, **kwargs)
        arguments.parse_outputs(func._schema, made, is_factory=factory)
        self._gpu.operator(func, arguments)
        if func is torch.ops.aten._local_scalar_dense.default:  # a number on the host: the device has come to it
            self._gpu.event().synchronize()
        return made


@contextmanager
def watched() -> Iterator[list[str]]:
    """A process world in this process takes its CPU for a GPU. What is found there is in the list."""
    gpu = WatchedGpu.last = WatchedGpu()
    with pytest.MonkeyPatch.context() as patch:
        for name, module in list(sys.modules.items()):
            if name.startswith("shoal.") and hasattr(module, "gpu_of"):
                patch.setattr(module, "gpu_of", lambda device: gpu)
        patch.setattr(_place, "pinnable_bytes", lambda: 0)
        patch.setattr(_shuttle, "use_on_current_stream", lambda tensor: gpu.take([tensor]))
        patch.setattr(sanitizer, "traceback", SimpleNamespace(StackSummary=_Stack, walk_stack=traceback.walk_stack))
        patch.setattr(reader, "blank", lambda header, payload, *, pin, limits: blank(header, payload, limits=limits))
        gpu.select()
        try:
            yield gpu.errors
        finally:
            gpu.leave()
