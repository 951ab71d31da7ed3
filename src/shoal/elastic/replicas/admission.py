"""Decides which members hold the run's state, and how the others come to stream deltas, as a pure function of the
reports. `shoal.elastic.replicas.bases` explains bases and set-backs.

A member that has a base in common with all holders trains at once. The others first receive a snapshot, from all
holders, and as many at a time as there are holders' uplinks. Each group therefore doubles the senders for the next.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from shoal.core.world import Peer
from shoal.elastic.replicas.bases import MOST_PERIODS, SNAPSHOT_CODEC, repair_steps
from shoal.elastic.replicas.choice import Holders
from shoal.elastic.replicas.member_state import MemberState, heads_of, plan_recovery
from shoal.elastic.replicas.tuning import Tuner

States = Mapping[Peer, MemberState]
REPAIRS = 2
"""A base is used only if the run has steps left for this many times its `repair_steps`. The final model would otherwise
lack some of what the holders have learnt."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Admission:
    """How the members that lack the model come to stream deltas.

    Args:
        promoted: they begin to train, from the `base` that all members then take as their agreed weights.
        base_step: the steps that `base` contains.
        catching_up: they wait for a snapshot. The `receivers` among them get it in this epoch.
        snapshot, snapshot_step: the base that they get, which is a new one if it has no name yet, and its steps.
        receiving_s: the time that the quickest of `catching_up` needs for it, with a sender's whole uplink.
        period: that with which all of them will train.
        retry_at: if there are no receivers, the step at which the agreed weights will be recent enough for a snapshot.
    """

    promoted: tuple[Peer, ...] = ()
    base: str = ""
    base_step: int = 0
    catching_up: tuple[Peer, ...] = ()
    receivers: tuple[Peer, ...] = ()
    snapshot: str = ""
    snapshot_step: int = 0
    receiving_s: float = 0.0
    period: int = 0
    retry_at: int | None = None

    def fits(self, active: Collection[Peer], members: Collection[Peer]) -> bool:
        """Whether it can be carried out by these `members`, of which the `active` ones take steps."""
        can_promote = {*self.promoted} <= {*active} and bool(self.promoted) == bool(self.base)
        return can_promote and {*self.receivers} <= {*self.catching_up} <= {*members} - {*active}

    def has_bases(self, reports: States, active: Collection[Peer]) -> bool:
        """Whether the `active` members have the bases that it names."""
        return all(name in reports[peer].bases for name in (self.base, self.snapshot) if name for peer in active)


def holders_of(heads: Collection[str], reports: States) -> Holders:
    """Who has the state of a run that goes on from the lineages `heads`."""
    holders = {peer: report for peer, report in reports.items() if report.line in heads or not heads}
    streaming = len(heads) == 1 and all(report.local and report.undoable >= 0 for report in holders.values())
    diverged = len(heads) > 1 or any(report.local for report in holders.values())
    if streaming:
        oldest = max(report.met[0] - report.undoable for report in holders.values())
        holders = {peer: report for peer, report in holders.items() if report.met[0] >= oldest}
    elif not diverged and heads == heads_of(reports):
        sizes = [0 for _ in next(iter(reports.values())).met]
        receivers = {move.to for move in plan_recovery(reports, sizes).transfers if move.block is not None}
        holders = {peer: report for peer, report in reports.items() if peer not in receivers}
    lacking = frozenset(reports.keys() - holders.keys())
    shelves = _Shelves(reports, lacking)
    base = shelves.best_base()
    caught_up = frozenset(peer for peer in lacking if base in reports[peer].bases)
    received = {peer: share for peer in sorted(lacking - caught_up) if (share := shelves.received(peer))}
    return Holders(
        lacking=lacking,
        caught_up=caught_up,
        received=received,
        base_age=shelves.age(base or shelves.begun_snapshot(), max(report.done for report in holders.values())),
        diverged=diverged,
        streaming=streaming,
    )


