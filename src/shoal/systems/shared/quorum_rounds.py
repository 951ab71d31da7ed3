"""Quorum rounds for decoupled DiLoCo: a bucket's round closes without waiting for late workers.

Each worker sends its delta to the bucket's *syncer*. A round closes after a quorum has contributed and a grace period
has passed; the grace is free, because the result is applied only some steps later. A late contribution counts in the
next round. The syncer only decides which contributions count and has no unique state, so it can be any worker, differ
between buckets, and fail.

Source: "Decoupled DiLoCo for Resilient Distributed Pre-training", 2026, whose syncer is a dedicated machine.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import cast

from torch import Tensor

from shoal.core.state import Block
from shoal.core.world import Message, Payload, Peer, Task, World, patiently
from shoal.errors import BadMessage, Late

DEADLINE_S = 600.0
"""How long a replay waits for a contribution that counted in the recorded run."""
HIDDEN = 0.9
"""Share of the overlapped time for which a round may stay open."""
CONTRIBUTION = "learnt"
ROUND = "round"
"""Message kinds of a contribution and of a round's result."""
MERGED = "merged"
"""The codec name of a result that is sent merged, because the contributions together would be larger."""


def grace(*, hidden_s: float, quorum_s: float, travel_s: float) -> float:
    """How long a round may stay open after it has a quorum.

    Args:
        hidden_s: how long the first contributor keeps training before it needs the result.
        quorum_s: time since its contribution arrived.
        travel_s: transfer time of the contribution and of the result.
    """
    return max(0.0, HIDDEN * (hidden_s - quorum_s - travel_s))


class Syncer:
    """Closes the rounds of one bucket.

    A contribution is tagged with the worker's step count, and with its last known round if it requests the next one, or
    -1 if it only wants to be counted. A round closes only on the request of a worker that knows all earlier rounds.

    Args:
        quorum: contributions needed to close a round.
        wait_s: maps the seconds since the first request to the remaining grace period.
        broadcast: called with the round number, the requester's steps and the counted contributions in peer order.
    """

    def __init__(
        self,
        world: World,
        block: Block,
        *,
        quorum: int,
        wait_s: Callable[[float], float],
        broadcast: Callable[[int, int, Sequence[Message]], None],
    ) -> None:
        self._world = world
        self._block = block
        self._peers = block.owners.peers
        self._quorum = min(quorum, len(self._peers))
        self._wait_s = wait_s
        self._broadcast = broadcast
        self._contributions: dict[Peer, Message] = {}
        self._received = dict.fromkeys(self._peers, 0)  # contributions received per peer
        self._requested_at = 0.0
        self._closing: Task[None] | None = None
        self._changed = asyncio.Event()
        self.round = block.shared_version  # the last closed round

    async def serve(self) -> None:
        """Receive contributions until cancelled."""
        while True:
            self.record(await patiently(lambda: self._world.recv_any(f"{CONTRIBUTION} {self._block.spec.name}")))

    def record(self, message: Message) -> None:
        if not self._requested_steps():
            self._requested_at = self._world.now()
        self._contributions[message.source] = message
        self._received[message.source] += 1
        self._poll()

    async def drain(self, sent_counts: Mapping[Peer, int]) -> None:
        """Wait until `sent_counts[peer]` contributions have arrived from each peer and no round is closing."""
        await self._until(lambda: all(self._received[peer] >= count for peer, count in sent_counts.items()))
        while self._closing is not None:
            await self._closing

    def _requested_steps(self) -> list[int]:
        """The step counts of the workers that request the next round."""
        return [m.tag.step for m in self._contributions.values() if m.tag.part[0] == self.round]

    def _poll(self) -> None:
        self._changed.set()
        if self._closing is None and len(self._contributions) >= self._quorum and self._requested_steps():
            self._closing = self._world.spawn(self._close(), ROUND)

    async def _close(self) -> None:
        world = self._world
        name = self._block.spec.name
        if len(self._contributions) < len(self._peers):
            await world.sleep(self._wait_s(world.now() - self._requested_at))
        counted = world.decide(
            f"counted {name}", sum(1 << k for k, p in enumerate(self._peers) if p in self._contributions)
        )
        contributors = [peer for k, peer in enumerate(self._peers) if counted >> k & 1]
        await self._until(lambda: all(peer in self._contributions for peer in contributors))
        contributions = [self._contributions.pop(peer) for peer in contributors]
        steps = max(m.tag.step for m in contributions if m.tag.part[0] == self.round)
        self.round += 1
        self._broadcast(self.round, steps, contributions)
        self._closing = None
        self._poll()

    async def _until(self, condition: Callable[[], bool]) -> None:
        await until(self._changed, condition, self._world.me, f"round {self.round + 1} of {self._block.spec.name}")


