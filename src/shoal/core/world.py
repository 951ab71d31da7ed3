"""The World: all that a worker may touch outside its own memory.

Workers and every protocol in them are ordinary ``async def`` code. Time, messages to named peers, computation on the
device, randomness and the event log come from a `World`, so the same code runs in real processes
(`shoal.runtime.worlds.process`) and in virtual time (`shoal.simulation.virtual.world`).

Rules that both worlds rely on:

* `World.recv` takes by (source, tag), so no order of arrival can deadlock or change a result.
* `World.send` *borrows* the tensors of its payload until it returns; writing them earlier is a race, which a virtual
  world detects.
* A computation (`World.run`, `World.reach`) is synchronous, never communicates, and is the only place where a block's
  tensors are read or written. Additions are done in the order of peers, never in the order of arrival.
* In timing mode (`World.numeric` is false) computations are not executed: `run` returns `timing`, `reach` yields the
  keys of `Work.marks`, and `send` takes only the byte count of a payload with it, whatever tensors that holds.

Units: seconds, bytes, FLOP. A peer is named by a string; iteration over peers is always in sorted order.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Hashable, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal, Protocol, TypeVar

from torch import Generator, Tensor, device

from shoal.errors import BadMessage, Late
from shoal.utils.finite import finite as all_finite

if TYPE_CHECKING:
    from shoal.memory import Move

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)
Peer = str
Key = tuple[Hashable, ...]
Lane = Literal["compute", "update", "serve", "to_device", "to_host"]


@dataclass(frozen=True, slots=True)
class Tag:
    """What a message is about. Structured, so that "older than step k" can be asked and dropped.

    `part` holds only ints and strings (and tuples of them): it crosses the wire.
    """

    kind: str
    step: int = 0
    part: Key = ()

    @property
    def told(self) -> dict[str, Any]:
        """What a span says of a message with this tag: sender and receiver the same, so that they can be matched."""
        return {"step": self.step, "part": self.part} if self.part else {"step": self.step}


@dataclass(frozen=True, slots=True)
class Payload:
    """Tensors on their way. `nbytes` is what they cost on the wire; `tensors` is empty in timing mode.

    `codec` describes the encoding, so that a sender may change it at any message.
    """

    tensors: tuple[Tensor, ...]
    nbytes: int
    codec: str = "dense"


def dense(*tensors: Tensor) -> Payload:
    """The payload that carries `tensors` as they are."""
    return Payload(tensors, sum(t.numel() * t.element_size() for t in tensors))


def chunks(numel: int, n: int) -> list[slice]:
    """What each of n peers sums of a vector, in their order; the last chunks may be shorter or empty."""
    size = -(-numel // n)
    return [slice(min(k * size, numel), min((k + 1) * size, numel)) for k in range(n)]


def only_bytes(nbytes: int, codec: str = "dense") -> Payload:
    """A payload without values, where timing mode has no tensor to send."""
    return Payload((), nbytes, codec)


@dataclass(frozen=True, slots=True)
class Message:
    """`mark` is that of the members among whom it was sent; 0: of none, and it always arrives."""

    source: Peer
    tag: Tag
    body: Payload
    mark: int = 0

    def one(self, like: Tensor, *, finite: bool = True) -> Tensor:
        """The message's single tensor, where `like` is, and checked against it: same shape and dtype and, unless told
        otherwise, finite.

        Raises:
            BadMessage: names the peer, the step and what differs.
        """
        if len(self.body.tensors) != 1:
            raise BadMessage(
                self.source, self.tag.step, f"{self.tag.kind}: {len(self.body.tensors)} tensors, expected 1"
            )
        got = self.body.tensors[0]
        if got.shape != like.shape or got.dtype != like.dtype:
            is_, should = f"{tuple(got.shape)} {got.dtype}", f"{tuple(like.shape)} {like.dtype}"
            raise BadMessage(
                self.source, self.tag.step, f"{self.tag.kind}{self.tag.part}: got {is_}, expected {should}"
            )
        if finite and not all_finite(got):
            raise BadMessage(self.source, self.tag.step, f"{self.tag.kind}{self.tag.part}: not finite")
        return got.to(like.device)  # a block may live below the device to which messages come


async def patiently(take: Callable[[], Awaitable[Message]]) -> Message:
    """What `take` takes, through any number of deadlines: for words that come when a run ends. A lost peer still ends
    the wait."""
    while True:
        try:
            return await take()
        except Late:
            continue


@dataclass(frozen=True, slots=True)
class Work:
    """What a computation costs and how it is named.

    Args:
        label: name of the span in the timeline (``"forward"``, ``"update"``).
        flops: floating-point operations.
        touched_bytes: bytes read and written in the device's memory.
        lane: computations on one lane of one peer run one after another, in order; different lanes overlap.
        marks: for `World.reach`: key → share of the computation's interval after which the key is reached.
        seed: seeds the device's default generators before the computation, together with the world's job seed;
            ``()`` leaves them alone. Must name everything that the draw may depend on (peer, step, micro-batch).
        moves: what passes between the device and the level below it meanwhile, for a world with a model of that way.
        slow: it may take long although its cost is not modelled (loading, saving), so it must not block the event loop.
    """

    label: str
    flops: float = 0.0
    touched_bytes: float = 0.0
    lane: Lane = "compute"
    marks: Mapping[Hashable, float] = field(default_factory=dict)
    seed: Key = ()
    moves: Sequence[Move] = ()
    slow: bool = False


@dataclass(frozen=True, slots=True)
class Link:
    """What is known of the way to a peer: predicted at first, measured later."""

    latency_s: float
    bandwidth_bytes_per_s: float


@dataclass(frozen=True, slots=True)
class Members:
    """Who takes part in a run between two changes. `peers` is sorted; `epoch` counts the changes; `since` is the first
    step of this one, with which whoever joins by it begins.

    Whatever knows peers lives for one epoch: who keeps a list of them is built anew from the next one's members.

    `mark` tells messages of these members from those of others, after a loss has broken off what was under way; larger
    for later ones. It is 0 in a closed run.
    """

    epoch: int
    peers: tuple[Peer, ...]
    since: int = 0
    mark: int = 0

    @property
    def leader(self) -> Peer:
        """Who decides where one has to. Nobody is special: when it leaves, the next one does."""
        return self.peers[0]


@dataclass(frozen=True, slots=True)
class Owners:
    """Who holds a block. `peers` is sorted; `island` says which island each peer is on; `epoch` counts regroupings."""

    epoch: int
    peers: tuple[Peer, ...]
    servers: tuple[Peer, ...] = ()
    island: Mapping[Peer, int] = field(default_factory=dict)


class Task(Protocol[T_co]):
    """What `World.spawn` hands out. Awaiting it gives the coroutine's result; both worlds return an `asyncio.Task`."""

    def __await__(self) -> Any: ...
    def cancel(self) -> bool: ...
    def done(self) -> bool: ...
    def result(self) -> T_co: ...


