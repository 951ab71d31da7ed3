"""Draws from a seed what happens to an elastic run: its job, its members, their links and their faults.

**Proportions.** The fastest device alone takes 10 s for a step, or 30 s with a pool's model, and a run has at least 16
steps. A failure is detected after 4 s, as under `shoal host`, and all other deadlines have their defaults. A fast
uplink sends the weights in 0.1 s. A slow one needs 2 to 8 steps for them, and is shared by all its connections.

**What is never drawn.** One strong member, the *anchor*, has no fault, so that the run can end. Replicas that are apart
until the end would finish with two models, so they meet again before it. A job that names its algorithm gives samples
to every member whatever that costs, so it gets neither a weak host nor slow links. A pool without an adapter keeps one
copy of each shard, so only one of its members fails.

**Networks.** From seed `WIDER_FROM` on, a schedule may also have routers, and one path that is cut or slow. They are
drawn last and separately, so that a new kind leaves the rest of every schedule as it is.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from random import Random
from typing import Literal

STEP_S = {"replicas": 10.0, "pool": 30.0}
DETECTION_S = 4.0
WEAK = 0.2
"""A host below this speed is weak."""
STOPPING_STEPS = 0.1
"""After Ctrl-C a member finishes its pass of one sample, and only then can its user start it again."""
NAMES = ("a", "b", "c", "d", "e", "f")
MIXINGS = {
    "all-reduce": 'mixing={name="all-reduce", bucket="4 KiB"}',
    "coded": 'mixing={name="all-reduce", codec="int4", bucket="4 KiB"}',
    "decoupled": 'mixing={name="decoupled-diloco", period=4, bucket="4 KiB"}',
    "direct": 'mixing={name="direct-all-reduce", bucket="4 KiB"}',
    "gossip": 'mixing={name="gossip", topology="ring", bucket="4 KiB"}',
    "local": 'mixing={name="local-sgd", period=4, bucket="4 KiB"}',
    "diloco": 'mixing={name="diloco", period=4, bucket="4 KiB"}',
    "streaming": 'mixing={name="diloco", period=4, fragments=2, overlap=1, bucket="4 KiB"}',
    "sparse": 'mixing={name="sparse-loco", period=4, bucket="4 KiB"}',
    "power": 'mixing={name="power-sgd", rank=1, bucket="4 KiB"}',
    "rounds": 'mixing={name="oldsgd", topology="ring", period=3, bucket="4 KiB"}',
    "estimates": 'mixing={name="choco", topology="ring", codec="top-k/0.2", bucket="4 KiB"}',
    "squeeze": 'mixing={name="deep-squeeze", topology="ring", codec="int8", bucket="4 KiB"}',
    "shards": 'mixing={name="hi-top-k-comm", bucket="4 KiB"}',
    "integers": 'mixing={name="homomorphic", bucket="4 KiB"}',
}
"""The algorithms that a job with replicas may name instead of `adaptive`."""
ADAPTIVE = "adaptive"
WIDER_FROM = 10_000
PINNED = (51009,)
"""Later seeds that tests play as they were drawn before that."""
SLOW_PATH = 1 / 20
SLOWEST_PATH_BYTES_PER_S = 1000.0
"""The share of an uplink that a slow path carries, and its least bandwidth. Reports and the bursts that measure a link
do not shrink with the model, and would take minutes."""

Kind = Literal["join", "ctrl-c", "crash", "power-cut", "relaunch", "sleep", "partition", "lapses", "cut", "slow path"]
AWAY: tuple[Kind, ...] = ("sleep", "partition", "lapses", "cut")
GONE: tuple[Kind, ...] = ("ctrl-c", "crash", "power-cut")


@dataclass(frozen=True, slots=True, order=True)
class Event:
    """Something that happens to `members` at `at` seconds.

    Args:
        seconds: how long they sleep or are cut off, or the path between them is cut or slow; for lapses, each time.
        redial_s: for how long a sleeper is alone after it wakes.
        count, period_s: of lapses, in each of which the member is suspended and dropped.
    """

    at: float
    kind: Kind
    members: tuple[str, ...]
    seconds: float = 0.0
    redial_s: float = 0.0
    count: int = 1
    period_s: float = 0.0

    @property
    def until(self) -> float:
        return self.at + (self.count - 1) * self.period_s + self.seconds + self.redial_s

    def __str__(self) -> str:
        text = f"{self.at:7.1f} s  {self.kind} {', '.join(self.members)}"
        if self.seconds:
            text += f" for {self.seconds:.1f} s"
        if self.redial_s:
            text += f", then alone for {self.redial_s:.1f} s"
        if self.count > 1:
            text += f", {self.count} times, every {self.period_s:.1f} s"
        return text


@dataclass(frozen=True, slots=True, kw_only=True)
class Schedule:
    """One run.

    Args:
        method: for replicas `ADAPTIVE` or one of `MIXINGS`; for a pool its planner.
        adapter: only an adapter is trained.
        slow_bits: what an uplink carries in `step_s`, per parameter; 0 for fast links.
        speeds: member → its speed, as a fraction of the fastest device's.
        jitter_s: each message takes up to this much longer.
        latecomer: joins after the end, for which the anchor keeps the run up.
        redial_s: the friends are behind routers, and call a host that has started again after so long; 0 without.
    """

    seed: int
    layout: Literal["replicas", "pool"]
    method: str
    steps: int
    adapter: bool = False
    slow_bits: int = 0
    speeds: dict[str, float]
    host: str
    anchor: str
    jitter_s: float = 0.0
    latecomer: str | None = None
    redial_s: float = 0.0
    events: tuple[Event, ...] = ()

    @property
    def step_s(self) -> float:
        """For a device of speed 1 alone."""
        return STEP_S[self.layout]

    @property
    def host_step_s(self) -> float:
        return self.step_s / self.speeds[self.host]

    @property
    def has_weak_host(self) -> bool:
        return self.speeds[self.host] < WEAK

    @property
    def founders(self) -> list[str]:
        return [member for member in self.speeds if not self.arrival(member)]

    def of(self, member: str, *kinds: Kind) -> list[Event]:
        return [event for event in self.events if member in event.members and event.kind in kinds]

    def arrival(self, member: str) -> float:
        return next((event.at for event in self.of(member, "join")), 0.0)

    def ready_at(self, member: str) -> float:
        """When it is a member at the latest. One that joins may have to wait for a step of the host."""
        return self.arrival(member) and self.arrival(member) + self.host_step_s + self.redial_s

    def stays(self, member: str) -> bool:
        """Whether nothing happens to it once it has joined."""
        return member != self.latecomer and not self.of(member, *AWAY, *GONE)

    def returns_at(self, member: str) -> float | None:
        """From when it is there for good; None if it leaves for good."""
        if len(self.of(member, *GONE)) > len(self.of(member, "relaunch")):
            return None
        events = self.of(member, "join", "relaunch", *AWAY)
        return max((event.until + self.redial_s * (event.kind not in AWAY) for event in events), default=0.0)

    def with_events(self, *events: Event) -> Schedule:
        return replace(self, events=tuple(sorted((*self.events, *events))))

    def __str__(self) -> str:
        job = f"{self.layout}, {self.method}{', adapter' if self.adapter else ''}, {self.steps} steps"
        links = f"slow links of {self.slow_bits} bits" if self.slow_bits else "fast links"
        jitter = f" with {self.jitter_s:g} s of jitter" if self.jitter_s else ""
        routers = f"; routers, which redial after {self.redial_s:.1f} s" if self.redial_s else ""
        roles = {"host": self.host, "anchor": self.anchor, "latecomer": self.latecomer}
        members = [
            " ".join([member, f"{speed:g}", *(role for role, holder in roles.items() if holder == member)])
            for member, speed in self.speeds.items()
        ]
        lines = [f"seed {self.seed}: {job}; {links}{jitter}{routers}", f"speeds: {'; '.join(members)}"]
        return "\n".join([*lines, *map(str, self.events)])


def draw(seed: int) -> Schedule:
    random = Random(seed)
    if random.random() < 0.02:
        return _with_churn(random, _setting(random, seed, NAMES[:3]))
    schedule = _setting(random, seed, NAMES[: random.choice((3, 3, 3, 4, 4, 5, 6))])
    schedule = _with_arrivals(random, schedule)
    schedule = _with_late_member(random, schedule)
    schedule = _with_faults(random, schedule)
    if seed < WIDER_FROM or seed in PINNED:
        return schedule
    schedule = _with_routers(Random(f"routers {seed}"), schedule)
    return _with_path(Random(f"path {seed}"), schedule)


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
    if chance < 0.3 and schedule.host in _fallible(schedule):
        at = random.uniform(0.2, 0.9) * earliest_end(schedule)
        host = (schedule.host,)
        if chance < 0.26:
            return schedule.with_events(Event(at, "sleep", host, after_end - at))
        return schedule.with_events(Event(at, random.choice(GONE), host), Event(after_end, "relaunch", host))
    return schedule


def _fallible(schedule: Schedule) -> list[str]:
    """The members that may still be given a fault. The host has the run to itself until the anchor joins."""
    spared = {schedule.anchor, schedule.host} if schedule.arrival(schedule.anchor) else {schedule.anchor}
    members = [member for member in schedule.speeds if member not in spared and schedule.stays(member)]
    has_failure = any(event.kind in (*AWAY, *GONE) for event in schedule.events)
    return [] if has_failure and schedule.layout == "pool" and not schedule.adapter else members


def _with_faults(random: Random, schedule: Schedule) -> Schedule:
    """Up to three. One often falls into the recovery from the one before."""
    at = None
    for _ in range(random.choice((0, 1, 1, 2, 2, 3))):
        end = earliest_end(schedule)
        if at is None or random.random() < 0.5:
            at = random.uniform(0, 1.2 * end)
        else:
            at += random.choice((0.0, DETECTION_S)) + random.expovariate(1 / 0.5)
        if present := [member for member in _fallible(schedule) if schedule.arrival(member) < at]:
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
    if schedule.host not in _fallible(schedule):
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
        present = [member for member in _fallible(schedule) if schedule.arrival(member) < at]
        seconds = random.uniform(0.2, 0.7) * (end - schedule.step_s - at)
        if len(present) > 1 and schedule.ready_at(schedule.anchor) < at:
            return schedule.with_events(Event(at, "cut", tuple(sorted(random.sample(present, 2))), seconds))
    elif chance < 0.8 and schedule.method == ADAPTIVE:
        ends = tuple(sorted(random.sample([*schedule.speeds], 2)))
        return schedule.with_events(Event(random.choice((0.0, at)), "slow path", ends))
    return schedule


def _with_churn(random: Random, schedule: Schedule) -> Schedule:
    """One member drops out and returns again and again, and another sleeps through nearly all of that."""
    flapper, sleeper = random.sample(_fallible(schedule), 2)
    speeds = {**schedule.speeds, schedule.anchor: 1.0, flapper: min(0.5, schedule.speeds[flapper])}
    is_pool = schedule.layout == "pool"
    count = 70 if is_pool else 125  # a pool needs three epochs for each lapse, and replicas nearly two
    schedule = replace(schedule, steps=3 * count, adapter=is_pool, speeds=speeds)
    step_s = schedule.step_s
    period_s = random.uniform(1.7, 1.9) * step_s
    lapses = Event(2 * step_s, "lapses", (flapper,), 2 * DETECTION_S, count=count, period_s=period_s)
    sleep = Event(3.5 * step_s, "sleep", (sleeper,), (count - 3) * period_s, redial_s=step_s)
    return schedule.with_events(lapses, sleep)


def earliest_end(schedule: Schedule) -> float:
    """When the last step would be done if no member ever waited or failed."""
    work_s = schedule.steps * schedule.step_s
    speed = 0.0
    end = float("inf")
    for member in sorted(schedule.speeds, key=schedule.arrival):
        if schedule.arrival(member) < end:
            speed += schedule.speeds[member]
            work_s += schedule.speeds[member] * schedule.arrival(member)
            end = work_s / speed
    return end