async def until(changed: asyncio.Event, condition: Callable[[], bool], me: Peer, what: str, *, step: int = 0) -> None:
    """Wait until `condition()`, checking whenever `changed` is set. A replay waits here for the recorded run's events.

    Raises:
        Late: the deadline passed.
    """
    try:
        async with asyncio.timeout(DEADLINE_S):
            while not condition():
                changed.clear()
                await changed.wait()
    except TimeoutError:
        raise Late(me, step, f"{what} did not come within {DEADLINE_S:g} s") from None


class LeadTracker:
    """Tracks the fastest workers' step count, and their pace over the last `reach` steps."""

    def __init__(self, reach: int) -> None:
        self._reach = reach
        self._received = list[tuple[int, float]]()
        self.steps = 0

    def record(self, steps: int, now: float) -> None:
        """Record that some worker has completed `steps` steps."""
        if steps > self.steps:
            self.steps = steps
            self._received.append((steps, now))
        while len(self._received) > 2 and steps - self._received[1][0] >= self._reach:
            del self._received[0]

    def pause(self) -> None:
        """Forget the pace measured so far."""
        self._received.clear()

    @property
    def step_s(self) -> float | None:
        """The fastest workers' seconds per step, if known."""
        if len(self._received) < 2:
            return None
        (first, began) = self._received[0]
        (last, ended) = self._received[-1]
        return (ended - began) / (last - first)


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The parameters when a contribution was sent, and its compression residual (None if lossless)."""

    x: Tensor
    residual: Tensor | None


@dataclass(slots=True)
class BucketProgress:
    """A worker's progress on one bucket. `sent` and `counted` are its (steps, tokens) up to its last sent and last
    counted contribution."""

    pending: Task[Snapshot] | None = None
    """The contribution that has been sent but not yet counted."""
    sent_at: int = 0  # the step after which it was sent
    sent: tuple[int, float] = (0, 0.0)
    counted: tuple[int, float] = (0, 0.0)
    sent_count: int = 0  # contributions sent
    missed: bool = False  # a round has since closed without this worker
    requested_at: int = 0  # the highest step count at which a round is known to have been requested
    rounds: dict[int, Message] = field(default_factory=dict[int, Message])  # received but not yet applied


def parse_round(message: Message) -> tuple[str, int, Sequence[int]]:
    """Parse a round's result: the bucket name, the requester's step count and the indices of the counted workers."""
    match message.tag.part:
        case (str(name), int(steps), tuple(contributors), *_) if all(isinstance(k, int) for k in contributors):
            return name, steps, cast(tuple[int, ...], contributors)
        case part:
            raise BadMessage(message.source, message.tag.step, f"{ROUND}: not readable: {part!r}")


def counted(message: Message) -> Sequence[int]:
    """Parse the step count of each counted worker from a round's result. Only elastic runs send these."""
    match message.tag.part:
        case (_, _, tuple(contributors), tuple(steps)) if len(contributors) == len(steps) and all(
            isinstance(t, int) for t in steps
        ):
            return cast(tuple[int, ...], steps)
        case part:
            raise BadMessage(message.source, message.tag.step, f"{ROUND}: not readable: {part!r}")


def join_contributions(contributions: Sequence[Message], codec: str) -> Payload:
    """The body of an unmerged result: the tensors of all contributions, in order."""
    tensors = tuple(tensor for message in contributions for tensor in message.body.tensors)
    return Payload(tensors, sum(message.body.nbytes for message in contributions), codec)


def split_contributions(message: Message, peers: Sequence[Peer]) -> list[Message]:
    """The contributions in an unmerged result, each attributed to its worker among `peers`."""
    body = message.body
    indices = parse_round(message)[2]
    size, rest = divmod(len(body.tensors), max(1, len(indices)))
    if rest or not indices or not all(0 <= k < len(peers) for k in indices):
        raise BadMessage(message.source, message.tag.step, f"{ROUND}: {len(body.tensors)} tensors of {len(indices)}")
    return [
        Message(peers[k], message.tag, Payload(body.tensors[n * size : (n + 1) * size], 0, body.codec))
        for n, k in enumerate(indices)
    ]