class World(Protocol):
    """The outside, seen by one peer."""

    @property
    def me(self) -> Peer: ...
    @property
    def members(self) -> Members:
        """Who takes part, as the last `regroup` said."""
        ...

    @property
    def peers(self) -> tuple[Peer, ...]:
        """The peers of `members`, me included, sorted."""
        ...

    @property
    def open(self) -> bool:
        """May members come, leave and die while the others go on? In a closed run a loss ends it."""
        ...

    @property
    def present(self) -> tuple[Peer, ...]:
        """Whom I am connected to, and me, sorted; in an open run that may be others than the members. To all of them I
        can send."""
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
        """Payload bytes of all messages whose sending has begun: a result may be there before its last one has left."""
        ...

    @property
    def received_bytes(self) -> int: ...

    async def regroup(self, t: int) -> Members:
        """Who takes part from step `t` on, the same at every peer. Called by all before each step, with nothing in
        flight to whoever may have left.

        A peer that is not among them has left: it ends by itself, when it has said what it still has to say. Its end is
        no loss, and disturbs nobody. One that joins begins when the first of the others comes to this step.

        In an open run nothing is planned, so the living agree. Somebody who has just come calls this first of all, and
        begins with step `Members.since`. After a loss that is the last step that any survivor could begin next.

        Raises:
            PeerLost: within an `attempt` of an open run: a member is lost. Call this again when the attempt is over.
        """
        ...

    def depart(self) -> None:
        """Leave an open run: a later `regroup` returns members without me."""
        ...

    def renew(self) -> int | None:
        """Ask for a new epoch of an open run, even if nobody has come or gone. Returns the first step of the next
        epoch once the members have agreed on one."""
        ...

    async def attempt(self, coro: Coroutine[Any, Any, T], *, lasting: bool = False) -> T:
        """What `coro` returns, once all tasks that it has spawned have ended, too. The first failure ends them all.

        Nothing of it runs any more when this returns or raises, and the world can be used for something else. In an
        open run it ends with `PeerLost` when a member is lost: not while this peer still computes, but as soon as it
        only waits.

        Args:
            lasting: a loss ends only what waits for the lost peer itself.
        """
        ...

    def undisturbed(self) -> AbstractContextManager[None]:
        """While this is entered, a loss breaks nothing off: what is done here needs nobody else, and is finished."""
        ...

    def now(self) -> float:
        """Seconds since the run began (a clock that never goes back)."""
        ...

    async def sleep(self, seconds: float) -> None: ...

    async def send(self, to: Peer, tag: Tag, body: Payload, *, priority: int = 0) -> None:
        """Send; returns when `body`'s tensors may be written again, which may be before the peer has taken them.

        Raises:
            PeerLost: the peer is gone.
            ValueError: `to` is me, or nobody who has ever taken part.
        """
        ...

    async def recv(self, tag: Tag, *, source: Peer, within: float | None = None) -> Message:
        """Take the next message from `source` with exactly this tag.

        Args:
            within: seconds to wait; None means the job's own deadline. There is no endless wait.

        Raises:
            PeerLost: `source` is gone and no such message had arrived.
            Late: `source` lives, but the deadline passed.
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
        """Note a choice that depends on the clock, or on what has arrived by now: it is logged, and in a replay made as
        in the log. Without this the replay may go another way.

        Args:
            what: names the choice; no kind of message has this name.
        """
        ...

    def discard(self, kind: str, *, before_step: int) -> int:
        """Drop arrived messages of this kind with an older step; returns how many."""
        ...

    async def run(self, fn: Callable[[], T], work: Work, *, timing: T | None = None) -> T:
        """Run the computation `fn` on `work.lane`. `timing` is its result where tensors have no values."""
        ...

    def reach(self, fn: Callable[[Callable[[Hashable], None]], Any], work: Work) -> AsyncIterator[Hashable]:
        """Run the computation `fn(mark)` and yield each key when `fn` marks it, so communication can start during it.

        The iterator ends when `fn` has returned. An exception of `fn` is raised from the iterator.
        """
        ...

    def beside(self, fn: Callable[[], T], work: Work) -> Callable[[], T]:
        """Called within a computation: run another one, `fn`, beside it on `work.lane`, which is not its own.

        Where time is virtual `fn` runs at once, and takes none: what it takes is in the cost of the computation.

        Returns:
            What waits for the result of `fn`, and has it.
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
        """Reduce `x` over `peers` (me included) in place; `x` is borrowed until this returns.

        The default is a ring of messages, whose order of additions fixes the bits; a virtual world computes the same
        bits in one go, and a process world may be told to use the engine's own collective.

        Args:
            nbytes: what `x` costs on the wire; needed in timing mode, where `x` may be a meta tensor.
            order: where all of `peers` bring the same sums in every step, the parts of their tags, this one's among
                them, in the order in which they are likely to be ready. An engine then need not ask for one each time.
        """
        ...

    def spawn(self, coro: Coroutine[Any, Any, T], name: str) -> Task[T]:
        """Run `coro` beside the caller. Its failure fails the worker at once: nothing is fire-and-forget."""
        ...

    def rng(self, *key: Hashable) -> Generator:
        """A CPU generator seeded by the job's seed and `key`: the same key gives the same numbers in every world."""
        ...

    def link(self, to: Peer) -> Link: ...

    def event(self, kind: str, **fields: Any) -> None:
        """Write to the event log: decisions, steps, arrival order. Enough to replay the run."""
        ...
