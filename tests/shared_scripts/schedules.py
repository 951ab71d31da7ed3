"""Fault schedules for shared scripts: those of `elastic` with replicas, plus what only a script can do.

A script takes `STEPS_PER_STEP` steps in one of the schedule's, and its weights count them. It may compile in its first
step, pause, hang for good, evaluate and copy slowly. In half of the schedules the host trains alone at first.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial
from itertools import count
from pathlib import Path
from random import Random

import torch

from elastic.drawing import draw
from elastic.playing import faults_of
from elastic.schedules import ADAPTIVE, AWAY, GONE, Event, Schedule
from shared_scripts.groups import FAST_BYTES_PER_S, Group, Launch, Setting, simulate
from shared_scripts.stand_in import Counter, Pace
from shoal.errors import ShoalError
from shoal.shared_scripts.script import OVERDUE_SHARE
from shoal.shared_scripts.script_trainer import PATIENCE_S, PATIENCE_STEPS
from shoal.utils import toml

SIZE = 128 * 512
BATCH = 12
STEPS_PER_STEP = 2
BASE_SEEDS = (10_000, 60_000)
"""The range of the seeds of `draw` whose kinds of faults a script can meet."""
EXACT = {"codec": "none", "late": False}
SLOWDOWN = 1.25
"""The most by which friends may lengthen the run of the anchor, apart from the waits for their scripts."""


@dataclass(frozen=True, kw_only=True)
class ScriptSchedule:
    """Args:
    is_adaptive: the weights grow by the group rule's factor, and groups use outer momentum.
    mixing: the options that the job fixes.
    """

    seed: int
    base: Schedule
    paces: dict[str, Pace]
    is_adaptive: bool
    mixing: dict[str, object]

    @property
    def steps(self) -> int:
        return STEPS_PER_STEP * self.base.steps

    @property
    def alone_s(self) -> float:
        """The time in which the anchor would take all steps by itself."""
        pace = self.paces[self.base.anchor]
        evaluations = pace.evaluates_every and self.steps // pace.evaluates_every
        return self.steps * BATCH * pace.row_s + evaluations * max(each.evaluation_s for each in self.paces.values())

    def __str__(self) -> str:
        optimizer = "an adaptive optimizer" if self.is_adaptive else "SGD"
        paces = [f"{member}: {pace}" for member, pace in self.paces.items()]
        title = f"scripts {self.seed}: {self.steps} steps with {optimizer}, options {self.mixing}, from"
        return "\n".join([f"{title} {self.base}", *paces])


def draw_scripts(seed: int) -> ScriptSchedule:
    random = Random(f"scripts {seed}")
    base = next(filter(_suits_scripts, (draw(random.randrange(*BASE_SEEDS)) for _ in count())))
    if random.random() < 0.5:
        base = _with_lone_host(random, base)
    common = Pace(row_s=0.0, copy_s=random.choice((0.0, 0.02, 0.3)))
    if random.random() < 0.4:
        common = replace(common, evaluates_every=random.choice((7, 16)), evaluation_s=random.choice((1.0, 25.0)))
    paces = {member: _pace(random, base, member, common) for member in base.speeds}
    mixing = random.choice(({}, {"period": 4}) if base.slow_bits else ({}, {"period": 4}, EXACT, EXACT))
    return ScriptSchedule(seed=seed, base=base, paces=paces, is_adaptive=random.random() < 0.3, mixing=mixing)


def _suits_scripts(base: Schedule) -> bool:
    """A script cannot serve a latecomer."""
    has_lapses = any(event.kind == "lapses" for event in base.events)
    return base.layout == "replicas" and base.method == ADAPTIVE and base.latecomer is None and not has_lapses


def _with_lone_host(random: Random, base: Schedule) -> Schedule:
    """The anchor hosts, and each of the other founders joins before its first fault."""
    base = replace(base, host=base.anchor, redial_s=0.0)
    for member in base.founders:
        if member != base.host:
            first_fault = min((event.at for event in base.events if member in event.members), default=math.inf)
            at = random.uniform(0.1, 1.0) * min(max(0.1, first_fault), 0.3 * base.steps * base.step_s)
            base = base.with_events(Event(at, "join", (member,)))
    return base


def _pace(random: Random, base: Schedule, member: str, common: Pace) -> Pace:
    step_s = base.step_s / STEPS_PER_STEP
    pace = replace(
        common,
        row_s=step_s / BATCH / base.speeds[member],
        evaluation_s=common.evaluation_s * random.uniform(1.0, 1.3),
        first_step_s=random.choice((0.0, 0.0, 5.0, 40.0)),
    )
    at = base.arrival(member) + random.uniform(0, 0.5) * base.steps * base.step_s
    chance = random.random()
    if chance < 0.1 and member not in (base.anchor, base.host):
        return replace(pace, delays=((at, math.inf),))
    return replace(pace, delays=((at, random.uniform(1, 12) * step_s),)) if chance < 0.35 else pace


def play(schedule: ScriptSchedule, root: Path) -> Group:
    base = schedule.base
    keep_s = (base.returns_at(base.host) or 0.0) + 10 * base.step_s
    last_event = max((event.until for event in base.events), default=0.0)
    setting = Setting(
        learner=partial(Counter, SIZE, is_adaptive=schedule.is_adaptive),
        steps=schedule.steps,
        batch=BATCH,
        paces={member: _with_sleep(pace, base.of(member, "sleep")) for member, pace in schedule.paces.items()},
        host=base.host,
        founders=base.founders,
        uplink_bytes_per_s=base.slow_bits * SIZE / 8 / base.step_s or FAST_BYTES_PER_S,
        faults=faults_of(base),
        stops={member: [event.at for event in base.of(member, "ctrl-c")] for member in base.speeds},
        overrides=[f"mixing={toml.inline({'name': ADAPTIVE, **schedule.mixing})}"],
        keep_s=keep_s,
        limit_s=last_event + keep_s + 4 * schedule.alone_s + base.steps * base.host_step_s,
        seed=schedule.seed,
    )
    return simulate(setting, root)


def _with_sleep(pace: Pace, sleeps: list[Event]) -> Pace:
    """The simulator suspends only the worker."""
    return replace(pace, delays=(*pace.delays, *((sleep.at, sleep.seconds) for sleep in sleeps)))


# ----------------------------------------------------------------------------------------------------------- the checks


def problems(schedule: ScriptSchedule, group: Group) -> list[str]:
    if found := [*_ending(schedule, group)]:
        return found
    return [problem for check in (_same_model, _counted_steps, _order, _time) for problem in check(schedule, group)]


def _last_step_at(schedule: ScriptSchedule, group: Group) -> float:
    steps = [event for event in group.events if event.kind in ("step", "broken-off")]
    return min((event.at for event in steps if event.fields["step"] >= schedule.steps - 1), default=math.inf)


def _is_in_time(schedule: ScriptSchedule, group: Group, member: str) -> bool:
    """Whether it is there for good a few steps before the last."""
    returns_at = schedule.base.returns_at(member)
    return returns_at is not None and returns_at < _last_step_at(schedule, group) - 2 * schedule.base.step_s


def _is_owed_the_model(schedule: ScriptSchedule, group: Group, member: str) -> bool:
    """A slow link may be a reason to leave a friend without it, but never the host."""
    base = schedule.base
    if member == base.host:
        return base.returns_at(member) is not None
    has_slow_link = base.slow_bits or any(event.kind == "slow path" for event in base.events)
    was_cut_off = any(launch.member == member and _gave_up_joining(base, launch) for launch in group.launches)
    return _is_in_time(schedule, group, member) and not (has_slow_link or was_cut_off)


def _gave_up_joining(base: Schedule, launch: Launch) -> bool:
    is_cut_off = any(cut.at <= launch.ended <= cut.until + 1 for cut in base.of(launch.member, "partition"))
    return isinstance(launch.error, ShoalError) and is_cut_off and not launch.reports


def _ending(schedule: ScriptSchedule, group: Group) -> Iterator[str]:
    """A friend that has missed the end may fail, or wait for its own script."""
    for launch in group.launches:
        member = launch.member
        is_excused = not (_is_in_time(schedule, group, member) or _is_owed_the_model(schedule, group, member))
        if launch.ended >= group.setting.limit_s:
            if not (is_excused and launch.script.is_computing):
                yield f"hang: {member} still runs at {launch.ended:.0f} s, with its script at step {launch.script.step}"
        elif launch.error is not None:
            has_missed_end = is_excused and isinstance(launch.error, ShoalError)
            if not (has_missed_end or _gave_up_joining(schedule.base, launch)):
                yield f"error: {member} at {launch.ended:.1f} s: {launch.error!r}"
    if not group.finishers:
        yield "ending: nobody has finished"
    for member in schedule.paces:
        if _is_owed_the_model(schedule, group, member) and member not in group.finishers:
            yield f"ending: {member} lacks the final model"


def _together(schedule: ScriptSchedule, group: Group) -> list[str]:
    """The finishers, except friends that have missed the end and taken the remaining steps once more."""
    return [m for m in group.finishers if m == schedule.base.host or _is_in_time(schedule, group, m)]


def _same_model(schedule: ScriptSchedule, group: Group) -> Iterator[str]:
    first, *others = _together(schedule, group)
    for member in others:
        if not torch.equal(group.results[first], group.results[member]):
            yield f"model: {first} and {member} have different results"


def _periods(group: Group) -> list[int]:
    return [choice["mixing"].get("period", 0) for choice in group.choices]


def is_exact(schedule: ScriptSchedule, group: Group) -> bool:
    """Whether only exact gradients were summed, by members that were never apart."""
    methods = [choice["mixing"] for choice in group.choices]
    is_summed = all(method.get("codec") == "none" and not method.get("late") for method in methods)
    were_apart = any(event.kind in AWAY for event in schedule.base.events)
    return is_summed and not (were_apart or schedule.is_adaptive)


def _counted_steps(schedule: ScriptSchedule, group: Group) -> Iterator[str]:
    """Streamed deltas end without their last period, and each fault may cost or repeat about another. The group rule
    lengthens the steps of members whose gradients have no noise, by up to the root of their number."""
    result = group.results[_together(schedule, group)[0]]
    least = float(result.min())
    most = float(result.max())
    base = schedule.base
    faults = sum(event.kind in (*AWAY, *GONE) for event in base.events)
    faults += sum(bool(pace.delays) + bool(pace.first_step_s) for pace in schedule.paces.values())
    period = max(_periods(group))
    margin = 1e-3 if is_exact(schedule, group) else 2 * period + faults * max(1, period / 2) + 2 * bool(period) + 0.5
    longest = math.sqrt(len(schedule.paces)) if schedule.is_adaptive else 1.0
    if not (schedule.steps - margin <= least and most <= longest * (schedule.steps + margin)):
        yield f"steps: the weights count {least:.1f} to {most:.1f} of {schedule.steps}, with a margin of {margin:g}"


def _order(schedule: ScriptSchedule, group: Group) -> Iterator[str]:
    """A script's steps ascend, so its scheduler is never set back, and none is beyond the run."""
    for launch in group.launches:
        steps = [each.step for each in launch.script.taken]
        if steps != sorted({*steps}) or any(step >= schedule.steps for step in steps):
            yield f"order: {launch.member} has taken the steps {steps}"


