"""Makes Gloo as strict as NCCL, and records what passes through it. The rules are in `shoal.transport.engines`.

Gloo would match tags, run operations concurrently and accept a larger receive buffer. Within a process `StrictGroup`
refuses what NCCL would; `check_across` compares the records of all processes afterwards.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from graphlib import TopologicalSorter
from itertools import pairwise
from typing import Any, NamedTuple

import torch
from torch import Tensor

from shoal.core.world import Peer, Tag, only_bytes
from shoal.transport.engines import Group

NCCL_DTYPES = {torch.uint8, torch.int8, torch.int32, torch.int64}
NCCL_DTYPES |= {torch.float16, torch.bfloat16, torch.float32, torch.float64}


class Issued(NamedTuple):
    """An operation, described identically by all its participants."""

    operation: str
    group: tuple[Peer, ...]
    root: Peer
    dtype: torch.dtype
    nbytes: int


@dataclass
class Record:
    """The operations of one process, over all its groups."""

    issued: list[Issued] = field(default_factory=list)
    thread: int | None = None
    busy: bool = False


class StrictGroup:
    def __init__(self, group: Group, peers: tuple[Peer, ...], record: Record) -> None:
        self._group = group
        self._peers = peers
        self._record = record
        self._me = peers[group.rank()]

    def send(self, tensors: list[Tensor], rank: int, tag: int) -> Any:
        assert tag == 0, "NCCL has no tags"
        return self._issue("send", (self._me, self._peers[rank]), self._me, tensors, self._group.send, rank, tag)

    def recv(self, tensors: list[Tensor], rank: int, tag: int) -> Any:
        assert tag == 0, "NCCL has no tags"
        source = self._peers[rank]
        return self._issue("send", (source, self._me), source, tensors, self._group.recv, rank, tag)

    def allreduce(self, tensors: list[Tensor]) -> Any:
        return self._issue("all-reduce", self._peers, "", tensors, self._group.allreduce)

    def broadcast(self, tensors: list[Tensor], options: Any) -> Any:
        root = self._peers[options.rootRank]
        return self._issue("broadcast", self._peers, root, tensors, self._group.broadcast, options)

    def reduce(self, tensors: list[Tensor], options: Any) -> Any:
        return self._issue("reduce", self._peers, self._peers[options.rootRank], tensors, self._group.reduce, options)

    def _issue(
        self, operation: str, group: tuple[Peer, ...], root: Peer, tensors: list[Tensor], call: Any, *more: Any
    ) -> Any:
        record = self._record
        (tensor,) = tensors
        record.thread = record.thread or threading.get_ident()
        assert record.thread == threading.get_ident(), "operations from two threads have no consistent order"
        assert not record.busy, "an operation was issued before the previous one had finished"
        assert tensor.is_contiguous() and tensor.dtype in NCCL_DTYPES and tensor.numel()
        record.busy = True
        record.issued.append(Issued(operation, group, root, tensor.dtype, tensor.nbytes))
        return _StrictWork(call(tensors, *more), record)


@dataclass
class _StrictWork:
    work: Any
    record: Record

    def wait(self, *timeout: Any) -> bool:
        assert timeout, "without a time limit NCCL does not block the thread"
        done = self.work.wait(*timeout)
        self.record.busy = False
        return done


@dataclass(frozen=True)
class Strictly:
    """Runs `program` under the rules. Returns its result, and this peer's operations."""

    program: Callable[[Any], Awaitable[Any]]

    async def __call__(self, world: Any) -> tuple[Any, list[Issued]]:
        record = Record()
        engine = world._backend._engine
        connect = engine._group
        engine._group = lambda peers, *recurring: StrictGroup(connect(peers, *recurring), peers, record)
        await _barrier_beside_the_engine(world)
        return await self.program(world), record.issued


async def _barrier_beside_the_engine(world: Any) -> None:
    for peer in {*world.peers} - {world.me}:
        await world.send(peer, Tag("strict"), only_bytes(0))
    for peer in {*world.peers} - {world.me}:
        await world.recv(Tag("strict"), source=peer)


def check_across(records: Mapping[Peer, list[Issued]]) -> Counter[str]:
    """Check that all participants issued each operation alike, and in one consistent order.

    Returns:
        The bytes of each kind of operation.
    """
    order: TopologicalSorter[tuple[Issued, int]] = TopologicalSorter()
    participants: dict[tuple[Issued, int], set[Peer]] = {}
    for peer, issued in records.items():
        seen = Counter[tuple[Peer, ...]]()
        numbered = []
        for one in issued:
            seen[group := tuple(sorted(one.group))] += 1
            numbered.append((one, seen[group]))
            participants.setdefault(numbered[-1], set()).add(peer)
        for before, after in pairwise(numbered):
            order.add(after, before)
    order.prepare()  # raises if the orders contradict each other
    nbytes = Counter[str]()
    for (one, _), peers in participants.items():
        assert peers == {*one.group}, f"only {peers} issued {one}"
        nbytes[one.operation] += one.nbytes
    return nbytes
