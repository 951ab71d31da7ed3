"""Follows the links of an elastic run while it trains, and has them measured again when they seem to have changed.

A step that is overdue may be waiting for a link or for a member, so a short burst tests the links. If it stalls, the
step is given up at once: a transfer that was planned for a link fifty times as fast must not be waited for. If it is
only slow, step after step, the members finish their step first. No wait shows that a link has become faster, so a run
that would gain from that measures it now and then.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Generator, Sequence
from contextlib import contextmanager, suppress

import torch

from shoal.core.world import Payload, Peer, Tag, World, patiently
from shoal.errors import Late, PeerLost
from shoal.runtime.elastic.tuning import Choice, Tuner
from shoal.runtime.step.trainer import StepHook

PING = "link-ping"
PONG = "link-pong"
OVERDUE_SHARE = 0.25
OVERDUE_S = 0.25
"""A step is overdue after its predicted time, this share of it, and these seconds."""
PING_S = 0.1
MAX_PING_BYTES = 1 << 18
"""A burst should take `PING_S`."""
STALL_S = 2.0
LONGEST_STALL_S = 30.0
"""A burst has stalled after the time of a step, within these bounds."""
RUN_SHARE = 0.01
DONE_SHARE = 0.1
SHORTEST_STALL_S = 0.5
"""A short run cannot afford that until its members have saved some time. With streamed deltas, where an interrupted
step still counts, it waits for only these shares of all its steps and of those done, but for at least these seconds."""
RECENT = 4
SLOW_STEPS = 2
"""The links are measured again if they have delayed this many of the `RECENT` steps."""
FASTER = 50.0
GAIN = 1.25
PATIENCE = 50
"""If links `FASTER` times as fast would bring this `GAIN`, they are measured for 1 / `PATIENCE` of the time."""
SHORTEST_MEASUREMENT_S = 1.0
MOST_CAUTION = 16


class LinkMonitor(StepHook):
    """One member's view of its links over all epochs."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.is_outdated = False
        """Whether this member wants all links measured when the next epoch begins."""
        self._choice: Choice | None = None
        self._links: dict[Peer, tuple[float, float]] = {}
        self._chosen: object = None
        self._active = asyncio.Event()
        self._step_began = self._measured_at = 0.0
        self._measuring_s = SHORTEST_MEASUREMENT_S
        self._could_gain = self._was_slow = False
        self._delayed = deque[bool](maxlen=RECENT)
        self._pings = 0
        self._steps = 0.0
        self._done = 0
        self._caution = 1
        """Doubles with each measurement that changes nothing."""

    def measured(self, seconds: float) -> None:
        """The links have been measured, which has held training up for `seconds`."""
        self._measured_at = self._world.now()
        self._measuring_s = max(SHORTEST_MEASUREMENT_S, seconds)

    def begin(self, tuner: Tuner, choice: Choice, *, is_catching_up: bool) -> None:
        """An epoch begins, for which `tuner` has made `choice`. Whoever `is_catching_up` is not interrupted."""
        me = self._world.me
        chosen = choice.shares, choice.options
        if self.is_outdated:
            self._caution = min(MOST_CAUTION, 2 * self._caution) if chosen == self._chosen else 1
        self._chosen = chosen
        self._steps = tuner.done + tuner.steps
        self._done = tuner.done
        self.is_outdated = self._was_slow = False
        self._delayed.clear()
        self._step_began = self._world.now()
        self._links = {peer: tuner.links[me][peer] for peer in choice.shares if peer != me}
        self._choice = choice if me in choice.workers else None
        self._could_gain = False
        if me == choice.workers[0] and len(tuner.speeds) > 1 and not is_catching_up:
            self._could_gain = choice.cost_s > GAIN * tuner.with_bandwidths(FASTER).choose().cost_s
        if self._choice is not None and self._links:
            self._active.set()

    def end(self) -> None:
        """No more steps follow in this epoch."""
        self._choice = None
        self._active.clear()

    @contextmanager
    def watching(self) -> Generator[None]:
        """Answer the others' bursts, and watch the steps."""
        tasks = [self._world.spawn(self._answer(), PONG), self._world.spawn(self._watch(), PING)]
        try:
            yield
        finally:
            self.end()
            for task in tasks:
                task.cancel()

    async def after_step(self, t: int, clock: Sequence[float]) -> None:
        now = self._world.now()
        self._step_began = now
        self._done = t + 1
        choice = self._choice
        if choice is None or self.is_outdated:
            return
        waited_too_long = now - clock[-1] > (1 + OVERDUE_SHARE) * choice.step_s - choice.compute_s
        self._delayed.append(self._was_slow and waited_too_long)
        self._was_slow = False
        measurements = (now - self._measured_at) / self._measuring_s
        is_slower = sum(self._delayed) >= SLOW_STEPS and measurements > self._caution**2 - 1
        measurements_left = (self._steps - t) * choice.step_s / self._measuring_s
        may_be_faster = self._could_gain and measurements > self._caution * PATIENCE and measurements_left > PATIENCE
        if is_slower or may_be_faster:
            self.is_outdated = True
            self._world.renew()

    async def _watch(self) -> None:
        world = self._world
        while await self._active.wait():
            choice = self._choice
            assert choice is not None
            began = self._step_began
            patience_s = (1 + OVERDUE_SHARE) * choice.step_s + OVERDUE_S
            await world.sleep(began + patience_s - world.now())
            while self._choice is choice and self._step_began == began:
                await self._test_links(choice)
                await self._sleep_in_step(world.now() - began, patience_s)

    async def _sleep_in_step(self, seconds: float, poll_s: float) -> None:
        """Sleep for `seconds`, or until about the end of the step."""
        began = self._step_began
        until = self._world.now() + seconds
        while self._step_began == began and self._world.now() < until:
            await self._world.sleep(poll_s)

    async def _test_links(self, choice: Choice) -> None:
        """If a link has stalled, raise `PeerLost` of this member, which ends the attempt of all."""
        world = self._world
        stall_s = self._caution * self._stall_s(choice)
        for peer, (latency_s, bandwidth) in self._links.items():
            nbytes = max(1, min(MAX_PING_BYTES, int(PING_S * bandwidth)))
            expected_s = 2 * latency_s + nbytes / bandwidth
            began = world.now()
            try:
                await self._ping(peer, nbytes, expected_s + stall_s)
            except Late:
                if self._choice is choice:
                    self.is_outdated = True
                    world.event("link-stalled", to=peer)
                    raise PeerLost(world.me, 0, "has a stalled link") from None
            except PeerLost:  # the roster reports it, unless the peer has only finished
                continue
            self._was_slow |= world.now() - began > 2 * expected_s + PING_S / 2

    def _stall_s(self, choice: Choice) -> float:
        """How much longer than expected a burst may take."""
        usual_s = min(max(STALL_S, choice.step_s), LONGEST_STALL_S)
        if not choice.period:
            return usual_s
        affordable_s = (RUN_SHARE * self._steps + DONE_SHARE * self._done) * choice.step_s
        return min(usual_s, max(SHORTEST_STALL_S, affordable_s))

    async def _ping(self, peer: Peer, nbytes: int, within: float) -> None:
        world = self._world
        self._pings += 1
        burst = Payload((torch.zeros(nbytes, dtype=torch.uint8, device=world.device),), nbytes)
        sending = world.spawn(self._send(peer, Tag(PING, part=(self._pings,)), burst), PING)
        try:
            await world.recv(Tag(PONG, part=(self._pings,)), source=peer, within=within)
        finally:
            sending.cancel()

    async def _answer(self) -> None:
        while True:
            ping = await patiently(lambda: self._world.recv_any(PING))
            await self._send(ping.source, Tag(PONG, part=ping.tag.part), Payload((), 0))

    async def _send(self, peer: Peer, tag: Tag, body: Payload) -> None:
        with suppress(PeerLost):
            await self._world.send(peer, tag, body)
