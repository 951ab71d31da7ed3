"""The `World`: a worker's only interface to time, messages, computation, randomness and the event log.

Workers and their protocols are ordinary ``async def`` code, so the same code runs in real processes
(`shoal.worlds.process`) and in a simulation on a virtual clock (`shoal.simulation.virtual.world`). With a
synchronous algorithm both give bit-identical parameters, on one kind of machine with the same number of threads.

Rules that both worlds rely on:

* `World.recv` selects by (source, tag), so the order of arrival can neither deadlock nor change a result.
* `World.send` *borrows* its payload's tensors until it returns. Writing them earlier is a race, which the simulation
  detects.
* A computation (`World.run`, `World.reach`) is synchronous, never communicates, and is the only place where a bucket's
  tensors are read or written. Sums are taken in the order of peers, never in the order of arrival.
* Random numbers depend on a key (seed, peer, step, micro-batch), not on their position in a sequence.
* In timing mode (`World.numeric` is false) computations are skipped: `run` returns `timing`, `reach` yields the keys of
  `Work.marks`, and `send` transmits only a payload's size.

Units: seconds, bytes, FLOP. A peer is named by a string; peers are always iterated in sorted order.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Hashable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal, Protocol

from torch import Generator, Tensor, device

from shoal.errors import BadMessage, Late
from shoal.tensors.finite import finite as all_finite

if TYPE_CHECKING:
    from shoal.memory import Move

Peer = str
Key = tuple[Hashable, ...]
Lane = Literal["compute", "update", "serve", "to_device", "to_host"]


@dataclass(frozen=True, slots=True)
class Tag:
    """Identifies a message. It has a step, so that messages older than some step can be dropped.

    `part` is serialised, so it may hold only ints, strings and tuples of them.
    """

    kind: str
    step: int = 0
    part: Key = ()

    @property
    def span_arguments(self) -> dict[str, Any]:
        """The span arguments for this tag. Sender and receiver record the same, so their spans can be matched."""
        return {"step": self.step, "part": self.part} if self.part else {"step": self.step}


@dataclass(frozen=True, slots=True)
class Collective:
    """Says that several messages of one kind and step may travel as one collective, where a world has fast links.

    Args:
        operation: ``"broadcast"``: one peer sends equal tensors to all `peers`. ``"reduce"``: all `peers` send one
            tensor to a peer that only adds them, so one message may arrive with their sum and the others with zeros.
        key: distinguishes it from the step's other collectives.
    """

    operation: Literal["broadcast", "reduce"]
    key: Key
    peers: tuple[Peer, ...]


@dataclass(frozen=True, slots=True)
class Payload:
    """A message's tensors, and their size on the wire. `tensors` is empty in timing mode.

    `codec` describes the encoding, so that a sender may change it at any message.
    """

    tensors: tuple[Tensor, ...]
    nbytes: int
    codec: str = "dense"
    collective: Collective | None = None


def dense(*tensors: Tensor) -> Payload:
    """An uncompressed payload."""
    return Payload(tensors, sum(t.numel() * t.element_size() for t in tensors))


def chunks(numel: int, n: int) -> list[slice]:
    """The slice of a vector that each of `n` peers reduces; the last may be shorter or empty."""
    size = -(-numel // n)
    return [slice(min(k * size, numel), min((k + 1) * size, numel)) for k in range(n)]


def only_bytes(nbytes: int, codec: str = "dense") -> Payload:
    """A payload without values, where timing mode has no tensor to send."""
    return Payload((), nbytes, codec)


@dataclass(frozen=True, slots=True)
class Message:
    """A received message. `mark` is the sender's `Members.mark`; a message with mark 0 is always delivered."""

    source: Peer
    tag: Tag
    body: Payload
    mark: int = 0

    def one(self, like: Tensor, *, finite: bool = True) -> Tensor:
        """The message's only tensor, on the device of `like`. It must match `like` in shape and dtype, and be finite
        unless `finite` is false.

        Raises:
            BadMessage: names the peer, the step and what differs.
        """
        if len(self.body.tensors) != 1:
            raise BadMessage(
                self.source, self.tag.step, f"{self.tag.kind}: {len(self.body.tensors)} tensors, expected 1"
            )
        tensor = self.body.tensors[0]
        if tensor.shape != like.shape or tensor.dtype != like.dtype:
            actual = f"{tuple(tensor.shape)} {tensor.dtype}"
            expected = f"{tuple(like.shape)} {like.dtype}"
            raise BadMessage(
                self.source, self.tag.step, f"{self.tag.kind}{self.tag.part}: got {actual}, expected {expected}"
            )
        if finite and not all_finite(tensor):
            raise BadMessage(self.source, self.tag.step, f"{self.tag.kind}{self.tag.part}: not finite")
        return tensor.to(like.device)  # the bucket may be offloaded from the receiving device


