"""Gives each member its role in an epoch of whole-model replicas, as a pure function of the members' reports.

A *worker* trains. A *spare* applies the workers' updates, and so holds the current model. A member on *standby* gets no
updates, and nobody waits for it: its link is too slow, or it is still catching up. The recovery plan treats it as if it
had left, so it keeps an outdated state.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from shoal.core.world import Peer
from shoal.runtime.elastic.replicas.member_state import NEW, MemberState, RecoveryPlan, heads_of, plan_recovery
from shoal.runtime.elastic.replicas.tuning import ADAPTIVE, FREE_S, Choice, Holdings, Tuner

Reports = Mapping[Peer, MemberState]
MERGE_STEPS = 3
"""Lineages that have diverged are merged if that takes no longer than these steps. Otherwise one of them goes on."""
CATCH_UP_SHARE = 0.5
"""The share of their links that workers count on while a snapshot is sent."""
HANDOVER_S = 30.0
HANDOVER_SHARE = 0.04
"""Sending the final model is quick if it takes no longer than these seconds, or this share of the run."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Assignment:
    """The roles in one epoch, and how the members take them up.

    Args:
        tuner: has made `choice`; it describes the members once they have their roles.
        reports: of the members whose states go on, or are replaced by the moves of `recovery`.
        version: if deltas go on, that of the agreed weights. Members with a later one return to it.
        promoted: members that begin to train from their snapshot.
        catching_up: members on standby that receive a snapshot from `sender`.
        hands_over: the members on standby get the final model, because that is quick or the host is among them.
    """

    tuner: Tuner
    choice: Choice
    reports: Reports
    recovery: RecoveryPlan
    version: int | None = None
    promoted: tuple[Peer, ...] = ()
    catching_up: tuple[Peer, ...] = ()
    sender: Peer = ""
    hands_over: bool = False


def assign(reports: Reports, tuner: Tuner, sizes: Sequence[int], *, steps: int, host: Peer) -> Assignment:
    """The assignment that is predicted to finish the run soonest.

    Args:
        sizes: as for `plan_recovery`.
        steps: the length of the run; 0 once it has finished.
        host: its user waits for the result, so it is on standby only while it catches up.
    """
    if tuner.fixed is None:
        return Assignment(tuner=tuner, choice=tuner.choose(), reports=reports, recovery=plan_recovery(reports, sizes))
    heads = heads_of(reports)
    tuner = _tuner_from(heads, reports, tuner, sizes, steps=steps, host=host)
    choice = tuner.choose()
    if len(heads) > 1 and tuner.steps > 0 and not _merges_quickly(tuner):
        sides = [_tuner_from([line], reports, tuner, sizes, steps=steps, host=host) for line in heads]
        tuner = min(sides, key=lambda side: side.choose().cost_s * side.steps)
        choice = tuner.choose()
    for_all = tuner
    holdings = tuner.holdings
    lacking = holdings.lacking & choice.shares.keys() if choice.period else frozenset[Peer]()
    catching_up = tuple(sorted(lacking - holdings.caught_up))
    holders = [peer for peer in choice.shares if peer not in holdings.lacking]
    if catching_up:
        tuner = tuner.among(peer for peer in choice.shares if peer not in catching_up).with_bandwidths(CATCH_UP_SHARE)
        tuner = replace(tuner, holdings=replace(tuner.holdings, required=frozenset(holders)))
        choice = tuner.choose()
    promoted = tuple(peer for peer in choice.shares if peer in holdings.lacking and choice.period)
    continuing = {peer: reports[peer] for peer in choice.shares if peer not in promoted}
    streams_on = bool(choice.period) and holdings.streaming
    recovery = plan_recovery(continuing, sizes, local=streams_on)
    moves = () if streams_on else tuple(replace(move, mixing=ADAPTIVE) for move in recovery.transfers)
    standby = sorted(reports.keys() - choice.shares.keys())
    handover_s = for_all.sending_s(3 * tuner.step_bytes("none"), standby)
    return Assignment(
        tuner=_settled(tuner, choice),
        choice=choice,
        reports=continuing,
        recovery=replace(recovery, transfers=moves),
        version=min(reports[peer].met[0] for peer in continuing) if streams_on else None,
        promoted=promoted,
        catching_up=catching_up,
        sender=max(holders, key=lambda peer: min((reports[peer].near[to][1] for to in catching_up), default=0.0)),
        hands_over=host in standby or handover_s <= max(HANDOVER_S, HANDOVER_SHARE * steps * choice.step_s),
    )


def _tuner_from(
    heads: Collection[str], reports: Reports, tuner: Tuner, sizes: Sequence[int], *, steps: int, host: Peer
) -> Tuner:
    """`tuner` for a run that goes on from the states of the lineages `heads`."""
    holders = {peer: report for peer, report in reports.items() if report.line in heads or not heads}
    streaming = len(heads) == 1 and all(report.local and report.undoable >= 0 for report in holders.values())
    diverged = len(heads) > 1 or any(report.local for report in holders.values())
    if streaming:
        oldest = max(report.met[0] - report.undoable for report in holders.values())
        holders = {peer: report for peer, report in holders.items() if report.met[0] >= oldest}
    elif not diverged and heads == heads_of(reports):
        receivers = {move.to for move in plan_recovery(reports, sizes).transfers if move.block is not None}
        holders |= {peer: report for peer, report in reports.items() if peer not in receivers}
    lacking = frozenset(reports.keys() - holders.keys())
    snapshots = {report.snapshot for report in holders.values()}
    done = max(report.done for report in holders.values())
    trained = [peer for peer, report in holders.items() if report.line != NEW] or [*holders]
    required = {host if host in trained else trained[0], *({host} & reports.keys())}
    holdings = Holdings(
        lacking=lacking,
        caught_up=frozenset(p for p in lacking if reports[p].snapshot and snapshots == {reports[p].snapshot}),
        required=frozenset(required if done < steps else reports),
        diverged=diverged,
        streaming=streaming,
    )
    if done >= steps and lacking:  # a snapshot is not the final model
        tuner = replace(tuner, fixed={"codec": "none", "late": False})
    return replace(tuner, steps=steps - done, done=done, holdings=holdings)


def _merges_quickly(tuner: Tuner) -> bool:
    holders = tuner.speeds.keys() - tuner.holdings.lacking
    merged = replace(tuner, holdings=replace(tuner.holdings, required=frozenset(holders))).choose()
    return merged.setup_s <= FREE_S + MERGE_STEPS * merged.step_s


def _settled(tuner: Tuner, choice: Choice) -> Tuner:
    """`tuner` once the members have taken up `choice`."""
    holdings = Holdings(
        lacking=frozenset(tuner.speeds.keys() - choice.shares.keys()),
        required=tuner.holdings.required,
        diverged=bool(choice.period),
        streaming=bool(choice.period),
    )
    return replace(tuner, holdings=holdings)
