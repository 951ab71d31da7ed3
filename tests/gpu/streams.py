"""Gives the stand-in what CUDA has beyond MPS: streams, events and pinned memory, so that Shoal takes CUDA's branches.

Work is done at once, so nothing here finds a missing wait; `gpu.late` and `gpu.races` do that. Threads need not take
turns, and each has its own current card and stream.
"""

import threading
import time
from contextlib import contextmanager
from types import SimpleNamespace

import torch
from torch import Tensor

from gpu import stand_in

OUT_OF_MEMORY = 2
"""CUDA's status for a refused registration."""

_current = threading.local()


class Stream:
    def __init__(self, device):
        self.device = torch.device(stand_in.KIND, stand_in.index_of(device))

    def wait_event(self, event):
        if event.recorded_at is None:
            raise RuntimeError("a stream waits for an event that was never recorded")

    def is_capturing(self):
        return False

    def synchronize(self):
        pass


class Event:
    def __init__(self, enable_timing=False):
        self.recorded_at = None

    def record(self, stream=None):
        self.recorded_at = time.monotonic()

    def query(self):
        return True

    def synchronize(self):
        pass

    def elapsed_time(self, later):
        return 1e3 * (later.recorded_at - self.recorded_at)


def _streams():
    """Card → the calling thread's current stream on it."""
    return vars(_current).setdefault("streams", {})


def _current_stream(device=None):
    return _streams().setdefault(stand_in.index_of(device), Stream(device))


def _set_stream(stream):
    _streams()[stream.device.index] = stream


@contextmanager
def _on_stream(stream):
    before = _current_stream(stream.device)
    _set_stream(stream)
    try:
        yield
    finally:
        _set_stream(before)


def _record_stream(tensor, stream):
    if tensor.device != stream.device:
        raise RuntimeError(f"a tensor on {tensor.device} was marked for a stream of {stream.device}")


class _Runtime:
    """``torch.cuda.cudart()``, for memory that is pinned in place."""

    def __init__(self, ledger):
        self._ledger = ledger
        self._registered = {}

    def cudaHostRegister(self, address, nbytes, flags):
        if address in self._registered:
            raise RuntimeError("this memory is pinned already")
        token = torch.UntypedStorage(0)
        try:
            self._ledger.resize(token, nbytes)
        except RuntimeError:
            return OUT_OF_MEMORY
        self._registered[address] = token
        return 0

    def cudaHostUnregister(self, address):
        del self._registered[address]
        return 0


def _check_error(status):
    raise RuntimeError(f"CUDA error {status}")


def install(pinned):
    """Call it after `stand_in.install`. The `Ledger` counts and limits what is pinned in place. The caller
    must serve ``pin_memory=True``, for which torch has no allocator here."""
    stand_in.rules.takes_turns = False
    runtime = _Runtime(pinned)
    backend = SimpleNamespace(
        Stream=Stream,
        Event=Event,
        stream=_on_stream,
        set_stream=_set_stream,
        current_stream=_current_stream,
        cudart=lambda: runtime,
        check_error=_check_error,
    )
    vars(torch.get_device_module(stand_in.KIND)).update(vars(backend))
    torch.accelerator.current_stream = _current_stream
    torch.accelerator.synchronize = lambda device=None: None
    torch.accelerator.max_memory_allocated = lambda device=None: stand_in.memory.peak_bytes
    Tensor.record_stream = _record_stream
    Tensor.pin_memory = lambda tensor: torch.empty_like(tensor, pin_memory=True).copy_(tensor)