async def patiently(take: Callable[[], Awaitable[Message]]) -> Message:
    """Await `take` past any number of deadlines, for messages at the end of a run. A peer's failure ends the wait."""
    while True:
        try:
            return await take()
        except Late:
            continue


@dataclass(frozen=True, slots=True)
class Work:
    """The cost and label of a computation.

    Args:
        label: name of the span in the timeline (``"forward"``, ``"update"``).
        flops: floating-point operations.
        touched_bytes: bytes read and written in the device's memory.
        lane: computations on one lane of one peer run one after another, in order; different lanes overlap.
        marks: for `World.reach`: key → share of the computation's interval after which the key is reached.
        seed: seeds the device's default generators before the computation, together with the world's job seed;
            ``()`` leaves them alone. Must name everything that the draw may depend on (peer, step, micro-batch).
        moves: the offloading transfers that overlap it, for worlds that model them.
        slow: it may take long although its cost is not modelled (loading, saving), so it must not block the event loop.
        passes, nf4_weights: its fixed costs, as for `Device.pass_cost`.
        serial_bytes: if they were counted, the bytes of its other operators. `flops` are then those of matrix products.
        trails: the next computation on its lane is the first to need its results, so a GPU may still be working on it
            when that begins.
    """

    label: str
    flops: float = 0.0
    touched_bytes: float = 0.0
    lane: Lane = "compute"
    marks: Mapping[Hashable, float] = field(default_factory=dict)
    seed: Key = ()
    moves: Sequence[Move] = ()
    slow: bool = False
    passes: float = 0.0
    nf4_weights: int = 0
    serial_bytes: float = 0.0
    trails: bool = False


@dataclass(frozen=True, slots=True)
class Link:
    """The latency and bandwidth to a peer: predicted at first, measured later."""

    latency_s: float
    bandwidth_bytes_per_s: float


@dataclass(frozen=True, slots=True)
class Members:
    """The members of a run during one membership epoch. `peers` is sorted; `since` is the epoch's first step.

    Any object that keeps a list of peers is rebuilt for each epoch.

    `mark` increases when a failure aborts work in flight, so that stale messages can be recognised. It is 0 in a
    fixed-membership run.

    `bypassed` are those of `peers` that take no part in the epoch; see `World.bypass`.
    """

    epoch: int
    peers: tuple[Peer, ...]
    since: int = 0
    mark: int = 0
    bypassed: tuple[Peer, ...] = ()

    @property
    def leader(self) -> Peer:
        """The peer that makes decisions. If it leaves, the next one takes over."""
        return self.peers[0]


@dataclass(frozen=True, slots=True)
class Owners:
    """The peers that hold a bucket, sorted, with each one's `island`. `epoch` counts membership changes."""

    epoch: int
    peers: tuple[Peer, ...]
    servers: tuple[Peer, ...] = ()
    island: Mapping[Peer, int] = field(default_factory=dict)


class Task[T](Protocol):
    """The result of `World.spawn`. Both worlds return an `asyncio.Task`."""

    def __await__(self) -> Any: ...
    def cancel(self) -> bool: ...
    def done(self) -> bool: ...
    def result(self) -> T: ...


