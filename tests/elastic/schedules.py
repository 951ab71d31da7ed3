"""What happens to an elastic run: its job, its members, their links and their faults.

**Proportions.** The fastest device alone takes 10 s for a step, or 30 s with a pool's model, and a run has at least 16
steps. A failure is detected after 4 s, as under `shoal host`, and all other deadlines have their defaults. A fast
uplink sends the weights in 0.1 s. A slow one needs 2 to 8 steps for them, and is shared by all its connections.
A schedule in timing mode has the job and the machines of `crowds` instead.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from typing import Literal

TIMING = "timing"
STEP_S = {"replicas": 10.0, "pool": 30.0, TIMING: 7.7}
DETECTION_S = 4.0
WEAK = 0.2
"""A host below this speed is weak."""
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

Kind = Literal[
    "join",
    "ctrl-c",
    "crash",
    "power-cut",
    "relaunch",
    "sleep",
    "partition",
    "lapses",
    "cut",
    "slow path",
    "slow direction",
    "expulsion",
    "exile",
    "shoal end",
]
"""A slow direction leads from the first member to the second. An exile is a partition that never heals."""
AWAY: tuple[Kind, ...] = ("sleep", "partition", "lapses", "cut")
GONE: tuple[Kind, ...] = ("ctrl-c", "crash", "power-cut")
FOR_GOOD: tuple[Kind, ...] = ("expulsion", "exile")
SLOW: tuple[Kind, ...] = ("slow path", "slow direction")
BATCH = 12
MOST_STRIDE = 3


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


@dataclass(frozen=True, slots=True)
class Defect:
    """Makes a `part` of `member` so many `times` as large, as `test_faulty_members.Fault` does."""

    member: str
    part: str
    times: float
    noise: bool = False

    def __str__(self) -> str:
        return f"faulty: {self.member}, with {self.times:g} times the {self.part}{', as noise' if self.noise else ''}"


@dataclass(frozen=True, slots=True)
class Revised:
    """At `at` seconds the host orders another rate and clipping, and this `kind` of end."""

    at: float
    kind: Literal["later end", "earlier end", "time"]


@dataclass(frozen=True, slots=True, kw_only=True)
class SlowMember:
    """From `at` on, the computations of `member` with this `label` take `step_s` longer in each step."""

    member: str
    at: float
    step_s: float
    label: str

    def __str__(self) -> str:
        return f"slow: {self.member}, whose {self.label} takes {self.step_s:g} s longer from {self.at:.1f} s on"


@dataclass(frozen=True, slots=True, kw_only=True)
class Spiked:
    """The update of `step` spoils every member's model, until the run has returned `repeats` times."""

    step: int
    is_finite: bool
    repeats: int = 1

    def __str__(self) -> str:
        return f"spike: {'a high loss' if self.is_finite else 'NaN'} after step {self.step}, {self.repeats} times"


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
        batch: the job's size. A smaller one than `BATCH` is adjustable, so that a group takes strides.
        period: of streamed deltas, if the job asks for them; otherwise 0.
        has_shards: the corpus is sharded, and only the host and the anchor have it at first.
        disk_blocks: member → the blocks of shards that its disk holds, if it is finite.
        defects: the faulty members.
        revised: the run begins with other settings, until the host orders these.
    """

    seed: int
    layout: Literal["replicas", "pool", "timing"]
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
    batch: int = BATCH
    period: int = 0
    has_shards: bool = False
    disk_blocks: dict[str, int] = field(default_factory=dict)
    defects: tuple[Defect, ...] = ()
    slow: SlowMember | None = None
    revised: Revised | None = None
    spike: Spiked | None = None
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

    @property
    def faulty(self) -> set[str]:
        return {defect.member for defect in self.defects}

    @property
    def ended_at(self) -> float:
        """When the host's user types `shoal end`; infinite if never."""
        return next((event.at for event in self.of(self.host, "shoal end")), math.inf)

    def of_kind(self, *kinds: Kind) -> list[Event]:
        return [event for event in self.events if event.kind in kinds]

    def of(self, member: str, *kinds: Kind) -> list[Event]:
        return [event for event in self.events if member in event.members and event.kind in kinds]

    def own_step_s(self, member: str) -> float:
        """The time of a step that it takes alone, at its slowest."""
        is_slow = self.slow is not None and self.slow.member == member
        return self.step_s / self.speeds[member] + (self.slow.step_s if is_slow else 0.0)

    def arrival(self, member: str) -> float:
        return next((event.at for event in self.of(member, "join")), 0.0)

    def ready_at(self, member: str) -> float:
        """When it is a member at the latest. One that joins may have to wait for a step of the host."""
        return self.arrival(member) and self.arrival(member) + self.host_step_s + self.redial_s

    def stays(self, member: str) -> bool:
        """Whether nothing happens to it once it has joined."""
        return member != self.latecomer and not self.of(member, *AWAY, *GONE, *FOR_GOOD)

    def returns_at(self, member: str) -> float | None:
        """From when it is there for good; None if it leaves for good."""
        if len(self.of(member, *GONE, *FOR_GOOD)) > len(self.of(member, "relaunch")):
            return None
        events = self.of(member, "join", "relaunch", *AWAY)
        return max((event.until + self.redial_s * (event.kind not in AWAY) for event in events), default=0.0)

    def with_events(self, *events: Event) -> Schedule:
        return replace(self, events=tuple(sorted((*self.events, *events))))

    def __str__(self) -> str:
        job = f"{self.layout}, {self.method}{', adapter' if self.adapter else ''}, {self.steps} steps"
        job += f" of {self.batch} samples" if self.batch != BATCH else ""
        job += f", period {self.period}" if self.period else ""
        job += ", shards" if self.has_shards else ""
        job += f" on disks of {self.disk_blocks} blocks" if self.disk_blocks else ""
        job += f", {self.revised.kind} ordered at {self.revised.at:.1f} s" if self.revised else ""
        links = f"slow links of {self.slow_bits} bits" if self.slow_bits else "fast links"
        jitter = f" with {self.jitter_s:g} s of jitter" if self.jitter_s else ""
        routers = f"; routers, which redial after {self.redial_s:.1f} s" if self.redial_s else ""
        roles = {"host": self.host, "anchor": self.anchor, "latecomer": self.latecomer}
        members = [
            " ".join([member, f"{speed:g}", *(role for role, holder in roles.items() if holder == member)])
            for member, speed in self.speeds.items()
        ]
        lines = [f"seed {self.seed}: {job}; {links}{jitter}{routers}", f"speeds: {'; '.join(members)}"]
        lines += [str(each) for each in (self.slow, self.spike) if each is not None]
        return "\n".join([*lines, *map(str, self.defects), *map(str, self.events)])


def fallible(schedule: Schedule) -> list[str]:
    """The members that may still be given a fault. The host has the run to itself until the anchor joins."""
    spared = {schedule.anchor, schedule.host} if schedule.arrival(schedule.anchor) else {schedule.anchor}
    members = [member for member in schedule.speeds if member not in spared and schedule.stays(member)]
    has_failure = any(event.kind in (*AWAY, *GONE, *FOR_GOOD) for event in schedule.events)
    return [] if has_failure and schedule.layout == "pool" and not schedule.adapter else members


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
