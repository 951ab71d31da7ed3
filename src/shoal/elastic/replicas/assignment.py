"""Chooses who trains in an epoch of whole-model replicas, and from which state, as a pure function of the reports.

The recovery plan treats a member on standby as if it had left, so that member keeps an outdated state.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace

from shoal.core.world import Peer
from shoal.elastic.replicas.admission import Admission, States, admit, holders_of, too_late
from shoal.elastic.replicas.choice import Choice, Holders
from shoal.elastic.replicas.member_state import NEW, RecoveryPlan, heads_of, plan_recovery
from shoal.elastic.replicas.tuning import FREE_S, Tuner
from shoal.elastic.reports import MemberLinks
from shoal.mixing.pricing.prices import ADAPTIVE

MERGE_STEPS = 3
"""Lineages that have diverged are merged if that takes no longer than these steps. Otherwise one of them goes on."""
EQUAL_SHARE = 0.02
"""Sides are equal if their remaining times differ by no more than this share and `MERGE_STEPS`."""
CATCH_UP_SHARE = 0.5
"""The share of their links that workers count on while a snapshot is sent."""
HANDOVER_S = 30.0
HANDOVER_SHARE = 0.04
"""Sending the final model is quick if it takes no longer than these seconds, or this share of the run."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Assignment:
    """The method of one epoch, and how the members take it up.

    Args:
        version: if deltas go on, that of the agreed weights. Members with a later one return to it.
        get_weights: members that get the final model without the optimizer's state, which would delay it.
        hands_over: the members on standby get the final model, because that is quick or one of them needs it.
        candidates: the members among which `choice` was made, if not all.
        seniority: as in `Bounds`, if deltas are streamed.
        required, host, steps, done: as in `Holders` and `Tuner`.
    """

    choice: Choice
    version: int | None = None
    admission: Admission = field(default_factory=Admission)
    get_weights: tuple[Peer, ...] = ()
    hands_over: bool = False
    candidates: tuple[Peer, ...] = ()
    seniority: tuple[Peer, ...] = ()
    required: tuple[Peer, ...] = ()
    host: Peer | None = None
    steps: int = 0
    done: int = 0

    @property
    def promoted(self) -> tuple[Peer, ...]:
        return self.admission.promoted

    @property
    def catching_up(self) -> tuple[Peer, ...]:
        return self.admission.catching_up

    @property
    def continuing(self) -> list[Peer]:
        """The members whose states go on, or are replaced by the moves of a `RecoveryPlan`."""
        return [peer for peer in self.choice.shares if peer not in self.promoted]

    def fits(self, active: Sequence[Peer], members: Collection[Peer]) -> bool:
        """Whether it can be carried out by these `members`, of which the `active` ones take steps."""
        shares = self.choice.shares
        named = {
            *shares,
            *self.promoted,
            *self.catching_up,
            *self.candidates,
            *self.required,
            *filter(None, [self.host]),
        }
        can_move = {*self.get_weights} < {*shares} and self.admission.fits(active, members)
        has_work = bool(self.continuing) and bool(self.choice.workers) and min(shares.values()) >= 0
        has_work = has_work and 1 <= self.choice.stride <= sum(shares.values())
        return [*shares] == [*active] and named <= {*members} and can_move and has_work


