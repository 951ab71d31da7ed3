"""One member's lineage: what its model descends from, as it reports to the others and stores in its checkpoints.

`shoal.elastic.replicas.member_state` defines lineages and compares the reports.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, fields, replace
from typing import Any

from pydantic import TypeAdapter

from shoal.core.plan import Plan
from shoal.core.state import Block
from shoal.core.world import Members, Peer, World
from shoal.data import Drawn, Leases
from shoal.elastic.participant import Participant
from shoal.elastic.replicas.agreed_weights import undoable_rounds
from shoal.elastic.replicas.member_state import NEW, LineageRecord, MemberState, RecoveryPlan, sides_of
from shoal.job import Job
from shoal.mixing import Mixing, mixing_of

KEY = "standing"
"""The key of the `LineageRecord` in the metadata of a member's shard."""
RESUMED = "resumed"
"""The lineage ID for a checkpoint that records none."""
KEPT_LINEAGES = 64
"""The number of lineages that a report lists at first. A state records all its ancestors, but they are sent only if
needed."""
_RECORDS = TypeAdapter(LineageRecord)


def drawn_in(meta: Mapping[str, Any]) -> Drawn | None:
    """The samples that a shard's metadata records; None with fixed membership, and in a pool."""
    return _RECORDS.validate_python(meta[KEY]).drawn if KEY in meta else None


def abridged(report: MemberState) -> MemberState:
    """`report` without the parts of its history that `Lineage.addendum` can supply."""
    lines = dict([*report.lines.items()][-KEPT_LINEAGES:])
    durations = {line: seconds for line, seconds in report.durations.items() if line in lines}
    return replace(report, lines=lines, durations=durations, starts={})


def ancestry_senders(reports: Mapping[Peer, MemberState]) -> list[Peer]:
    """The members whose whole ancestry is needed after these `abridged` reports: one of each long lineage, unless all
    members are on one sequence of lineages and therefore know it."""
    if len(sides_of(reports)) < 2 and len({report.trunk for report in reports.values()}) < 2:
        return []
    senders: dict[str, Peer] = {}
    for peer, report in sorted(reports.items()):
        if len(report.lines) >= KEPT_LINEAGES:
            senders.setdefault(report.line, peer)
    return [*senders.values()]


def completed(reports: Mapping[Peer, MemberState], addenda: Mapping[Peer, MemberState]) -> dict[Peer, MemberState]:
    """`reports` with their addenda. An ancestry holds for all members of its sender's lineage."""
    ancestries = {reports[peer].line: addenda[peer] for peer in ancestry_senders(reports)}
    whole: dict[Peer, MemberState] = {}
    for peer, report in reports.items():
        own = addenda[peer]
        ancestry = ancestries.get(report.line, own)
        lines = {**ancestry.lines, **report.lines}
        durations = {**ancestry.durations, **report.durations}
        whole[peer] = replace(report, starts=own.starts, lines=lines, durations=durations)
    return whole


def _merged_steps(mixing: Mixing, drawn: Drawn, synchronised_turns: int) -> dict[Peer, int]:
    """Worker → its steps that this state contains, for `MemberState.merged`. An algorithm that only counts steps is
    believed only once they include a step of this lineage, since the failure before it may have prevented the last
    exchange, or one that was still in flight."""
    workers = sorted({peer for _, shares in drawn.shares for peer in shares})
    merged = {peer: mixing.merged(synchronised_turns, peer) for peer in workers}
    if not mixing.traits.weighs:  # otherwise it records whose work each round has counted
        first = drawn.turn(drawn.since)
        merged = {peer: turns if turns > first else 0 for peer, turns in merged.items()}
    return {peer: drawn.step(turns) for peer, turns in merged.items()}


