"""Draws what clubs add to a schedule: strides, shards, faulty members, expulsions, exiles and `shoal end`."""

from __future__ import annotations

import math
from dataclasses import replace
from random import Random

from elastic.schedules import ADAPTIVE, AWAY, FOR_GOOD, GONE, Defect, Event, Schedule, earliest_end, fallible

STRIDE_BATCH = 2
DEFECTS = (("rate", 1000, False), ("deltas", 1000, True), ("deltas", math.nan, False), ("updates", 1000, True))


def with_job(random: Random, schedule: Schedule) -> Schedule:
    """Before any event is drawn. A group that streams deltas has neither a weak host nor slow links."""
    if schedule.layout == "replicas" and not schedule.has_weak_host and random.random() < 0.45:
        schedule = replace(schedule, method=ADAPTIVE, slow_bits=0, period=2, steps=48)
        if len(schedule.speeds) > 3 and random.random() < 0.55:
            schedule = replace(schedule, batch=STRIDE_BATCH, steps=64)
    return replace(schedule, has_shards=random.random() < 0.15)


def with_events(random: Random, schedule: Schedule) -> Schedule:
    """After all other events are drawn."""
    if schedule.period and schedule.batch != STRIDE_BATCH:
        schedule = _with_faulty_minority(random, schedule)
    schedule = with_one_direction(random, schedule)
    schedule = _with_lasting_absence(random, schedule)
    return _with_ending(random, schedule) if random.random() < 0.15 else schedule


def _with_faulty_minority(random: Random, schedule: Schedule) -> Schedule:
    """A sound majority trains from the start, so it needs no shards, and stays."""
    others = [member for member in schedule.speeds if member != schedule.anchor]
    random.shuffle(others)
    others.sort(key=lambda member: member != schedule.latecomer)
    count = random.randint(1, (len(schedule.speeds) - 1) // 2)
    majority = {schedule.anchor, *others[-count:]}
    defects = tuple(Defect(member, *random.choice(DEFECTS)) for member in sorted(others[:count]))
    events = tuple(event for event in schedule.events if majority.isdisjoint(event.members))
    return replace(schedule, defects=defects, events=events, has_shards=False)


def with_one_direction(random: Random, schedule: Schedule) -> Schedule:
    """One slow path in three is slow in only one direction."""
    paths = schedule.of_kind("slow path")
    if not paths or random.random() >= 1 / 3:
        return schedule
    (path,) = paths
    direction = replace(path, kind="slow direction", members=tuple(random.sample(path.members, 2)))
    return replace(schedule, events=tuple(event for event in schedule.events if event != path)).with_events(direction)


def _with_lasting_absence(random: Random, schedule: Schedule) -> Schedule:
    """A friend is expelled, or is cut off for good once it has joined."""
    at = random.uniform(0.2, 0.9) * earliest_end(schedule)
    candidates = schedule.faulty or schedule.speeds
    friends = [member for member in fallible(schedule) if member != schedule.host and member in candidates]
    present = [member for member in friends if schedule.ready_at(member) < at]
    if not present or random.random() >= 0.45:
        return schedule
    return schedule.with_events(Event(at, random.choice(FOR_GOOD), (random.choice(present),)))


def _with_ending(random: Random, schedule: Schedule) -> Schedule:
    """A host that has left is started for it. Nobody is started after it."""
    at = random.uniform(0.2, 1.0) * earliest_end(schedule)
    host = schedule.host
    for event in schedule.of(host, *AWAY, *GONE):
        if event.at < at:
            at = max(at, event.until + schedule.host_step_s)
    if schedule.latecomer is not None or any(event.at > at for event in schedule.of_kind("join")):
        return schedule
    earlier = tuple(event for event in schedule.events if event.at < at)
    return replace(schedule, events=earlier).with_events(Event(at, "shoal end", (host,)))
