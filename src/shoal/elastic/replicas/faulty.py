"""Sets aside the machines whose streamed deltas or updates keep exceeding their bounds (`shoal.mixing.deltas.bounds`),
or whose losses are wrong (`shoal.runtime.loop.cross_check`).

The members that combine deltas are the *judges*, and report their suspects. A machine that most of them suspect is put
on standby. The decision is made as if it had left, so it gets no samples and no chunk, and nobody takes its state. It
then says in every report that it is set aside, so it is tried again only when its user restarts it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence

from shoal.core.world import Peer
from shoal.elastic.replicas.member_state import NEW, MemberState
from shoal.elastic.reports import Reports, final_holders
from shoal.utils.text import names

REMEDY = "check its hardware and settings, then stop it and join again"


def faulty_members(reports: Reports[MemberState]) -> list[Peer]:
    """All workers of the machines that are set aside. There are none once a final model exists, so that all can get
    it."""
    if final_holders(reports):
        return []
    verdicts = [report.faults.suspects for report in reports.values() if report.faults.is_judge]
    votes = Counter(peer for suspects in verdicts for peer in {*suspects})
    faulty = [peer for peer, report in reports.items() if report.faults.is_set_aside or 2 * votes[peer] > len(verdicts)]
    machines = {reports[peer].compute.machine or peer for peer in faulty}
    return [peer for peer, report in reports.items() if (report.compute.machine or peer) in machines]


def sound_reports(reports: Reports[MemberState]) -> Reports[MemberState]:
    """`reports` without those of the `faulty_members`, unless only they have the run's progress."""
    faulty = faulty_members(reports)
    sound = {peer: report for peer, report in reports.items() if peer not in faulty}
    states = [report.held for report in sound.values() if report.held.line != NEW]

    def is_dispensable(state: MemberState) -> bool:
        return any(state.line in other.lines or state.done <= other.done for other in states)

    return sound if all(is_dispensable(reports[peer].held) for peer in faulty) else reports


def seniority(reports: Reports[MemberState], before: Sequence[Peer]) -> tuple[Peer, ...]:
    """The members, the longest-serving first and the doubted last. `before` is the last such list."""
    places = {peer: place for place, peer in enumerate(before)}

    def rank(peer: Peer) -> tuple[bool, int, int, bool]:
        state = reports[peer].held
        return state.is_doubted, places.get(peer, len(places)), -state.done, not reports[peer].wishes.is_host

    return tuple(sorted(reports, key=rank))


def set_aside_reason(peers: Collection[Peer]) -> str:
    return f"no samples for {names(peers)}, whose deltas, updates or losses are far from the others'; {REMEDY}"


def waiting_reason(peers: Collection[Peer]) -> str:
    """`Decision.lacking`, if only these faulty members have the model."""
    return f"only {names(peers)} has the model, and is set aside as faulty; wait for the others, or {REMEDY}"
