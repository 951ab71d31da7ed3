"""Decides, for every layout, whether a new membership epoch would speed the run up.

Shares, cuts and codecs are fixed for an epoch. The monitor compares what it sees with the epoch's `EpochForecast`:

* **Speeds.** It asks for an epoch at once if a step takes several times too long, and otherwise when the rest of the
  run repays it. A member without samples computes a few now and then, to notice that it has become faster.
* **Steps.** It asks for an epoch if they stay so much longer than predicted that the run may be faster
  without a member, or if a member that was left out for that is due to return.
* **Links.** They are measured again if they delay step after step. No wait shows that a link has become faster, so a
  run that would gain from that tests it now and then. `StallWatch` ends waits that cannot be afforded.

A large group always has some member that pauses for a few seconds, and recovering from its failure would take longer.
Where the steps go on without that member, neither the monitor nor the world reacts to a *hiccup*.

Whenever an epoch changes nothing, the monitor waits longer before it asks for another.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Coroutine, Generator, Mapping
from contextlib import contextmanager
from typing import Any

from shoal.core.world import Peer, Task, World
from shoal.elastic.decision import Decision, Role
from shoal.elastic.forecast import EpochForecast
from shoal.elastic.known_links import KnownLinks
from shoal.elastic.link_tests import MAX_PING_BYTES, LastingDelay, LinkTests
from shoal.elastic.links import SMALL_GROUP, slow_paths
from shoal.elastic.pace import Pace, PaceMeter, StepTime, retry_s
from shoal.elastic.reports import Reports
from shoal.elastic.speed import SUDDEN, SpeedMeter
from shoal.elastic.stalls import LONGEST_STALL_S, STALL_S, StallLimits, StallWatch
from shoal.elastic.transfer_watch import TransferWatch

PATIENCE = 50
"""An epoch lasts this many times as long as agreeing on it or measuring its links takes, unless something is sudden."""
MAX_BACKOFF = 16
"""The largest factor by which epochs that change nothing multiply `PATIENCE`."""
AGREEMENT_S = 0.15
AGREEMENT_LATENCIES = 6
"""Agreeing on an epoch takes about `AGREEMENT_S` seconds plus this many link latencies."""
AGREEMENT_ECHOES = 8
"""Agreeing on an epoch and measuring a very slow link take about as long as this many echoes."""
SHORTEST_MEASUREMENT_S = 1.0

SPEED_GAIN = 1.1
"""The least speed-up for which new speeds justify an epoch."""
OTHER_WORK_SHARE = 0.25
"""A member's work besides its passes and its update is long if it takes this share of a step."""
PAYBACK = 1.5
"""The remaining steps must save this multiple of `EpochForecast.move_s`."""
PROBE_EVERY = 20
PROBE_STEPS = 1.5
"""A spare spends 1 / `PROBE_EVERY` of its time on probes, each about `PROBE_STEPS` steps long."""

OVERDUE_SHARE = 0.25
OVERDUE_S = 0.25
"""A step is overdue after its usual time, this share of it, and these seconds."""
WATCHED_STEPS = 4
SLOW_STEPS = 2
"""The links are measured again if they have delayed this many of the `WATCHED_STEPS` steps."""
MOST_BURSTS = 3
"""The number of links that a member tests while its uplink is full. More bursts would themselves delay the steps."""
FASTER = 50.0
LINK_GAIN = 1.25
"""Links are tested for a higher bandwidth if `FASTER` times as much would bring this gain."""
MOST_TESTERS = 8
"""In a larger group each member tests its links less often, so that all together test as often as this many."""
RUN_SHARE = 0.01
DONE_SHARE = 0.1
SHORTEST_STALL_S = 0.5
"""A link has stalled after the time of a step, but a short run cannot afford that until its members have saved some
time. Where an interrupted step still counts, it waits for only these shares of all its steps and of those whose updates
have arrived, but for at least these seconds."""
HICCUP_S = 15.0
"""The longest hiccup, in a run that can afford it."""