def assign(reports: States, tuner: Tuner, *, steps: int, host: Peer) -> Assignment:
    """The assignment that is predicted to finish the run soonest.

    Args:
        steps: the length of the run; 0 once it has finished.
        host: its user waits for the result.
    """
    if tuner.fixed is None:
        return Assignment(choice=tuner.choose())
    heads = heads_of(reports)
    tuner = _tuner_from(heads, reports, tuner, steps=steps, host=host)
    choice = tuner.choose()
    if len(heads) > 1 and tuner.steps > 0 and not _merges_quickly(tuner):
        sides = [_tuner_from([line], reports, tuner, steps=steps, host=host) for line in heads]
        tuner = min(sides, key=_remaining_s)
        choice = tuner.choose()
    for_all = tuner
    holders = tuner.holders
    lacking = holders.lacking & choice.shares.keys() if choice.period else frozenset[Peer]()
    period = choice.period
    late = too_late(reports, tuner, lacking, period)
    catching_up = tuple(sorted(lacking - holders.caught_up - late))
    waiting = {*catching_up, *late}
    candidates = tuple(peer for peer in choice.shares if peer not in waiting) if waiting else ()
    if candidates:  # none of them may stand by meanwhile, since the next snapshot would replace its base
        tuner = tuner.among(candidates).with_bandwidths(CATCH_UP_SHARE if catching_up else 1.0)
        tuner = replace(tuner, holders=replace(tuner.holders, required=frozenset(candidates)))
        choice = tuner.choose()
    promoted = tuple(peer for peer in choice.shares if peer in holders.lacking and choice.period)
    streams_on = bool(choice.period) and holders.streaming
    standby = sorted(reports.keys() - choice.shares.keys())
    handover_s = for_all.sending_s(tuner.step_bytes("none"), standby)
    is_slow_handover = not steps and len(heads) == 1 and choice.setup_s > FREE_S
    return Assignment(
        choice=choice,
        version=min(reports[peer].met[0] for peer in choice.shares if peer not in promoted) if streams_on else None,
        admission=admit(reports, for_all, promoted, catching_up, period),
        get_weights=tuple(sorted(holders.lacking)) if is_slow_handover else (),
        hands_over=handover_s <= max(HANDOVER_S, HANDOVER_SHARE * steps * choice.step_s / choice.stride),
        candidates=candidates,
        required=tuple(sorted(tuner.holders.required)),
        host=tuner.holders.host,
        steps=int(tuner.steps),
        done=tuner.done,
    )


def recovery_of(
    assignment: Assignment,
    continuing: States,
    sizes: Sequence[int],
    links: Mapping[Peer, MemberLinks],
    everyone: States | None = None,
) -> RecoveryPlan:
    """The moves and the remaining samples that follow from `assignment`. See `plan_recovery`."""
    stays_local = assignment.version is not None or bool(assignment.get_weights)
    recovery = plan_recovery(continuing, sizes, links, local=stays_local, everyone=everyone)
    if assignment.choice.options is None:
        return recovery
    moves = () if stays_local else tuple(replace(move, mixing=ADAPTIVE) for move in recovery.transfers)
    return replace(recovery, transfers=moves)


def _tuner_from(heads: Collection[str], reports: States, tuner: Tuner, *, steps: int, host: Peer) -> Tuner:
    """`tuner` for a run that goes on from the states of the lineages `heads`."""
    holding = holders_of(heads, reports)
    holders = {peer: report for peer, report in reports.items() if peer not in holding.lacking}
    done = max(report.done for report in holders.values())
    trained = [peer for peer, report in holders.items() if report.line != NEW] or [*holders]
    holding = replace(
        holding,
        required=frozenset(() if done < steps else reports),
        sources=tuple(sorted(trained, key=lambda peer: peer != host)),
        host=host if host in reports else None,
    )
    if done >= steps and holding.lacking:  # a snapshot is not the final model
        tuner = replace(tuner, fixed={"codec": "none", "late": False})
    return replace(tuner, steps=steps - done, done=done, holders=holding)


def _remaining_s(side: Tuner) -> float:
    """For the run that goes on from one side of a partition. Between about equal sides, the host's does."""
    steps = side.steps if side.holders.host in side.holders.sources else (1 + EQUAL_SHARE) * side.steps + MERGE_STEPS
    return steps * side.choose().cost_s


def _merges_quickly(tuner: Tuner) -> bool:
    holders = tuner.speeds.keys() - tuner.holders.lacking
    merged = replace(tuner, holders=replace(tuner.holders, required=frozenset(holders))).choose()
    return merged.setup_s <= FREE_S + MERGE_STEPS * merged.step_s


def settled(tuner: Tuner, assignment: Assignment) -> Tuner:
    """`tuner`, which is for all members, once they have taken up `assignment`."""
    choice = assignment.choice
    if choice.options is None:
        return tuner
    if assignment.candidates:
        tuner = tuner.among(assignment.candidates).with_bandwidths(CATCH_UP_SHARE if assignment.catching_up else 1.0)
    holders = Holders(
        lacking=frozenset(tuner.speeds.keys() - choice.shares.keys()),
        required=frozenset(assignment.required),
        sources=tuple(choice.shares),
        host=assignment.host,
        diverged=bool(choice.period),
        streaming=bool(choice.period),
    )
    return replace(tuner, steps=assignment.steps, done=assignment.done, holders=holders)
