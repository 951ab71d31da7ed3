"""Keeps the own parameters of a member that may be faulty out of the model.

Deltas are bounded, but a member's own parameters are not. They enter the model when the members are averaged, because
lineages merge or deltas end, and when one lineage goes on for all. Neither happens for a *doubted* member: one whose
messages have lately exceeded their bounds, or whose training loss is far above that of most. The loss also shows a
fault that has begun while nobody saw the member's deltas.

A doubted member that has gone on without the sound ones has *diverged* (`Faults.has_strayed`), and takes their state
like a joiner. While the others train, doubt costs a sound member only its unshared work, so it needs less evidence than
setting one aside.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from statistics import median_low

from shoal.core.world import Peer
from shoal.elastic.replicas.member_state import NEW, LineageRecord, MemberState, heads_of, record_fields
from shoal.elastic.reports import MemberReport, Reports
from shoal.mixing.deltas.group_rule import SMALLEST_GROUP
from shoal.runtime.loop.cross_check import highest_loss

LEAST_VOTES = 2
HIGHER_SHARE = 0.2
HIGHER_LOSS = 0.05
"""A training loss is far above another if it exceeds it by this share and this amount."""


def mask_suspect_reports(reports: Reports[MemberState]) -> Reports[MemberState]:
    """Mark the doubted members in `reports`, and remove the state and the evaluations of those that have diverged."""
    trained = {peer: report for peer, report in reports.items() if report.held.line != NEW}
    doubted = _doubted(trained)
    sound_lines = {line for peer, report in trained.items() if peer not in doubted for line in report.held.lines}

    def mask(peer: Peer, report: MemberReport[MemberState]) -> MemberReport[MemberState]:
        has_strayed = peer in doubted and report.held.line not in sound_lines
        report = replace(report, faults=replace(report.faults, has_strayed=has_strayed))
        if has_strayed:
            held = replace(_as_joiner(report.held), refused=LineageRecord(**record_fields(report.held)))
            return replace(report, held=held, progress=replace(report.progress, best=None))
        return replace(report, held=replace(report.held, is_doubted=peer in doubted))

    return {peer: mask(peer, report) for peer, report in reports.items()}


def _doubted(reports: Reports[MemberState]) -> set[Peer]:
    """Nobody is doubted unless half of the machines are not, and one of those has trained lately."""
    votes = Counter(peer for report in reports.values() for peer in {*report.faults.doubted})
    doubted = {peer for peer, report in reports.items() if report.faults.has_strayed or votes[peer] >= LEAST_VOTES}
    doubted |= _with_high_loss(reports)
    machines = {peer: report.compute.machine or peer for peer, report in reports.items()}
    doubted_machines = {machines[peer] for peer in doubted}
    sound = {peer: report.faults for peer, report in reports.items() if machines[peer] not in doubted_machines}
    has_witness = any(faults.is_judge or faults.loss is not None for faults in sound.values())
    if not has_witness or 2 * len(doubted_machines) > len({*machines.values()}):
        return set()
    return reports.keys() - sound.keys()


def _with_high_loss(reports: Reports[MemberState]) -> set[Peer]:
    """The members whose training loss is far above that of half of the machines, in a run that has streamed deltas.
    A faulty one that was cut off with another may have spoilt both models."""
    losses = {peer: report.faults.loss for peer, report in reports.items() if report.faults.loss is not None}
    by_machine = {reports[peer].compute.machine or peer: loss for peer, loss in losses.items()}
    if len(by_machine) < SMALLEST_GROUP or not any(report.faults.has_streamed for report in reports.values()):
        return set()
    usual = median_low(by_machine.values())
    higher = {peer for peer, loss in losses.items() if loss > usual + HIGHER_SHARE * abs(usual) + HIGHER_LOSS}
    heads = heads_of({peer: report.held for peer, report in reports.items()}) if higher else ()
    if any(report.held.line in heads for peer, report in reports.items() if peer not in higher):
        return higher
    return {peer for peer in higher if losses[peer] > highest_loss(usual)}  # only they have the run's progress


def _as_joiner(state: MemberState) -> MemberState:
    """It keeps its bases, which are earlier agreed weights."""
    return MemberState(
        met=(0,) * len(state.met),
        bases=state.bases,
        snapshot=state.snapshot,
        received=state.received,
        is_host=state.is_host,
        digests=state.digests,
    )
