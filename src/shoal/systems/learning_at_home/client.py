"""The client side: queries the peers that hold experts, without waiting for stragglers.

Once every token has `least` answers, the remaining peers get a grace period and are then omitted. A peer that has not
answered for a while is presumed dead and gets no new requests. If it was only unreachable, it still answers its old
requests, which revives it.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Collection, Coroutine, Mapping
from itertools import count
from typing import Any

from shoal.core.world import Payload, Peer, Tag, Task, World, patiently
from shoal.systems.learning_at_home.host import ANSWER, Ask, Host, check


class Asking:
    """Sends expert requests and collects the answers.

    Args:
        host: serves the local experts.
        peers: the peers that hold the other experts.
        grace_s: how long to wait for the rest once there are enough answers.
        expiry_s: the silence after which a peer is presumed dead.
    """

    def __init__(self, world: World, host: Host, peers: Collection[Peer], *, grace_s: float, expiry_s: float) -> None:
        self._world = world
        self._host = host
        self._peers = sorted(peers)
        self._grace_s = grace_s
        self._expiry_s = expiry_s
        self.turns = host.turns
        self._numbers = count()
        self._open: defaultdict[Peer, dict[int, float]] = defaultdict(dict)  # unanswered request → time sent
        self._last_answer_at: dict[Peer, float] = {}
        self._tasks: list[Task[None]] = []

    def alive(self, m: int) -> set[Peer]:
        """The peers that may be queried in micro-batch `m`."""
        mask = sum(self._silent_s(peer) < self._expiry_s and 1 << n for n, peer in enumerate(self._peers))
        mask = self._world.decide(f"experts alive {m}", mask)
        return {peer for n, peer in enumerate(self._peers) if mask >> n & 1}

    def _silent_s(self, peer: Peer) -> float:
        """How long `peer` has been silent while a request was outstanding."""
        since = max(min(self._open[peer].values(), default=self._world.now()), self._last_answer_at.get(peer, 0.0))
        return self._world.now() - since

    async def ask(
        self, m: int, asks: Mapping[Peer, Ask], enough: Callable[[Collection[Peer]], bool], *, patient: bool = False
    ) -> dict[Peer, Payload]:
        """Send `asks` and return the answers that arrive in time, in peer order.

        Args:
            m: the micro-batch, which makes one call at a time.
            enough: whether answers from these peers suffice to start the grace period.
            patient: wait for all live peers.
        """
        answers: dict[Peer, Payload] = {}
        wakeup = asyncio.Event()
        self._tasks = [task for task in self._tasks if not task.done()]
        for peer, ask in sorted(asks.items()):
            self._spawn(self._query(m, peer, ask, answers, wakeup))
        until = self._world.now() + self._expiry_s
        alarm = self._spawn(self._wake(self._expiry_s, wakeup)) if asks.keys() - {self._world.me} else None
        waits = patient
        while len(answers) < len(asks) and self._world.now() < until:
            if not waits and enough(answers):
                waits = True
                until = min(until, self._world.now() + self._grace_s)
                self._spawn(self._wake(self._grace_s, wakeup))
            wakeup.clear()
            await wakeup.wait()
        if alarm is not None:
            alarm.cancel()
        mask = sum(1 << n for n, peer in enumerate(sorted(asks)) if peer in answers)
        mask = self._world.decide(f"experts in time {m}", mask)
        in_time = [peer for n, peer in enumerate(sorted(asks)) if mask >> n & 1]
        while any(peer not in answers for peer in in_time):  # in a replay
            wakeup.clear()
            await wakeup.wait()
        return {peer: answers[peer] for peer in in_time}

    def close(self) -> None:
        """Cancel all outstanding requests."""
        for task in self._tasks:
            task.cancel()

    async def _query(self, m: int, peer: Peer, ask: Ask, answers: dict[Peer, Payload], wakeup: asyncio.Event) -> None:
        if peer == self._world.me:
            (answers[peer],) = await self._host.answer([ask], urgency=m)
        else:
            answers[peer] = await self._send(peer, ask)
        wakeup.set()

    async def _send(self, peer: Peer, ask: Ask) -> Payload:
        number = next(self._numbers)
        world = self._world
        self._open[peer][number] = world.now()
        await world.send(peer, ask.tag(number), ask.body)
        message = await patiently(lambda: world.recv(Tag(ANSWER, ask.t, (number,)), source=peer))
        if world.numeric:
            check(message, ask.tokens, 1)
        del self._open[peer][number]
        self._last_answer_at[peer] = world.now()
        return message.body

    async def _wake(self, seconds: float, wakeup: asyncio.Event) -> None:
        await self._world.sleep(seconds)
        wakeup.set()

    def _spawn(self, coro: Coroutine[Any, Any, None]) -> Task[None]:
        task = self._world.spawn(coro, "ask experts")
        self._tasks.append(task)
        return task
