"""Follows the links of an elastic run while it trains, and has them measured again when they seem to have changed.

A step that is overdue may be waiting for a link or for a member, so a short burst tests the links. If it stalls, the
step is given up at once: a transfer that was planned for a link fifty times as fast must not be waited for. If it is
only slow, step after step, the members finish their step first. No wait shows that a link has become faster, so a run
that would gain from that measures it now and then.

A link may even be too slow for the members to agree on that. The host then bypasses the members behind it, which stand
by until it has recovered.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Generator, Sequence
from contextlib import contextmanager, suppress

from shoal.core.world import Peer, Task, World
from shoal.errors import Late, PeerLost
from shoal.runtime.elastic.monitor import Monitor
from shoal.runtime.elastic.pings import CONTROL_BYTES, PING
from shoal.runtime.elastic.replicas.tuning import Choice, Tuner
from shoal.runtime.elastic.reports import UNMEASURED_LINK
from shoal.runtime.step.trainer import StepHook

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
step still counts, it waits for only these shares of all its steps and of those whose deltas have arrived, but for at
least these seconds."""
RECENT = 4
SLOW_STEPS = 2
"""The links are measured again if they have delayed this many of the `RECENT` steps."""
FASTER = 50.0
GAIN = 1.25
PATIENCE = 50
"""If links `FASTER` times as fast would bring this `GAIN`, they are measured for 1 / `PATIENCE` of the time."""
SHORTEST_MEASUREMENT_S = 1.0
MOST_CAUTION = 16
AGREEMENT_ECHOES = 8
"""Agreeing on an epoch and measuring a very slow link take about as long as these echoes of `CONTROL_BYTES`."""


