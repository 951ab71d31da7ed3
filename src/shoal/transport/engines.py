"""Private Gloo and NCCL process groups. torch's default group is never used, so none outlives a run.

No GPU has run the NCCL path. It rests on these facts, from the documentation of `torch.distributed` (``isend``,
``new_group``, ``init_process_group``), ``ProcessGroupNCCL.hpp`` and ``.cpp``, and NCCL's user guide. Shoal drives Gloo
in the same way, and ``tests/worlds/strict.py`` fails a test over Gloo that breaks one of the first four.

* **No tags.** Sends and receives between two ranks match in the order of the calls, and need equal sizes and dtypes.
  Headers therefore travel on Shoal's own connection, and tensors as contiguous bytes with tag 0.
* **Sends block.** A send occupies its stream until the receive runs, so two crossing sends, as in 1F1B, deadlock unless
  they are batched or ordered. Shoal orders them.
* **One order over all groups.** Ranks must issue the operations of all their groups in a consistent order, and finish
  one group's before they use another. So one thread issues them, one at a time.
* **Communicators are lazy.** The first operation of a group creates one, as does the first send between two of its
  ranks, and blocks the thread until the others come, without the watchdog's time limit. Shoal connects a group when it
  creates it, which it does at the start or at the group's turn in the order.
* **Streams.** An operation runs on NCCL's own stream, after the work queued on the caller's current stream. ``wait()``
  only makes that stream wait; with a time limit it also blocks the thread, by polling. Shoal holds the tensors until an
  event after ``wait()`` has been reached, and then waits again to learn of an error.
* **Failures.** A dead rank on NVLink or shared memory raises nothing, and its partners spin. Shoal's heartbeats find
  and name it, and ``abort()`` ends the kernels. By default the watchdog kills the process on an error or a time-out;
  here it only aborts the communicator. A group cannot be used after an abort, or lose a rank.
* **One GPU per rank.** Two ranks of a communicator cannot share a device. The tensors must be on it, too.
"""

from __future__ import annotations

import ctypes
import os
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any, Literal, Protocol, cast

import torch
from torch import Tensor
from torch.distributed import ProcessGroupGloo  # pyright: ignore[reportPrivateImportUsage]

from shoal.devices.torch_private import gloo_options, with_timeout
from shoal.errors import ShoalError

# torch documents the stores but does not export them to type checkers.
Store = torch.distributed.Store  # pyright: ignore[reportPrivateImportUsage]
HashStore: Any = getattr(torch.distributed, "HashStore", None)  # builds for Windows lack it
PrefixStore = torch.distributed.PrefixStore  # pyright: ignore[reportPrivateImportUsage]
TCPStore = torch.distributed.TCPStore  # pyright: ignore[reportPrivateImportUsage]

_NEVER_SENT = 0x5A0A  # a tag of Gloo's messages
_ABORT_SECONDS = 5.0
_NCCL_SETTINGS = {
    "TORCH_NCCL_ASYNC_ERROR_HANDLING": "2",  # abort the communicator, but not the process
    "TORCH_NCCL_SHOW_EAGER_INIT_P2P_SERIALIZATION_WARNING": "false",  # they are issued one at a time anyway
}
"""Environment variables that torch reads when it creates a group. torchrun sets the first to kill the process."""


class Work(Protocol):
    """Handle of an asynchronous operation. Waiting for it blocks the thread."""

    def wait(self, timeout: timedelta = ...) -> bool: ...


class Group(Protocol):
    """The part of a process group's interface that Shoal uses."""

    def rank(self) -> int: ...
    def size(self) -> int: ...
    def send(self, tensors: list[Tensor], rank: int, tag: int) -> Work: ...
    def recv(self, tensors: list[Tensor], rank: int, tag: int) -> Work: ...
    def allreduce(self, tensors: list[Tensor]) -> Work: ...
    def broadcast(self, tensors: list[Tensor], options: Any) -> Work: ...
    def reduce(self, tensors: list[Tensor], options: Any) -> Work: ...
    def abort(self) -> None: ...