class Monitor:
    """Watches one member's speed and links over all epochs, and asks for a new epoch when that pays.

    Args:
        steps: the length of the run.
    """

    def __init__(self, world: World, links: KnownLinks, steps: int) -> None:
        self._world = world
        self.steps = steps
        self.links = links
        self.speed = SpeedMeter()
        self._tests = LinkTests(world, links)
        self._stalls = StallWatch(world, links, self._tests)
        self.transfers = TransferWatch(world, self._tests, self._stalls)
        self._task: Task[None] | None = None
        """The background task that waits for a link to recover, or tests whether links have become faster."""
        self._decision: Decision[Any] | None = None
        self._outline: object = None
        self._forecast: EpochForecast | None = None
        """The forecast of the last epoch in which this member had a role."""
        self._is_judging = False
        self._hiccup_s = 0.0
        self._done = 0
        self._first_step = 0
        self._began = 0.0
        self._probe_at = 0.0
        self._updated_at = 0.0
        self._update_tries = 0
        self._tested_at = 0.0
        self._could_gain: bool | None = None
        self._behind_slow_paths: list[Peer] = []
        self._delayed = deque[bool](maxlen=WATCHED_STEPS)
        self._lasting_delay = LastingDelay(0.0, 0)
        self._durations = deque[float](maxlen=SLOW_STEPS)
        """The durations of the latest steps; 0.0 for one that a link has delayed."""
        self._speed_backoff = 1
        self._link_backoff = 1
        self._alarm_backoff = 1

    def renew(self, reason: str) -> None:
        """Ask for a new epoch, and log why. The monitor then leaves this one alone."""
        self._is_judging = False
        self._world.event("renewal", step=self._done, reason=reason)
        self._world.renew()

    @contextmanager
    def watching(self) -> Generator[None]:
        """A context for each attempt, in which this member answers the others' pings."""
        try:
            with self.links.pings.answering():
                yield
        finally:
            self.stop()

    # ------------------------------------------------------------------------------------------------- between epochs

    def stop(self) -> None:
        """Stop judging the epoch, and cancel all tests of links."""
        self._is_judging = False
        self._stalls.stop()
        if self._task is not None:
            self._task.cancel()

    def meet(self) -> None:
        """Called when an epoch has ended. It watches for stalled links while the members meet to begin the next."""
        if self._tests.was_slow and self._world.now() - self._stalls.progress_at > LONGEST_STALL_S:
            self.links.is_outdated = True  # the last rounds have waited for a link, which no further step can show
        self.stop()
        if self._outline is None and not self._world.founder and len(self._world.peers) > 3:
            self._world.tolerate(HICCUP_S)  # a newcomer leaves it to the others to be less patient
        self._stalls.watch(self._limits_between_epochs)

    def decided(self, decision: Decision[Any], reports: Reports[Any]) -> None:
        """Called once `decision` is known, before the members move their state."""
        me = self._world.me
        self._decision = decision
        self._done = self.steps if decision.is_complete else decision.step
        self._tests.near = reports[me].links.near
        self._tests.inbound = {peer: report.links.near[me] for peer, report in reports.items() if peer != me}
        self._behind_slow_paths = [peer for ends in slow_paths(reports) if me in ends for peer in ends if peer != me]
        self.meet()

    def begin(self, forecast: EpochForecast | None, outline: object) -> None:
        """Start judging an epoch whose decision has been carried out.

        Args:
            forecast: None if no other decision is possible for these members.
            outline: equal for decisions that are alike.
        """
        self.stop()
        self._update_backoffs(is_futile=outline == self._outline)
        self._outline = outline
        self._forecast = forecast
        self._is_judging = forecast is not None
        self._hiccup_s = min(HICCUP_S, self._affordable_s(forecast)) if forecast and forecast.outlasts_stalls else 0.0
        self._world.tolerate(self._hiccup_s)
        self._began = self._world.now()
        self._first_step = self._done
        self._could_gain = None
        self.links.is_outdated = self._tests.was_slow = False
        self._delayed.clear()
        self._durations.clear()
        self.speed.steps = PaceMeter()
        if forecast is not None:
            self._lasting_delay = LastingDelay(forecast.step_s, len(self._successors))
        if forecast is not None and self._follows_links:
            self._stalls.watch(lambda: self._limits_in_steps(forecast))

    def begin_bypassed(self) -> None:
        """Begin an epoch that bypasses this member, and ask for another once that would hardly delay the others."""
        members = self._world.members
        self.stop()
        self._forecast = None
        self.links.is_outdated = True
        leader = next(peer for peer in (*self._workers, *members.peers) if peer not in members.bypassed)
        self._decision = None
        self._spawn(self._await_recovery(leader))

    def _update_backoffs(self, *, is_futile: bool) -> None:
        speed = self.speed
        if speed.has_dropped:
            speed.forget(keep_last=True)
            self._probe_at = 0.0  # that one timing may only have included a sleep
        elif speed.is_overdue:
            self._alarm_backoff *= 2
        speed.is_overdue = False
        self._speed_backoff = min(MAX_BACKOFF, 2 * self._speed_backoff) if is_futile else 1
        if self.links.is_outdated:
            self._link_backoff = min(MAX_BACKOFF, 2 * self._link_backoff) if is_futile else 1

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        self._task = self._world.spawn(work, "monitor")

    @property
    def _workers(self) -> tuple[Peer, ...]:
        """The workers of the last decision that are still members."""
        workers = () if self._decision is None else self._decision.with_role(Role.WORKER)
        return tuple(peer for peer in workers if peer in self._world.peers)

    @property
    def _successors(self) -> list[Peer]:
        """The other members that take steps, beginning with the next one by name."""
        me = self._world.me
        active = () if self._decision is None else self._decision.active
        return sorted((peer for peer in active if peer != me), key=lambda peer: (peer < me, peer))

    @property
    def _follows_links(self) -> bool:
        return self.links.measures and self._world.me in self._workers

    @property
    def _agreement_s(self) -> float:
        latency_s = max((latency_s for latency_s, _ in self._tests.near.values()), default=0.0)
        return AGREEMENT_S + AGREEMENT_LATENCIES * latency_s

    # --------------------------------------------------------------------------------------------------------- speeds

    def updated(self, seconds: float) -> None:
        """Record the time of an optimizer's step."""
        self.speed.updates.append(seconds)
        self._updated_at = self._world.now()

    def after_step(self, done: int, time: StepTime, *, waiting_s: float) -> None:
        """Judge speeds and links after a step, in which this member has waited for `waiting_s` instead of computing."""
        now = self._world.now()
        self._durations.append(0.0 if self._tests.was_slow else now - self._stalls.progress_at)
        self._lasting_delay.record_step(now - self._stalls.progress_at, waiting_s)
        self._stalls.progress_at = now
        self._done = done
        if (forecast := self._active_forecast) is not None and forecast.is_provisional and self.speed.samples_per_s:
            self.renew("this member's speed is known")
        if round(done / (1 if self._forecast is None else self._forecast.stride)) % 3 == 1:
            self.judge_own_speed(done)
        self._judge_pace(done, time)
        if (forecast := self._active_forecast) is not None and self._follows_links:
            self._judge_links(forecast, waiting_s)
        elif forecast is not None and self.links.measures and forecast.flows > 1:  # nobody waits yet for a late spare
            self._begins_search(forecast)
        self._tests.was_slow = False

    @property
    def _active_forecast(self) -> EpochForecast | None:
        """The forecast, unless the epoch is about to end."""
        return self._forecast if self._is_judging else None

    @property
    def _forecast_if_compared(self) -> EpochForecast | None:
        """The active forecast, if this member's own timings are compared with those of others."""
        forecast = self._active_forecast
        return forecast if forecast is not None and forecast.is_compared else None

    def judge_own_speed(self, done: int) -> None:
        """No probe times an update, so a member that takes none forgets its time in the end, and is tried again."""
        if (forecast := self._forecast_if_compared) is None or not self.speed.samples_per_s:
            return
        is_outdated = self._world.now() > self._updated_at + retry_s(forecast.step_s, self._update_tries)
        if is_outdated and self.speed.updates and self._world.me not in self._workers:
            self.speed.updates.clear()
            self._update_tries += 1
        self.judge_speeds(done, {self._world.me: self.speed.samples_per_s})

    def _judge_pace(self, done: int, time: StepTime) -> None:
        """Two workers judge for all, since each takes its own work for everybody's. A member with much work of its
        own also assumes that nobody else has it: the others may blame the wrong one, or not wait for a spare yet."""
        forecast = self._forecast_if_compared
        if forecast is None or not self._can_measure(forecast):
            return
        window_s = self._speed_backoff * PATIENCE * self._agreement_s
        meter = self.speed.steps
        is_known = meter.record(time, steps=self._speed_backoff * forecast.bundle, seconds=window_s)
        if not is_known or forecast.seconds(self.steps - done) <= window_s:
            return
        pace = meter.pace
        me = self._world.me
        assumed = [pace] if me in self._workers[:2] else []
        if pace.other_s > OTHER_WORK_SHARE * forecast.step_s:
            assumed.append(Pace(pace.step_s))
        if any(forecast.changes_at(dict.fromkeys(self._workers, each) | {me: pace}, done) for each in assumed):
            self.renew(f"steps take {pace.step_s:.3g} s, so other members should train")

    def judge_speeds(self, done: int, speeds: Mapping[Peer, float]) -> None:
        """Ask for an epoch if these `speeds` have already cost as much as moving, and the rest of the run repays it."""
        forecast = self._active_forecast
        elapsed_s = self._world.now() - self._began
        if forecast is None or elapsed_s < self._speed_backoff * PATIENCE * self._agreement_s:
            return
        gain = max(forecast.gain_with_speeds(speeds), forecast.gain_with_update(self._world.me, self.speed.update_s))
        lost_share = 1 - 1 / gain
        step_s = max(forecast.seconds(1), elapsed_s / max(1, done - self._first_step))
        saved_s = lost_share * (self.steps - done) * step_s
        is_repaid = saved_s > SUDDEN * self._agreement_s + PAYBACK * forecast.move_s
        if gain > SPEED_GAIN and is_repaid and lost_share * elapsed_s >= self._speed_backoff * forecast.move_s:
            self._done = done
            self.renew(f"speeds have changed, so that steps could be {gain:.2f} times as fast")

    @contextmanager
    def computing(self, samples: float) -> Generator[None]:
        """Asks for a new epoch if the samples take far too long."""
        forecast = self._forecast_if_compared
        if forecast is None or not samples or not self.speed.samples_per_s:
            yield
            return
        allowed_s = max(SUDDEN * self.speed.seconds(samples), forecast.step_s) + self._alarm_backoff * self._agreement_s
        alarm = self._world.spawn(self._alarm(allowed_s + self._hiccup_s), "pace")
        try:
            yield
        finally:
            alarm.cancel()

    async def _alarm(self, seconds: float) -> None:
        await self._world.sleep(seconds)
        self.speed.is_overdue = True
        self.renew("this member has slowed down suddenly")

    def excused_until(self) -> int:
        """After a sudden slowdown, the first step of the next epoch, if the members have agreed on it; else 0."""
        return (self._world.renew() or 0) if self.speed.has_dropped else 0

    @property
    def wants_probe(self) -> bool:
        """Whether this member, which has no samples, should time a few."""
        return self._forecast_if_compared is not None and self._world.now() >= self._probe_at

    def samples_to_probe(self) -> int:
        """The number of samples that a spare should time before its next step; usually 0."""
        forecast = self._forecast_if_compared
        if forecast is None or not self.wants_probe or not (slack_s := forecast.slack_s()):
            return 0
        if not self.speed.samples_per_s:
            return 1
        if slack_s < self.speed.seconds(1):
            return 0
        return max(1, int(PROBE_STEPS * forecast.step_s * self.speed.samples_per_s))

    def probed(self, seconds: float) -> None:
        self._probe_at = self._world.now() + PROBE_EVERY * max(seconds, self._agreement_s)

    # ---------------------------------------------------------------------------------------------------------- links

    def _judge_links(self, forecast: EpochForecast, waiting_s: float) -> None:
        now = self._world.now()
        links = self.links
        waited_too_long = waiting_s > (1 + OVERDUE_SHARE) * forecast.step_s - forecast.compute_s
        self._delayed.append(self._tests.was_slow and waited_too_long)
        measuring_s = max(SHORTEST_MEASUREMENT_S, links.measuring_s)
        if sum(self._delayed) >= SLOW_STEPS and now - links.measured_at > (self._link_backoff**2 - 1) * measuring_s:
            if forecast.lag and forecast.flows > 1 and waiting_s > forecast.step_s and links.suspects:
                self.stop()
                self._spawn(self._give_up_rounds(min(links.suspects)))
            else:
                self._measure_again("a link is slower than it was")
            return
        may_go_unnoticed = forecast.flows > 1 or len(self._world.peers) > SMALL_GROUP
        if not self._can_measure(forecast) or (may_go_unnoticed and self._begins_search(forecast)):
            return
        patience_s = PATIENCE * (measuring_s if self._link_backoff > 1 else SHORTEST_MEASUREMENT_S)
        interval_s = self._link_backoff * patience_s * max(1.0, len(self._world.peers) / MOST_TESTERS)
        is_due = now - max(links.measured_at, self._tested_at) > interval_s
        is_repaid = forecast.seconds(self.steps - self._done) > patience_s
        if is_due and is_repaid and self._tests.near:
            self._tested_at = now
            if self._could_gain is None:
                self._could_gain = forecast.gain_with_links(FASTER) > LINK_GAIN
            if (self._could_gain or self._behind_slow_paths) and self._is_idle:
                self._spawn(self._look_for_faster_links())

    @property
    def _is_idle(self) -> bool:
        return self._task is None or self._task.done()

    def _can_measure(self, forecast: EpochForecast) -> bool:
        return forecast.can_measure and not self._world.members.bypassed

    def _begins_search(self, forecast: EpochForecast) -> bool:
        """Look for a slow path if the steps are lastingly late. Returns whether it does."""
        now = self._world.now()
        measuring_s = max(SHORTEST_MEASUREMENT_S, self.links.measuring_s)
        can_afford = now - self.links.measured_at > (self._link_backoff - 1) * PATIENCE * measuring_s
        begins = self._can_measure(forecast) and can_afford and self._is_idle and self._lasting_delay.begins_test(now)
        if begins:
            self._spawn(self._look_for_slow_path(forecast))
        return begins

    async def _look_for_slow_path(self, forecast: EpochForecast) -> None:
        """A worker tests the links on which it sends, and a spare those on which it receives."""
        peer = await self._tests.first_slow(
            self._successors, within=LONGEST_STALL_S, flows=forecast.flows, is_inbound=not self._follows_links
        )
        if peer is not None and forecast.lag:
            await self._give_up_rounds(peer)
        elif peer is not None:
            self._measure_again(f"the link to {peer} is slower than the others")

    async def _give_up_rounds(self, slow_peer: Peer) -> None:
        """An orderly change would wait for the rounds that have queued up on the link to `slow_peer`."""
        self._stalls.abort(slow_peer)

    async def _look_for_faster_links(self) -> None:
        peers = sorted(self._tests.near) if self._could_gain else []
        if len(peers) >= SMALL_GROUP:  # one link shows the uplink, and each member takes another
            turn = int(self._tested_at) + sum(peer < self._world.me for peer in peers)
            peers = [peers[turn % len(peers)]]
        for peer in dict.fromkeys([*self._behind_slow_paths, *peers]):
            if await self._tests.is_faster(peer, is_slow_path=peer in self._behind_slow_paths):
                self._measure_again(f"the link to {peer} is faster than it was")
                return

    async def _await_recovery(self, leader: Peer) -> None:
        patience = PATIENCE * AGREEMENT_ECHOES
        await self._tests.await_recovery(leader, within=LONGEST_STALL_S, patience=patience, pause_s=STALL_S)
        self.renew("this member's link answers again")

    def _measure_again(self, reason: str) -> None:
        self.links.is_outdated = True
        self.renew(reason)

    def _limits_in_steps(self, forecast: EpochForecast) -> StallLimits:
        assert self._decision is not None
        me = self._world.me
        active = self._decision.active
        affordable_s = self._affordable_s(forecast)
        stall_s = min(max(STALL_S, forecast.step_s, self._hiccup_s), affordable_s)
        is_over = self._done >= self.steps
        echoes: dict[Peer, float] = {}
        for peer in forecast.dispensable:
            if peer not in active:
                echoes[peer] = self._follower_deadline_s(peer, LONGEST_STALL_S if is_over else stall_s)
            elif peer != me and not is_over:
                echoes[peer] = self._tests.echo_s(peer) + self._link_backoff * affordable_s
        usual_s = max(forecast.step_s, min(self._durations, default=0.0))
        successors = self._successors
        return StallLimits(
            overdue_s=(1 + OVERDUE_SHARE) * forecast.bundle * usual_s + OVERDUE_S,
            workers=self._workers,
            bursts=self._tests.next_peers(successors, MOST_BURSTS) if forecast.flows > 1 else tuple(successors),
            burst_s=self._link_backoff * stall_s if forecast.can_abort else LONGEST_STALL_S * self._link_backoff,
            queued_bytes=forecast.queued_bytes,
            flows=forecast.flows,
            echoes=echoes,
            bypass_s=STALL_S + 2 * forecast.step_s,
            reserves=tuple(peer for peer in echoes if peer not in active),
            settling_s=self._agreement_s,
        )

    def _limits_between_epochs(self) -> StallLimits:
        """The limits during a meeting. Only members without steps are bypassed: others may be waiting for their state,
        or have the only copy."""
        members = self._world.members
        if self._decision is None or not self._follows_links or self._done >= self.steps:
            return StallLimits(overdue_s=STALL_S, workers=())
        followers = self._decision.followers
        others = [peer for peer in members.peers if peer not in (*self._decision.active, *members.bypassed)]
        stall_s = max(STALL_S, self._hiccup_s)
        echoes = {
            peer: self._follower_deadline_s(peer, stall_s if peer in followers else LONGEST_STALL_S) for peer in others
        }
        return StallLimits(overdue_s=STALL_S, workers=self._workers, echoes=echoes)

    def _follower_deadline_s(self, peer: Peer, stall_s: float) -> float:
        """The deadline for a follower's echo, which may be queued behind a piece of a transfer."""
        return self._tests.seconds(peer, MAX_PING_BYTES) + self._link_backoff * stall_s

    def _affordable_s(self, forecast: EpochForecast) -> float:
        """The time that the run can afford to wait for a stalled link."""
        if not forecast.lag:
            return LONGEST_STALL_S
        delivered = max(0, self._done - forecast.lag)
        seconds = forecast.seconds(RUN_SHARE * self.steps + DONE_SHARE * delivered)
        return min(max(SHORTEST_STALL_S, seconds), LONGEST_STALL_S)
