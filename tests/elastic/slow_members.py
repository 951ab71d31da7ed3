"""Draws a member whose update, or other work, becomes slow, and checks that the run does not stay slow with it."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import pairwise
from random import Random
from statistics import median

from elastic import materials
from elastic.schedules import ADAPTIVE, SLOW, Schedule, SlowMember, earliest_end
from shoal.core.state.block import UPDATE_BYTES_PER_ELEMENT
from shoal.simulation.virtual.faults import Slowdown
from shoal.utils.trace import Event

FROM_SEED = 130_000
NOTICING_STEPS = {"update": 9, "norm": 14}
"""The steps in which the members notice it and agree. No report shows the time of the gradient's norm."""
JUDGED_STEPS = 3
MARGIN = 1.3
"""For shares of whole samples, and gains that do not justify a change."""


def with_slow_member(schedule: Schedule) -> Schedule:
    """Only `ADAPTIVE` may leave a member out. A faulty minority needs all sound members to outvote it."""
    random = Random(f"slow member {schedule.seed}")
    is_possible = schedule.layout == "replicas" and schedule.method == ADAPTIVE and not schedule.defects
    if schedule.seed < FROM_SEED or not is_possible or random.random() >= 0.4:
        return schedule
    slow = SlowMember(
        member=random.choice([member for member in schedule.speeds if member != schedule.anchor]),
        at=random.choice((0.0, random.uniform(0, 0.4 * earliest_end(schedule)))),
        step_s=random.choice((0.2, 0.6, 1.5)) * schedule.step_s,
        label=random.choice(("update", "update", "norm")),
    )
    return replace(schedule, slow=slow)


def faults_of(schedule: Schedule) -> list[Slowdown]:
    if (slow := schedule.slow) is None:
        return []
    gradient_bytes = 4 if schedule.slow_bits else 8
    nbytes = materials.alone(schedule).parameters * (
        UPDATE_BYTES_PER_ELEMENT if slow.label == "update" else gradient_bytes
    )
    return [Slowdown(slow.member, slow.step_s / nbytes, at=slow.at, label=slow.label)]


def allowance_s(schedule: Schedule) -> float:
    """The time that a run may lose until it has noticed. Any event may make it begin again."""
    slow = schedule.slow
    return 0.0 if slow is None else (1 + len(schedule.events)) * NOTICING_STEPS[slow.label] * slow.step_s


def problems(schedule: Schedule, events: Sequence[Event]) -> Iterator[str]:
    """No epoch keeps the slow member for long while its steps take longer than those of the others would."""
    if (slow := schedule.slow) is None:
        return
    own = [event for event in events if event.peer == slow.member]
    epochs = [event for event in own if event.kind == "synchronisation"]
    for epoch, until in zip(epochs, [*(each.at for each in epochs[1:]), float("inf")], strict=False):
        shares = epoch.fields["shares"]
        speeds = [schedule.speeds[member] for member, share in shares.items() if share and member != slow.member]
        steps = [event for event in own if event.kind == "step" and max(epoch.at, slow.at) < event.at < until]
        lead = 1 if shares.get(slow.member) else 1 + slow.step_s / epoch.fields["step_s"]  # of the others over a spare
        steps = steps[round(lead * NOTICING_STEPS[slow.label]) :]
        if not speeds or len(steps) <= JUDGED_STEPS:
            continue
        step_s = median((b.at - a.at) / (b.fields["step"] - a.fields["step"]) for a, b in pairwise(steps))
        without_s = schedule.step_s / (max(speeds) if schedule.slow_bits or schedule.of_kind(*SLOW) else sum(speeds))
        if step_s > MARGIN * without_s:
            yield f"pace: steps keep taking {step_s:.1f} s, and would take {without_s:.1f} s without {slow.member}"