class World(Protocol):
    """One peer's interface to everything outside its own memory."""

    @property
    def me(self) -> Peer: ...
    @property
    def members(self) -> Members:
        """The result of the last `regroup`."""
        ...

    @property
    def peers(self) -> tuple[Peer, ...]:
        """The peers of `members`, including this one, sorted."""
        ...

    @property
    def open(self) -> bool:
        """Whether the run is elastic: members may join, leave and fail. Otherwise a failure ends the run."""
        ...

    @property
    def present(self) -> tuple[Peer, ...]:
        """The connected peers and this one, sorted. In an elastic run they may differ from the members; all of them
        can be sent to."""
        ...

    @property
    def device(self) -> device:
        """Where this peer computes."""
        ...

    @property
    def numeric(self) -> bool:
        """False in timing mode: tensors have no values, computations are not executed."""
        ...

    @property
    def sent_bytes(self) -> int:
        """Payload bytes of all sends that have started; a result may be ready before its last send ends."""
        ...

    @property
    def received_bytes(self) -> int: ...

    def spent_s(self, lane: Lane, label: str | None = None) -> float:
        """The seconds of all finished computations on `lane`, or of those with this `Work.label`."""
        ...

    async def regroup(self, t: int) -> Members:
        """The members from step `t` on, the same on every peer. All call this before each step, with no messages in
        flight to peers that may have left.

        A peer that is not among them has left: it exits after its remaining sends, which is not a failure. A joining
        peer starts when the first of the others reaches this step.

        In an elastic run the live members agree on the result. A newcomer calls this first, and starts at step
        `Members.since`. After a failure that is the latest step that any survivor could start next.

        Raises:
            PeerLost: a member failed during an `attempt` of an elastic run. Call this again after the attempt.
        """
        ...

    def depart(self) -> None:
        """Leave an elastic run: a later `regroup` returns members without this peer."""
        ...

    @property
    def departed(self) -> tuple[Peer, ...]:
        """The peers that have told this one that they leave an elastic run, and have not returned."""
        ...

    @property
    def shut_out(self) -> Mapping[Peer, tuple[Peer, ...]]:
        """The peers, perhaps this one, that reach only some members of an elastic run and so cannot join it → the
        members that they do not reach."""
        ...

    @property
    def founder(self) -> bool:
        """Whether this peer may train without having met a member: it began the run, or returns with a checkpoint."""
        ...

    def rejoin(self) -> None:
        """Between attempts, give up the membership of an elastic run: the next `regroup` waits to be admitted again."""
        ...

    def change_agreed(self) -> bool:
        """In an elastic run, whether the members have agreed on a new epoch that `regroup` has not yet entered."""
        ...

    def is_interrupted(self) -> bool:
        """In an elastic run, whether the `attempt` in progress will end as soon as this peer stops computing."""
        ...

    def renew(self) -> int | None:
        """Request a new epoch of an elastic run, even without a membership change. Returns the first step of the next
        epoch once the members have agreed on one."""
        ...

    def bypass(self, peers: Sequence[Peer], voters: Sequence[Peer]) -> bool:
        """Abort all members' attempts, and begin an epoch in which `peers` are `Members.bypassed`, without waiting for
        any message of theirs. That happens once more than half of `voters` back this peer, or half of them including
        the first; all members must name the same. False if that is impossible, or another change is under way."""
        ...

    def tolerate(self, silence_s: float) -> None:
        """From now on, count a silent peer as failed only after these seconds, or ``run.peer_deadline`` if longer."""
        ...

    async def attempt[T](self, coro: Coroutine[Any, Any, T], *, lasting: bool = False) -> T:
        """Run `coro`, and return its result once all tasks that it spawned have ended. The first error cancels all.

        When this returns or raises, none of them is running and the world can be reused. In an elastic run a member's
        failure ends it with `PeerLost`, once this peer is waiting rather than computing.

        Args:
            lasting: a failure only ends waits for the failed peer itself.
        """
        ...

    def undisturbed(self) -> AbstractContextManager[None]:
        """A context that a peer's failure does not interrupt, for work that needs no other peer."""
        ...

    def now(self) -> float:
        """Seconds since the run began, on a monotonic clock."""
        ...

    async def sleep(self, seconds: float) -> None: ...

    async def wait(self, task: Task[Any], *, within: float) -> bool:
        """Whether `task` ends within these seconds. It goes on if it does not."""
        ...

    async def send(self, to: Peer, tag: Tag, body: Payload, *, priority: int = 0) -> None:
        """Send; returns when `body`'s tensors may be written again, which may be before the peer has taken them.

        Raises:
            PeerLost: the peer is gone.
            ValueError: `to` is this peer, or was never a member.
        """
        ...

    async def recv(self, tag: Tag, *, source: Peer, within: float | None = None) -> Message:
        """Take the next message from `source` with exactly this tag.

        Args:
            within: seconds to wait; None means the job's own deadline. There is no endless wait.

        Raises:
            PeerLost: `source` is gone and no such message had arrived.
            Late: `source` is alive, but the deadline passed.
        """
        ...

    async def recv_any(
        self, kind: str, *, match: Callable[[Message], bool] | None = None, within: float | None = None
    ) -> Message:
        """Take the message of this kind (and for which `match` holds) that arrived first. The choice is logged."""
        ...

    def inbox(self, kind: str) -> Sequence[Message]:
        """The messages of this kind that have arrived and were not taken, in order of arrival."""
        ...

    def decide(self, what: str, choice: int) -> int:
        """Log a choice that depends on the clock or on message arrivals. A replay returns the logged choice instead;
        without this it could diverge.

        Args:
            what: names the choice; must differ from all message kinds.
        """
        ...

    def discard(self, kind: str, *, before_step: int) -> int:
        """Drop arrived messages of this kind with an older step; returns how many."""
        ...

    async def run[T](self, fn: Callable[[], T], work: Work, *, timing: T | None = None) -> T:
        """Run the computation `fn` on `work.lane`. `timing` is its result where tensors have no values."""
        ...

    def reach(self, fn: Callable[[Callable[[Hashable], None]], Any], work: Work) -> AsyncIterator[Hashable]:
        """Run the computation `fn(mark)` and yield each key when `fn` marks it, so communication can start during it.

        The iterator ends when `fn` has returned. An exception of `fn` is raised from the iterator.
        """
        ...

    def beside[T](self, fn: Callable[[], T], work: Work) -> Callable[[], T]:
        """From within a computation, start `fn` concurrently on `work.lane`, which must be another lane.

        In a simulation `fn` runs at once and takes no time: its cost is part of the calling computation's.

        Returns:
            A function that waits for the result of `fn`.
        """
        ...

    def waiter(self, task: Task[Any]) -> Callable[[], None] | None:
        """A function with which a computation waits for `task`, which must not need that computation's lane.

        None in a simulation, whose computations are instantaneous and cannot wait.
        """
        ...

    async def collective(
        self,
        op: Literal["sum"],
        x: Tensor,
        peers: Sequence[Peer],
        tag: Tag,
        *,
        nbytes: int | None = None,
        order: Sequence[Key] = (),
    ) -> None:
        """Reduce `x` in place over `peers`, including this one; `x` is borrowed until this returns.

        The default is a ring all-reduce with a fixed order of additions, which a simulation reproduces bit for bit.
        On fast links, and with ``run.collective = "engine"``, real processes use `torch.distributed` instead, which for
        more than two peers agrees only up to rounding.

        Args:
            nbytes: the size of `x` on the wire; needed in timing mode, where `x` may be a meta tensor.
            order: if all `peers` make the same reductions in every step, the `Tag.part` of each, including this one,
                in their likely order of readiness. An engine can then agree on an order once instead of every time.
        """
        ...

    def spawn[T](self, coro: Coroutine[Any, Any, T], name: str) -> Task[T]:
        """Run `coro` concurrently. If it fails, the worker fails at once."""
        ...

    def rng(self, *key: Hashable) -> Generator:
        """A CPU generator seeded by the job's seed and `key`: the same key gives the same numbers in every world."""
        ...

    def link(self, to: Peer) -> Link: ...

    def event(self, kind: str, **fields: Any) -> None:
        """Write to the event log: decisions, steps, arrival order. Enough to replay the run."""
        ...