def backend_for(device: torch.device) -> Literal["gloo", "nccl", ""]:
    """The backend that sends tensors from `device` without copying them to another; empty if this torch has none."""
    if device.type == "cuda" and torch.distributed.is_nccl_available():
        return "nccl"
    return "gloo" if device.type == "cpu" else ""


def rooted(operation: str, root: int) -> Any:
    """The options of a ``"broadcast"`` from rank `root`, or of a ``"reduce"``, which sums, to it."""
    distributed = cast(Any, torch.distributed)
    options = distributed.BroadcastOptions() if operation == "broadcast" else distributed.ReduceOptions()
    options.rootRank = root
    return options


def gloo_group(store: Store, *, rank: int, size: int, host: str, deadline: float) -> Group:
    """Connect `size` processes with one another; blocks until all have called this with the same store.

    Args:
        host: address to listen on and advertise. By default Gloo resolves the host name, which on many machines gives
            a loopback address.
        deadline: seconds to wait for the others, and the default time-out of the group's operations.

    Raises:
        ShoalError: Gloo could not connect.
    """
    try:
        options = gloo_options(host, timedelta(seconds=deadline))
        return cast(Group, ProcessGroupGloo(store, rank, size, options))
    except RuntimeError as error:
        raise ShoalError(f"Gloo could not connect {size} peers through {host}: {brief(error)}") from None


def nccl_group(store: Store, *, rank: int, size: int, deadline: float) -> Group:
    """Like `gloo_group`, with NCCL on the calling thread's current CUDA device. Not verified on a GPU yet."""
    nccl = cast(Any, torch.distributed).ProcessGroupNCCL
    options = with_timeout(nccl.Options(), timedelta(seconds=deadline))
    try:
        with _environment(_NCCL_SETTINGS):
            group = nccl(store, rank, size, options)
        group.eager_connect_single_device(torch.device("cuda", torch.cuda.current_device()))
    except RuntimeError as error:
        hint = 'write run.fast_links = "never" and run.collective = "ring" to train without it'
        raise ShoalError(f"NCCL could not connect {size} GPUs: {brief(error)}; {hint}") from None
    return group


@contextmanager
def _environment(variables: dict[str, str]) -> Iterator[None]:
    """Set `variables` only while entered, so that a program's own groups keep their settings."""
    before = {name: os.environ[name] for name in variables if name in os.environ}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name in variables:
            del os.environ[name]
        os.environ.update(before)


def abandon(groups: Iterable[Group]) -> None:
    """Abort all pending operations of `groups`, which are unusable afterwards.

    NCCL has an abort call, which may wait for other ranks. In Gloo, one operation that times out fails the others of
    its group, except a partly received send, which ends with the group's own time-out. A receive from a peer that has
    left fails at once without that effect, so a receive is posted for every peer.
    """
    for group in groups:
        if not isinstance(group, ProcessGroupGloo):
            aborting = threading.Thread(target=_abort, args=(group,), name="abort", daemon=True)
            aborting.start()
            aborting.join(_ABORT_SECONDS)
            continue
        for rank in {*range(group.size())} - {group.rank()}:
            with suppress(RuntimeError):
                cast(Group, group).recv([torch.empty(1)], rank, _NEVER_SENT).wait(timedelta(milliseconds=1))


def _abort(group: Group) -> None:
    with suppress(RuntimeError):
        group.abort()


def keep(groups: Iterable[Group]) -> None:
    """Leak `groups` until the process exits: their destructors would wait for stuck operations."""
    for group in groups:
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(group))


def brief(error: BaseException) -> str:
    """A Gloo error message without its source location and advice."""
    line = (str(error) or type(error).__name__).splitlines()[0]
    text = line.split("] ", 1)[-1] if line.startswith("[") else line
    return text.split(". ", 1)[0][:200]
