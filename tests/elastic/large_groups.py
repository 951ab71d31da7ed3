"""Draws schedules of 7 to 32 members, for timing mode.

The run would take days. Its events fall into the first minutes, the links are then steady, and the host ends it.
"""

from __future__ import annotations

import math
from dataclasses import replace
from random import Random

from elastic import crowds, wider
from elastic.schedules import ADAPTIVE, GONE, SLOW, TIMING, Event, Schedule, fallible

SIZES = (7, 7, 7, 7, 7, 8, 8, 8, 8, 8, 9, 9, 9, 10, 10, 10, 12, 12, 14, 16, 20, 24, 32)
LARGE = 16
"""A larger group has fewer events, since an epoch takes the square of its size in messages."""
STEPS = 20_000
FIRST_EVENT_S = 25.0
LAST_EVENT_S = 70.0
SETTLING_S = 150.0
NOTICING_S = 60.0
QUIET_S = 45.0
"""After the last event, roles have `SETTLING_S` to settle, and `NOTICING_S` more beside a slow path. The group's pace
is then measured for `QUIET_S`."""
DOUBLING_S = 50.0
"""With shards, the origins begin alone. The others get snapshots in rounds of this length, each of which doubles the
members that have the model. The rounds begin anew when the sides of a partition are merged, and when the host, which
has the corpus, is back."""


def draw(seed: int) -> Schedule:
    random = Random(seed)
    members = crowds.Crowd(members=random.choice(SIZES)).peers
    most_events = 1 if len(members) > LARGE else 2
    anchor = random.choice(members)
    schedule = Schedule(
        seed=seed,
        layout=TIMING,
        method=ADAPTIVE,
        steps=STEPS,
        speeds={member: 1.0 if member == anchor else random.choice((1.0, 1.0, 1.0, 0.5)) for member in members},
        host=crowds.HOST,
        anchor=anchor,
        redial_s=random.uniform(0.5, 13.0) if random.random() < 0.3 else 0.0,
        batch=crowds.BATCH,
        has_shards=random.random() < 0.3,
    )
    friends = [member for member in members if member not in (schedule.host, anchor)]
    joiners = random.sample(friends, random.randint(0, 2 * most_events))
    schedule = schedule.with_events(*(Event(random.uniform(1, LAST_EVENT_S), "join", (each,)) for each in joiners))
    for _ in range(random.randint(0, most_events)):
        schedule = schedule.with_events(*_fault(random, schedule))
    schedule = wider.with_one_direction(random, _with_path(random, schedule))
    steady_at = max((event.until for event in schedule.events), default=0.0)
    settling_s = SETTLING_S if schedule.events or schedule.has_shards else FIRST_EVENT_S
    if schedule.has_shards:
        setbacks = *schedule.of_kind("partition"), *schedule.of(schedule.host, "relaunch", "sleep")
        doubling_since = max((event.until for event in setbacks), default=0.0)
        settling_s = max(settling_s, doubling_since + DOUBLING_S * math.ceil(math.log2(len(members))) - steady_at)
    if schedule.of_kind(*SLOW):
        settling_s += NOTICING_S
    return schedule.with_events(Event(steady_at + settling_s + QUIET_S, "shoal end", (schedule.host,)))


def _fault(random: Random, schedule: Schedule) -> list[Event]:
    at = random.uniform(FIRST_EVENT_S, LAST_EVENT_S)
    present = [member for member in fallible(schedule) if schedule.ready_at(member) < at]
    member = random.choice(present)
    kind = random.choice((*GONE, "sleep", "partition", "expulsion"))
    seconds = random.uniform(2, 40)
    if kind == "sleep":
        return [Event(at, kind, (member,), seconds)]
    if kind == "partition":
        return [Event(at, kind, tuple(sorted(random.sample(present, random.randint(1, 2)))), seconds)]
    if kind == "expulsion":
        return [Event(at, kind, (random.choice([each for each in present if each != schedule.host]),))]
    events = [Event(at, kind, (member,))]
    if random.random() < 0.5:
        events.append(Event(at + 2 * schedule.step_s + seconds, "relaunch", (member,)))
    return events


def _with_path(random: Random, schedule: Schedule) -> Schedule:
    at = random.uniform(FIRST_EVENT_S, LAST_EVENT_S)
    founders = [member for member in fallible(schedule) if member in schedule.founders]
    if len(founders) < 2:
        return schedule
    path = Event(at, "slow path", tuple(sorted(random.sample(founders, 2))))
    chance = random.random()
    if chance < 0.25:
        return schedule.with_events(replace(path, kind="cut", seconds=random.uniform(20, 60)))
    return schedule.with_events(replace(path, at=random.choice((0.0, at)))) if chance < 0.65 else schedule
