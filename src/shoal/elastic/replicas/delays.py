"""Blames steps that stay longer than predicted on a member, so that the `Tuner` can weigh leaving it out.

The suspects are the members whose own work explains the delay. If there is none, a long delay is blamed on the newest
member. Leaving a suspect out is an experiment: unless the run is then measured to be faster, the suspect is cleared and
returns, and is not suspected again for a while. Otherwise it is tried again later, and ever more rarely.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from statistics import median

from shoal.core.world import Peer
from shoal.elastic.pace import Pace, retry_s
from shoal.elastic.replicas.choice import Choice, Delay
from shoal.elastic.replicas.tuning import CHANGE_MARGIN, Tuner

EXPLAINED_SHARE = 0.5
"""A member's own work explains a delay if it takes this share of it."""
MOST_CLEARED = 2
"""While so many members are cleared, nobody is suspected without evidence: the prediction is probably at fault."""


def with_delays(tuner: Tuner, paces: Mapping[Peer, Pace], *, done: int, seniority: Sequence[Peer]) -> Tuner:
    """`tuner` with the delays that follow from the members' `paces` under its present choice, after `done` steps.

    Args:
        seniority: members, the longest-serving first. Others are newer.
    """
    present = tuner.present
    if present is None or present.options is None or tuner.everyone:
        return tuner
    delays = {peer: delay for peer, delay in present.delays.items() if peer in tuner.speeds}
    known = {peer: pace for peer, pace in paces.items() if peer in present.shares and pace.step_s}
    if known and present.shares.keys() <= tuner.speeds.keys():
        delays |= _findings(replace(tuner, delays=delays, done=done), present, known, seniority)
    return replace(tuner, delays={p: replace(d, seconds=0.0) if done >= d.until else d for p, d in delays.items()})


def _findings(
    tuner: Tuner, present: Choice, paces: Mapping[Peer, Pace], seniority: Sequence[Peer]
) -> dict[Peer, Delay]:
    """The delays that change. Work that all have is nobody's fault. A spare that lags is waited for in the end, and
    so is a worker that lags because of its own work."""
    delays = tuner.delays
    common_s = min(pace.other_s for pace in paces.values())
    usual_s = median(pace.step_s for pace in paces.values())
    lagging = [
        pace.step_s
        for peer, pace in paces.items()
        if not present.shares[peer] or pace.other_s - common_s >= pace.step_s - usual_s
    ]
    step_s = max([usual_s, *lagging])
    cost_s = step_s / (present.stride * present.progress)
    left_out = [peer for peer, delay in delays.items() if delay.seconds and peer not in present.shares]
    if cleared := [peer for peer in left_out if CHANGE_MARGIN * cost_s > delays[peer].cost_s]:
        return {peer: replace(delays[peer], seconds=0.0, is_cleared=True) for peer in cleared}
    expected_s = tuner.priced(present.shares, present.method).step_s + common_s
    late_s = step_s - expected_s
    if late_s <= tuner.dead_band / 2 * expected_s or len(present.shares) == 1:
        return {}
    exempt = {peer for peer, delay in delays.items() if delay.is_cleared and tuner.done < delay.until}
    suspects = [p for p in paces if p not in exempt and paces[p].other_s - common_s >= EXPLAINED_SHARE * late_s]
    if not suspects and late_s > tuner.dead_band * expected_s and len(exempt) < MOST_CLEARED:
        suspects = _likeliest_first(present.shares.keys() - exempt, delays, seniority)[:1]
    wrong_guesses = sum(delay.tries for delay in delays.values() if delay.is_cleared) // MOST_CLEARED
    findings = {}
    for peer in suspects:
        tries = delays[peer].tries if peer in delays else 0
        steps = round(present.stride * retry_s(expected_s, max(tries, wrong_guesses)) / expected_s)
        seconds = late_s + tuner.delay_s(present.shares)
        findings[peer] = Delay(seconds=seconds, cost_s=cost_s, until=tuner.done + steps, tries=tries + 1)
    return findings


def _likeliest_first(members: set[Peer], delays: Mapping[Peer, Delay], seniority: Sequence[Peer]) -> list[Peer]:
    """Those that have been found slow before come first, and those that have been cleared last."""
    places = {peer: place for place, peer in enumerate(seniority)}

    def likelihood(peer: Peer) -> tuple[int, int, Peer]:
        delay = delays.get(peer)
        record = 0
        if delay is not None:
            record = -delay.tries if delay.is_cleared else delay.tries
        return record, places.get(peer, len(places)), peer

    return sorted(members, key=likelihood, reverse=True)
