"""Private Gloo and NCCL process groups. torch's default group is never used, so none outlives a run."""

from __future__ import annotations

import ctypes
from collections.abc import Iterable
from contextlib import suppress
from datetime import timedelta
from typing import Any, Protocol, cast

import torch
from torch import Tensor
from torch.distributed import HashStore as HashStore
from torch.distributed import PrefixStore as PrefixStore
from torch.distributed import ProcessGroupGloo, Store
from torch.distributed import TCPStore as TCPStore

from shoal.errors import ShoalError
from shoal.utils.torch_private import gloo_options, with_timeout

_NEVER_SENT = 0x5A0A  # a tag of Gloo's messages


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
    def abort(self) -> None: ...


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
    return nccl(store, rank, size, options)


def abandon(groups: Iterable[Group]) -> None:
    """Abort all pending operations of `groups`, which are unusable afterwards.

    NCCL has an abort call. In Gloo, one operation that times out fails the others of its group, except a partly
    received send, which ends with the group's own time-out. A receive from a peer that has left fails at once without
    that effect, so a receive is posted for every peer.
    """
    for group in groups:
        if not isinstance(group, ProcessGroupGloo):
            with suppress(RuntimeError):
                group.abort()
            continue
        for rank in {*range(group.size())} - {group.rank()}:
            with suppress(RuntimeError):
                cast(Group, group).recv([torch.empty(1)], rank, _NEVER_SENT).wait(timedelta(milliseconds=1))


def keep(groups: Iterable[Group]) -> None:
    """Leak `groups` until the process exits: their destructors would wait for stuck operations."""
    for group in groups:
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(group))


def brief(error: BaseException) -> str:
    """A Gloo error message without its source location and advice."""
    line = (str(error) or type(error).__name__).splitlines()[0]
    text = line.split("] ", 1)[-1] if line.startswith("[") else line
    return text.split(". ", 1)[0][:200]