def too_late(reports: States, tuner: Tuner, peers: Collection[Peer], period: int) -> set[Peer]:
    """Those of `peers`, which lack the model, that could not train early enough for `REPAIRS`."""
    if tuner.everyone:
        return set()
    shelves = _Shelves(reports, tuner.holders.lacking)
    holders_speed = sum(tuner.speed_of(peer) for peer in shelves.holders)

    def is_late(peer: Peer) -> bool:
        if peer in tuner.holders.caught_up:
            return tuner.steps < REPAIRS * repair_steps(shelves.age(shelves.best_base(), tuner.done), period)
        steps = shelves.receiving_s(peer, tuner) * holders_speed / tuner.batch
        age = shelves.age(shelves.begun_snapshot(), tuner.done)
        return tuner.steps - steps < REPAIRS * repair_steps(age + steps, period)

    return set(filter(is_late, peers))


def admit(
    reports: States, tuner: Tuner, promoted: Sequence[Peer], catching_up: Sequence[Peer], period: int
) -> Admission:
    """The admission of these members, with `tuner` for all members and the `period` that they will have together."""
    shelves = _Shelves(reports, tuner.holders.lacking)
    base = shelves.best_base() if promoted else ""
    base_step = shelves.common[base] if promoted else 0
    admission = Admission(promoted=tuple(promoted), base=base, base_step=base_step)
    if not catching_up:
        return admission
    seconds = {peer: shelves.receiving_s(peer, tuner) for peer in catching_up}
    admission = replace(admission, catching_up=tuple(catching_up), receiving_s=min(seconds.values()), period=period)
    snapshot = shelves.begun_snapshot()
    begun = [peer for peer in catching_up if shelves.received(peer)]
    if base and base == shelves.snapshot:  # a new one would be the same
        snapshot = base
    elif not begun:
        snapshot = ""
    age = shelves.age(snapshot or base, tuner.done)
    queue = sorted(catching_up, key=lambda peer: seconds[peer])
    if age > MOST_PERIODS / 2 * period:  # nobody may keep so old a snapshot in use for longer
        queue = [peer for peer in queue if any(seconds[peer] <= seconds[other] for other in begun)]
    if not queue:
        return replace(admission, retry_at=tuner.done + repair_steps(age, period))
    uplinks = len(tuner.by_machine([*shelves.holders, *promoted]))
    machines = tuner.by_machine(queue)[:uplinks]
    receivers = tuple(sorted(peer for each in machines for peer in each))
    return replace(admission, receivers=receivers, snapshot=snapshot, snapshot_step=tuner.done - age)


class _Shelves:
    """The bases that the members report."""

    def __init__(self, reports: States, lacking: Collection[Peer]) -> None:
        self._reports = reports
        self._lacking = sorted(lacking)
        self.holders = {peer: report for peer, report in reports.items() if peer not in lacking}
        first, *others = self.holders.values()
        self.common = {name: step for name, step in first.bases.items() if all(name in each.bases for each in others)}
        """Base that all holders have → the steps that it contains."""
        self.snapshot = first.snapshot if first.snapshot in self.common else ""

    def received(self, peer: Peer) -> float:
        """The share of the holders' snapshot that `peer` has."""
        report = self._reports[peer]
        return report.received if self.snapshot and report.snapshot == self.snapshot else 0.0

    def begun_snapshot(self) -> str:
        """The holders' snapshot, if a member that lacks the model has some of it."""
        return self.snapshot if any(map(self.received, self._lacking)) else ""

    def best_base(self) -> str:
        """The base from which most members can begin, and of those the latest; empty if there is none.

        Members that lack a snapshot in transit must not begin, since it could then never become the agreed weights.
        """
        begun = self.begun_snapshot()
        users: dict[str, int] = {}
        for name in self.common:
            own = [self._reports[peer].bases for peer in self._lacking if name in self._reports[peer].bases]
            if own and (not begun or all(begun in bases for bases in own)):
                users[name] = len(own)
        return max(users, key=lambda name: (users[name], self.common[name]), default="")

    def age(self, base: str, done: int) -> int:
        """The steps that `base` lacks; without one, those that the agreed weights lack."""
        return max(0, done - self.common[base]) if base else max(report.lag for report in self.holders.values())

    def receiving_s(self, peer: Peer, tuner: Tuner) -> float:
        return (1 - self.received(peer)) * tuner.sending_s(tuner.step_bytes(SNAPSHOT_CODEC), [peer])
