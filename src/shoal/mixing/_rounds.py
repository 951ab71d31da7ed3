"""When whoever is there has agreed: rounds of a block that close without those who are late.

Everybody tells the block's *syncer* what it has learnt. A round closes as soon as a quorum has, and after a *grace*
that costs nobody anything, since its result is taken over only some steps later. Who comes too late counts in the next
round. The syncer decides who counts, and keeps nothing that the others do not have. So it may be any worker, blocks
have different ones, and one may be lost.

Source: "Decoupled DiLoCo for Resilient Distributed Pre-training", 2026, whose syncer is a machine of its own.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import cast

from torch import Tensor

from shoal.core.state import Block
from shoal.core.world import Message, Peer, Task, World, patiently
from shoal.errors import BadMessage, Late

LEARNT, ROUND = "learnt", "round"
DEADLINE_S = 600.0
"""How long a replay waits for what has counted in the recorded run."""
HIDDEN = 0.9
"""Share of the time that is hidden for which a round may be kept open."""


def grace(*, hidden_s: float, quorum_s: float, travel_s: float) -> float:
    """How long a round may be kept open once the quorum is there.

    Args:
        hidden_s: how long the first who has spoken trains on before it looks for the result.
        quorum_s: how long ago it was heard.
        travel_s: what its words took to get here, and what the result takes to get back.
    """
    return max(0.0, HIDDEN * (hidden_s - quorum_s - travel_s))


class Syncer:
    """Where the rounds of one block are closed.

    What a worker says is tagged with the steps that it has done, and with the last round that it knew if it asks for
    the next one, or -1 if it only wants to be counted. A round closes when one has asked who knew all earlier ones.

    Args:
        quorum: how many have to speak before a round closes.
        wait_s: from the seconds since the first who asked was heard to those for which the round stays open yet.
        tell: of the round's number, the steps that who asked for it has done, and what those who count have said, in
            the order of peers.
    """

    def __init__(
        self,
        world: World,
        block: Block,
        *,
        quorum: int,
        wait_s: Callable[[float], float],
        tell: Callable[[int, int, Sequence[Message]], None],
    ) -> None:
        self._world, self._block, self._peers = world, block, block.owners.peers
        self._quorum, self._wait_s, self._tell = min(quorum, len(self._peers)), wait_s, tell
        self._said: dict[Peer, Message] = {}
        self._heard = dict.fromkeys(self._peers, 0)  # how often each has spoken
        self._asked_at = 0.0
        self._closing: Task[None] | None = None
        self._moved = asyncio.Event()
        self.round = block.met  # the last one that has closed

    async def serve(self) -> None:
        """Listen to the others, without end."""
        while True:
            self.hear(await patiently(lambda: self._world.recv_any(f"{LEARNT} {self._block.spec.name}")))

    def hear(self, message: Message) -> None:
        if not self._asked():
            self._asked_at = self._world.now()
        self._said[message.source] = message
        self._heard[message.source] += 1
        self._look()

    async def quiet(self, said: Mapping[Peer, int]) -> None:
        """Returns when each peer has been heard as often as it has spoken, and no round is about to close."""
        await self._until(lambda: all(self._heard[peer] >= count for peer, count in said.items()))
        while self._closing is not None:
            await self._closing

    def _asked(self) -> list[int]:
        """The steps that those have done who ask for the next round."""
        return [m.tag.step for m in self._said.values() if m.tag.part[0] == self.round]

    def _look(self) -> None:
        self._moved.set()
        if self._closing is None and len(self._said) >= self._quorum and self._asked():
            self._closing = self._world.spawn(self._close(), ROUND)

    async def _close(self) -> None:
        world, name = self._world, self._block.spec.name
        if len(self._said) < len(self._peers):
            await world.sleep(self._wait_s(world.now() - self._asked_at))
        counted = world.decide(f"counted {name}", sum(1 << k for k, p in enumerate(self._peers) if p in self._said))
        who = [peer for k, peer in enumerate(self._peers) if counted >> k & 1]
        await self._until(lambda: all(peer in self._said for peer in who))
        said = [self._said.pop(peer) for peer in who]
        steps = max(m.tag.step for m in said if m.tag.part[0] == self.round)
        self.round += 1
        self._tell(self.round, steps, said)
        self._closing = None
        self._look()

    async def _until(self, true: Callable[[], bool]) -> None:
        await until(self._moved, true, self._world.me, f"round {self.round + 1} of {self._block.spec.name}")


async def until(moved: asyncio.Event, true: Callable[[], bool], me: Peer, what: str) -> None:
    """Returns when it is `true`, which is looked at whenever `moved` is set. Live that is at once, or soon; in a replay
    when that has come as far as the recorded run had.

    Raises:
        Late: it never is.
    """
    try:
        async with asyncio.timeout(DEADLINE_S):
            while not true():
                moved.clear()
                await moved.wait()
    except TimeoutError:
        raise Late(me, 0, f"{what} did not come within {DEADLINE_S:g} s") from None


def read(message: Message) -> tuple[str, int, Sequence[int]]:
    """Of a round: its block's name, the steps that who asked for it had done, and the places of those who count. In an
    open run the steps follow that each of those had done; see `counted`."""
    match message.tag.part:
        case (str(name), int(steps), tuple(who), *_) if all(isinstance(k, int) for k in who):
            return name, steps, cast(tuple[int, ...], who)
        case part:
            raise BadMessage(message.source, message.tag.step, f"{ROUND}: not readable: {part!r}")


def counted(message: Message) -> Sequence[int]:
    """Of a round of an open run: up to which step it has what each of those has learnt who count."""
    match message.tag.part:
        case (_, _, tuple(who), tuple(steps)) if len(who) == len(steps) and all(isinstance(t, int) for t in steps):
            return cast(tuple[int, ...], steps)
        case part:
            raise BadMessage(message.source, message.tag.step, f"{ROUND}: not readable: {part!r}")


class Front:
    """How far the fastest are, as far as one hears, and how fast over the last `reach` steps of theirs."""

    def __init__(self, reach: int) -> None:
        self._reach, self._heard = reach, list[tuple[int, float]]()
        self.steps = 0

    def hear(self, steps: int, now: float) -> None:
        """Somebody had done so many steps, a little while ago."""
        if steps > self.steps:
            self.steps = steps
            self._heard.append((steps, now))
        while len(self._heard) > 2 and steps - self._heard[1][0] >= self._reach:
            del self._heard[0]

    def pause(self) -> None:
        """What was heard last says nothing of their pace."""
        self._heard.clear()

    @property
    def step_s(self) -> float | None:
        """Seconds per step of theirs."""
        if len(self._heard) < 2:
            return None
        (first, began), (last, ended) = self._heard[0], self._heard[-1]
        return (ended - began) / (last - first)


@dataclass(frozen=True, slots=True)
class Told:
    """Where I was when I spoke, and what the codec has left out; None if it loses nothing."""

    x: Tensor
    left: Tensor | None


@dataclass(slots=True)
class Own:
    """Where a worker stands with one block. `said`, `counted`: (steps, tokens) of mine, up to what I have said last and
    up to what has counted."""

    saying: Task[Told] | None = None
    """What I have said and has not counted yet."""
    at: int = 0  # the step after which I said it
    said: tuple[int, float] = (0, 0.0)
    counted: tuple[int, float] = (0, 0.0)
    times: int = 0  # that I have spoken
    missed: bool = False  # a round has closed without me since
    until: int = 0  # steps up to which rounds have been asked for, as far as I have heard
    rounds: dict[int, Message] = field(default_factory=dict[int, Message])  # that have arrived and wait