class LinkMonitor(StepHook):
    """One member's view of its links over all epochs. Only `host` may bypass other members."""

    def __init__(self, world: World, monitor: Monitor, host: Peer) -> None:
        self._world = world
        self._host = host
        self._monitor = monitor
        self._recovery: Task[None] | None = None
        self._can_bypass = False
        self._choice: Choice | None = None
        self._links: dict[Peer, tuple[float, float]] = {}
        self._chosen: object = None
        self._active = asyncio.Event()
        self._step_began = 0.0
        self._could_gain = self._was_slow = False
        self._delayed = deque[bool](maxlen=RECENT)
        self._steps = 0.0
        self._done = 0
        self._caution = 1
        """Doubles with each measurement that changes nothing."""

    def begin(self, tuner: Tuner, choice: Choice, *, is_catching_up: bool) -> None:
        """An epoch begins, for which `tuner` has made `choice`. Whoever `is_catching_up` is not interrupted."""
        me = self._world.me
        chosen = choice.shares, choice.options
        if self._monitor.is_outdated:
            self._caution = min(MOST_CAUTION, 2 * self._caution) if chosen == self._chosen else 1
        self._chosen = chosen
        self._steps = tuner.done + tuner.steps
        self._done = tuner.done
        self._monitor.is_outdated = self._was_slow = False
        self._delayed.clear()
        self._step_began = self._world.now()
        self._links = {peer: tuner.links[me][peer] for peer in choice.shares if peer != me}
        self._choice = choice if me in choice.workers else None
        self._can_bypass = bool(choice.period) and self._host in choice.workers and not tuner.everyone
        self._could_gain = False
        can_measure = not is_catching_up and not self._world.members.bypassed
        if me == choice.workers[0] and len(tuner.speeds) > 1 and can_measure:
            self._could_gain = choice.cost_s > GAIN * tuner.with_bandwidths(FASTER).choose().cost_s
        if self._choice is not None and self._links:
            self._active.set()

    def begin_bypassed(self) -> None:
        """An epoch begins that bypasses this member."""
        self._monitor.is_outdated = True
        self._recovery = self._world.spawn(self._await_recovery(), PING)

    def end(self) -> None:
        """No more steps follow in this epoch."""
        self._choice = None
        self._active.clear()
        if self._recovery is not None:
            self._recovery.cancel()

    @contextmanager
    def watching(self) -> Generator[None]:
        """Watch the steps."""
        watcher = self._world.spawn(self._watch(), PING)
        try:
            yield
        finally:
            self.end()
            watcher.cancel()

    async def after_step(self, t: int, clock: Sequence[float]) -> None:
        now = self._world.now()
        self._step_began = now
        self._done = t + 1
        choice = self._choice
        if choice is None or self._monitor.is_outdated:
            return
        waited_too_long = now - clock[-1] > (1 + OVERDUE_SHARE) * choice.step_s - choice.compute_s
        self._delayed.append(self._was_slow and waited_too_long)
        self._was_slow = False
        measuring_s = max(SHORTEST_MEASUREMENT_S, self._monitor.measuring_s)
        measurements = (now - self._monitor.measured_at) / measuring_s
        is_slower = sum(self._delayed) >= SLOW_STEPS and measurements > self._caution**2 - 1
        measurements_left = (self._steps - t) * choice.step_s / measuring_s
        may_be_faster = self._could_gain and measurements > self._caution * PATIENCE and measurements_left > PATIENCE
        if is_slower or may_be_faster:
            self._monitor.is_outdated = True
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
        """If a link has stalled, end the attempt of all members: by a bypass, or by `PeerLost` of this member."""
        world = self._world
        echoes = world.spawn(self._monitor.pings.unresponsive(self._echo_deadlines(choice)), PING)
        try:
            stalled = await self._first_stalled(choice)
            unresponsive = await echoes
        finally:
            echoes.cancel()
        stalled = next(iter(unresponsive), stalled)
        if stalled is None or self._choice is not choice:
            return
        self._monitor.is_outdated = True
        world.event("link-stalled", to=stalled)
        if not (unresponsive and world.me == self._host and world.bypass(unresponsive)):
            raise PeerLost(world.me, 0, "has a stalled link")

    async def _first_stalled(self, choice: Choice) -> Peer | None:
        """Send a burst to each member in turn, until one takes far too long."""
        stall_s = min(max(STALL_S, choice.step_s), self._affordable_s(choice))
        for peer, (latency_s, bandwidth) in self._links.items():
            nbytes = max(1, min(MAX_PING_BYTES, int(PING_S * bandwidth)))
            expected_s = 2 * latency_s + nbytes / bandwidth
            try:
                seconds = await self._monitor.pings.round_trip_s(
                    peer, nbytes, within=expected_s + self._caution * stall_s
                )
            except Late:
                return peer
            except PeerLost:  # the roster reports it, unless the peer has only finished
                continue
            self._was_slow |= seconds > 2 * expected_s + PING_S / 2
        return None

    def _affordable_s(self, choice: Choice) -> float:
        """For how long the run can afford to wait for a stalled link."""
        if not choice.period:
            return LONGEST_STALL_S
        delivered = max(0, self._done - choice.period)
        seconds = (RUN_SHARE * self._steps + DONE_SHARE * delivered) * choice.step_s
        return min(max(SHORTEST_STALL_S, seconds), LONGEST_STALL_S)

    def _echo_deadlines(self, choice: Choice) -> dict[Peer, float]:
        """The others wait longer than the host, so that they start no ballot where it would bypass."""
        if not self._can_bypass or self._done >= self._steps:
            return {}
        seconds = self._caution * self._affordable_s(choice)
        if self._world.me != self._host:
            seconds += STALL_S + 2 * choice.step_s
        return {peer: self._echo_s(peer) + seconds for peer in self._links}

    def _echo_s(self, peer: Peer) -> float:
        """The longest that an echo should take on the link as it was measured."""
        latency_s, bandwidth = self._links.get(peer, UNMEASURED_LINK)
        return 2 * latency_s + max(PING_S, 2 * CONTROL_BYTES / bandwidth)

    async def _await_recovery(self) -> None:
        """Ask for a new epoch once that would hardly delay the others."""
        world = self._world
        began = world.now()
        while True:
            seconds = LONGEST_STALL_S
            with suppress(Late, PeerLost):
                seconds = await self._monitor.pings.echo_s(self._host, within=LONGEST_STALL_S)
            has_recovered = seconds < self._echo_s(self._host) + PING_S
            if has_recovered or world.now() - began > PATIENCE * AGREEMENT_ECHOES * seconds:
                world.renew()
                return
            await world.sleep(min(seconds, STALL_S))