def _hangs_as_only_worker(group: Group, member: str) -> bool:
    """No other script can then overtake it, so only a deadline tells the hang from a long evaluation."""
    hung_at = next((at for at, seconds in group.setting.paces[member].delays if seconds == math.inf), math.inf)
    choices = [event for event in group.events if event.kind == "synchronisation" and event.peer == member]
    earlier = [event.fields["shares"] for event in choices if event.at <= hung_at < math.inf]
    return bool(earlier) and [peer for peer, share in earlier[-1].items() if share] == [member]


def _time(schedule: ScriptSchedule, group: Group) -> Iterator[str]:
    base = schedule.base
    patience_s = 2 * max(PATIENCE_S, PATIENCE_STEPS * base.step_s / STEPS_PER_STEP)
    waits_s = 0.0
    for member, pace in schedule.paces.items():
        waits_s += pace.first_step_s + sum(seconds if seconds < math.inf else patience_s for _, seconds in pace.delays)
        if _hangs_as_only_worker(group, member):
            waits_s += (1 + OVERDUE_SHARE) * group.job.run.wait_deadline
    weights_s = 4 * SIZE / group.setting.uplink_bytes_per_s if base.arrival(base.anchor) else 0.0
    weak_s = 2 * base.host_step_s / STEPS_PER_STEP  # a script's speed is known after two steps
    bound_s = base.ready_at(base.anchor) + weights_s + weak_s + SLOWDOWN * schedule.alone_s + waits_s
    if (at := _last_step_at(schedule, group)) > bound_s:
        yield f"time: the last step is done at {at:.0f} s instead of {bound_s:.0f} s"


def ingredients(schedule: ScriptSchedule, group: Group) -> set[str]:
    """What the run has met with before its last step."""
    end = _last_step_at(schedule, group)
    orders = [each.order for launch in group.launches for each in launch.script.taken if each.order is not None]
    delays = [seconds for pace in schedule.paces.values() for at, seconds in pace.delays if at < end]
    found = {
        "first friend": len(schedule.base.founders) == 1 and any(order.workers > 1 for order in orders),
        "streamed deltas": any(_periods(group)),
        "outer momentum": any(choice["mixing"].get("momentum") for choice in group.choices),
        "exact count": is_exact(schedule, group),
        "trial": any(order.is_trial for order in orders),
        "pause": any(seconds < math.inf for seconds in delays),
        "hang": math.inf in delays,
        "evaluation": any(launch.script.evaluated for launch in group.launches),
    }
    kinds = {event.kind for event in schedule.base.events if event.at < end}
    return kinds | {name for name, has_occurred in found.items() if has_occurred}
