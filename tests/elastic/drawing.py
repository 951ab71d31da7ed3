"""Draws a schedule from a seed.

**What is never drawn.** One strong member, the *anchor*, has no fault, so that the run can end. Replicas that are apart
until the end finish with two models, so a partition heals before it, unless it is an exile. A job that names its
algorithm gives samples to every member whatever that costs, so it gets neither a weak host nor slow links. A pool
without an adapter keeps one copy of each shard, so only one of its members fails.

**Later seeds.** From `WIDER_FROM` on, a schedule may also have routers, and one path that is cut or slow. From
`CLUBS_FROM` on, it may have the kinds of `wider`, or be one of `large_groups`, and still later ones have finite
`disks`, `revisions` and `slow_members`. Each of these has its own random numbers, so that a new kind leaves earlier
seeds as they are.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from random import Random

from elastic import disks, large_groups, revisions, slow_members, spikes, wider
from elastic.schedules import ADAPTIVE, AWAY, DETECTION_S, GONE, MIXINGS, WEAK, Event, Schedule, earliest_end, fallible

STOPPING_STEPS = 0.1
"""After Ctrl-C a member finishes its pass of one sample, and only then can its user start it again."""
NAMES = ("a", "b", "c", "d", "e", "f")
WIDER_FROM = 10_000
PINNED = (51009,)
"""Later seeds that tests play as they were drawn before that."""
CLUBS_FROM = 60_000
TIMING_SHARE = 0.1


def draw(seed: int) -> Schedule:
    schedule = revisions.with_revision(disks.with_disks(_draw(seed)))
    return spikes.with_spike(slow_members.with_slow_member(schedule))


def _draw(seed: int) -> Schedule:
    random = Random(seed)
    if seed >= CLUBS_FROM and Random(f"size {seed}").random() < TIMING_SHARE:
        return large_groups.draw(seed)
    if random.random() < 0.02:
        return _with_churn(random, _setting(random, seed, NAMES[:3]))
    schedule = _setting(random, seed, NAMES[: random.choice((3, 3, 3, 4, 4, 5, 6))])
    if seed >= CLUBS_FROM:
        schedule = wider.with_job(Random(f"job {seed}"), schedule)
    schedule = _with_arrivals(random, schedule)
    schedule = _with_late_member(random, schedule)
    schedule = _with_faults(random, schedule)
    if seed < WIDER_FROM or seed in PINNED:
        return schedule
    schedule = _with_routers(Random(f"routers {seed}"), schedule)
    schedule = _with_path(Random(f"path {seed}"), schedule)
    return wider.with_events(Random(f"club {seed}"), schedule) if seed >= CLUBS_FROM else schedule


def _setting(random: Random, seed: int, members: Sequence[str]) -> Schedule:
    host = random.choice(members)
    is_pool = random.random() < 0.35
    method = random.choice(("op-fence", "even")) if is_pool else ADAPTIVE
    if not is_pool and random.random() < 0.4:
        method = random.choice([*MIXINGS])
    speeds = {member: random.choice((1.0, 1.0, 0.5)) for member in members}
    anchors = members
    if method not in MIXINGS and random.random() < 0.35:
        speeds[host] = random.choice((0.06, 0.1) if is_pool else (0.02, 0.05, 0.1))
        anchors = [member for member in members if member != host]
    slow_bits = random.choice((4, 8, 16)) if method == ADAPTIVE and random.random() < 0.6 else 0
    steps = 32 if slow_bits else 24 if method == ADAPTIVE else 16
    if speeds[host] < WEAK:
        steps += 8  # so that the run is long beside the host's first samples
    return Schedule(
        seed=seed,
        layout="pool" if is_pool else "replicas",
        method=method,
        steps=steps,
        adapter=is_pool and random.random() < 0.7,
        slow_bits=slow_bits,
        speeds=speeds,
        host=host,
        anchor=random.choice(anchors),
        jitter_s=0.03 if random.random() < 0.3 else 0.0,
    )


def _with_arrivals(random: Random, schedule: Schedule) -> Schedule:
    """Either friends come one after another, a step or three apart, or some of them join at any time."""
    may_be_late = {schedule.anchor} if schedule.has_weak_host else set()
    friends = [member for member in schedule.speeds if member not in {schedule.host, schedule.anchor} - may_be_late]
    random.shuffle(friends)
    if random.random() < 0.3:
        gap_s = random.uniform(1, 3) * schedule.step_s
        return schedule.with_events(*(Event((k + 1) * gap_s, "join", (friend,)) for k, friend in enumerate(friends)))
    latest = 0.8 * earliest_end(schedule)
    joiners = [friend for friend in friends if random.random() < 0.3]
    return schedule.with_events(*(Event(random.uniform(0.1, latest), "join", (friend,)) for friend in joiners))


def _with_late_member(random: Random, schedule: Schedule) -> Schedule:
    """A friend comes after the end, or the host is away until then."""
    alone_s = schedule.steps * schedule.step_s / schedule.speeds[schedule.anchor]
    after_end = schedule.ready_at(schedule.anchor) + 1.5 * alone_s
    friends = [member for member in schedule.speeds if member not in (schedule.host, schedule.anchor)]
    chance = random.random()
    if chance < 0.12:
        latecomer = random.choice(friends)
        events = tuple(event for event in schedule.events if latecomer not in event.members)
        return replace(schedule, latecomer=latecomer, events=events).with_events(Event(after_end, "join", (latecomer,)))
    if chance < 0.3 and schedule.host in fallible(schedule):
        at = random.uniform(0.2, 0.9) * earliest_end(schedule)
        host = (schedule.host,)
        if chance < 0.26:
            return schedule.with_events(Event(at, "sleep", host, after_end - at))
        return schedule.with_events(Event(at, random.choice(GONE), host), Event(after_end, "relaunch", host))
    return schedule


def _with_faults(random: Random, schedule: Schedule) -> Schedule:
    """Up to three. One often falls into the recovery from the one before."""
    at = None
    for _ in range(random.choice((0, 1, 1, 2, 2, 3))):
        end = earliest_end(schedule)
        if at is None or random.random() < 0.5:
            at = random.uniform(0, 1.2 * end)
        else:
            at += random.choice((0.0, DETECTION_S)) + random.expovariate(1 / 0.5)
        if present := [member for member in fallible(schedule) if schedule.arrival(member) < at]:
            schedule = schedule.with_events(*_fault(random, schedule, present, at))
    return schedule


def _fault(random: Random, schedule: Schedule, present: Sequence[str], at: float) -> list[Event]:
    member = random.choice(present)
    kind = random.choice((*GONE, "ctrl-c", "sleep", "sleep", "partition", "partition"))
    seconds = random.choice((random.uniform(0.5, 1.5) * DETECTION_S, random.uniform(1, 6) * schedule.step_s))
    if kind in AWAY and schedule.layout == "replicas":
        seconds = min(seconds, 0.7 * (earliest_end(schedule) - schedule.step_s - at))
    if kind == "sleep" and seconds > 0:
        return [Event(at, kind, (member,), seconds, redial_s=random.choice((0.0, 0.25 * seconds)))]
    if kind == "partition" and seconds > 0:
        is_single = schedule.layout == "pool" and not schedule.adapter
        side = random.sample(present, 1 if is_single else random.randint(1, min(2, len(present))))
        return [Event(at, kind, tuple(sorted(side)), seconds)]
    events = [Event(at, kind if kind in GONE else "crash", (member,))]
    if random.random() < 0.5:
        stopping_s = STOPPING_STEPS * schedule.step_s / schedule.speeds[member] if kind == "ctrl-c" else 0.0
        events.append(Event(at + max(stopping_s, random.uniform(2, 6) * schedule.step_s), "relaunch", (member,)))
    return events


def _with_routers(random: Random, schedule: Schedule) -> Schedule:
    """They matter when the host returns, so it goes if it can, and comes back during the run or after its end."""
    if random.random() >= 0.3:
        return schedule
    schedule = replace(schedule, redial_s=random.uniform(0.5, 13.0))
    if schedule.host not in fallible(schedule):
        return schedule
    host = (schedule.host,)
    at = random.uniform(0.1, 0.9) * earliest_end(schedule)
    away_s = schedule.host_step_s + random.uniform(2, 1.5 * schedule.steps) * schedule.step_s
    return schedule.with_events(Event(at, random.choice(GONE), host), Event(at + away_s, "relaunch", host))


def _with_path(random: Random, schedule: Schedule) -> Schedule:
    """Either end of a cut may have to wait, so neither is the anchor. A slow path stays slow."""
    chance = random.random()
    end = earliest_end(schedule)
    at = random.uniform(0, 0.6 * end)
    if chance < 0.4:
        present = [member for member in fallible(schedule) if schedule.arrival(member) < at]
        seconds = random.uniform(0.2, 0.7) * (end - schedule.step_s - at)
        if len(present) > 1 and schedule.ready_at(schedule.anchor) < at:
            return schedule.with_events(Event(at, "cut", tuple(sorted(random.sample(present, 2))), seconds))
    elif chance < 0.8 and schedule.method == ADAPTIVE:
        ends = tuple(sorted(random.sample([*schedule.speeds], 2)))
        return schedule.with_events(Event(random.choice((0.0, at)), "slow path", ends))
    return schedule


def _with_churn(random: Random, schedule: Schedule) -> Schedule:
    """One member drops out and returns again and again, and another sleeps through nearly all of that."""
    flapper, sleeper = random.sample(fallible(schedule), 2)
    speeds = {**schedule.speeds, schedule.anchor: 1.0, flapper: min(0.5, schedule.speeds[flapper])}
    is_pool = schedule.layout == "pool"
    count = 70 if is_pool else 125  # a pool needs three epochs for each lapse, and replicas nearly two
    schedule = replace(schedule, steps=3 * count, adapter=is_pool, speeds=speeds)
    step_s = schedule.step_s
    period_s = random.uniform(1.7, 1.9) * step_s
    lapses = Event(2 * step_s, "lapses", (flapper,), 2 * DETECTION_S, count=count, period_s=period_s)
    sleep = Event(3.5 * step_s, "sleep", (sleeper,), (count - 3) * period_s, redial_s=step_s)
    return schedule.with_events(lapses, sleep)