class Lineage:
    """This member's lineage, over all epochs.

    Args:
        plan: the run's initial plan.
    """

    def __init__(self, world: World, job: Job, plan: Plan) -> None:
        self._world = world
        self._job = job
        self._topology = {name: sync.topology for sync in plan.sync for name in sync.blocks}
        self.state = MemberState()
        """The fields of the report that last from one epoch to the next."""
        self.first_steps: dict[Peer, int] = {}
        """Late joiner → its first step, where known."""
        self.clocked_at = world.now()
        """The time up to which `MemberState.durations` is counted."""
        self._lacks_last_sync = False
        """Whether the last step was completed without its synchronisation."""
        self._digests: dict[str, str] = {}
        """The digests of the job, the data and the model."""

    @property
    def is_new(self) -> bool:
        """Whether this member has no trained state."""
        return self.state.line == NEW

    def start(self, members: Members, since: int, recovery: RecoveryPlan, *, local: bool) -> None:
        """Start a new lineage for the state that all `members` share from step `since` on."""
        self._lacks_last_sync = False
        self.clocked_at = self._world.now()
        name = f"{since}.{members.epoch}.{members.leader}"
        while name in recovery.lines:  # a resumed run restarts its epoch count
            name += "'"
        ancestor = self.state if self.state.line in recovery.lines else MemberState()
        lines = {**ancestor.lines, **recovery.lines, name: recovery.leases.seen}
        durations = {**ancestor.durations, **recovery.durations}
        earlier_starts = [(line, start) for line, start in self.state.starts.items() if line in lines]
        self.state = MemberState(
            line=name,
            lines=lines,
            durations={line: seconds for line, seconds in durations.items() if line in lines},
            starts=dict([*earlier_starts, (name, recovery.leases)][-KEPT_LINEAGES:]),
            trunk=recovery.trunk or name,
            local=local,
            rounded_at=self.state.rounded_at,
            alone=recovery.alone,
            again=recovery.again,
            twice=recovery.twice,
            dropped=recovery.dropped[-KEPT_LINEAGES:],
        )

    def forget(self) -> None:
        """Give up the lineage, so that this member takes the others' state like a joiner."""
        self.state = MemberState()
        self.first_steps = {}

    async def recover(self, participant: Participant, t: int) -> int:
        """Recover from an interruption in or after step `t`, once its tasks have ended. Returns the steps done."""
        traits = participant.mixing.traits
        done = await participant.recover(t)
        self._lacks_last_sync = done > t and not traits.replicas_equal and not traits.lags
        return done

    def update_durations(self) -> None:
        self.state = replace(self.state, durations=self._durations())
        self.clocked_at = self._world.now()

    def record_rounding(self, step: int) -> None:
        """Record that the optimizer's moments are rounded for a joiner after `step` steps."""
        self.state = replace(self.state, rounded_at=step)

    def outdate_digests(self) -> None:
        """Discard the cached digests, because the model has taken values of another member."""
        self._digests = {}

    def report(self, participant: Participant, done: int) -> MemberState:
        """This member's state after `done` steps."""
        mixing = participant.mixing
        self._digests = self._digests or participant.digests()
        drawn = None if self.is_new else participant.drawn
        merged = {} if drawn is None else _merged_steps(mixing, drawn, drawn.turn(done) - self._lacks_last_sync)
        if self.state.local and self.state.merged:  # it has resumed
            merged = {peer: self.state.merged.get(peer, 0) for peer in merged}
        return replace(
            self.state,
            done=done,
            merged=merged,
            rested=participant.skipped_steps,
            met=tuple(self._shared_version(mixing, block, done) for block in participant.blocks),
            drawn=drawn,
            first=self.first_steps,
            has_own_data=self._job.data.private,
            undoable=undoable_rounds(self._world, participant) if self.state.local else -1,
            digests={name: digest for name, digest in self._digests.items() if name != "weights" or self.is_new},
        )

    def addendum(self, reports: Mapping[Peer, MemberState]) -> MemberState | None:
        """The part of this member's history that the others need after these `abridged` reports; None if nobody's is
        needed."""
        merges = len(sides_of(reports)) > 1
        senders = ancestry_senders(reports)
        if not merges and not senders:
            return None
        addendum = MemberState(starts=self.state.starts if merges else {})
        if self._world.me not in senders:
            return addendum
        return replace(addendum, lines=self.state.lines, durations=self.state.durations)

    def shard_meta(self, participant: Participant, done: int) -> dict[str, Any]:
        """This member's `LineageRecord` as checkpoint metadata."""
        values = asdict(replace(self.report(participant, done), durations=self._durations()))
        return {KEY: {field.name: values[field.name] for field in fields(LineageRecord)}}

    def resume(self, participant: Participant, done: int, meta: Mapping[str, Any], *, offset: int = 0) -> None:
        """Restore the result of `shard_meta`. A fixed-membership checkpoint has none; all its samples count as done,
        with those of the `offset` steps that it has passed over."""
        if KEY not in meta:
            size = self._job.batch.size
            shares = {self._world.me: size}
            participant.draw(Drawn(leases=Leases((done + offset) * size), since=done, shares=((done, shares),)), {})
            self.state = MemberState(line=RESUMED, lines={RESUMED: 0}, trunk=RESUMED)
            return
        record = _RECORDS.validate_python(meta[KEY])
        self.state = MemberState(**{field.name: getattr(record, field.name) for field in fields(record)})
        assert record.drawn is not None
        participant.draw(record.drawn, {})
        self.first_steps = dict(record.first)
        for block, version in zip(participant.blocks, record.met, strict=True):
            block.shared_version = max(0, version)

    def _durations(self) -> Mapping[str, float]:
        """`MemberState.durations` up to now."""
        line = self.state.line
        durations = self.state.durations
        if self.is_new:
            return durations
        return {**durations, line: durations.get(line, 0.0) + self._world.now() - self.clocked_at}

    def _shared_version(self, mixing: Mixing, block: Block, done: int) -> int:
        traits = mixing_of(mixing, block).traits
        if self.state.local:
            return block.shared_version
        if traits.replicas_equal:
            return done
        return block.shared_version if traits.common and self._topology[block.spec.name] is None else -1
