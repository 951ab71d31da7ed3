"""Per-worker totals of an elastic run: from this machine's logs, and from what the other members have reported."""

from __future__ import annotations

from shoal.analysis.explain.epochs import split
from shoal.analysis.explain.recorded import STEPS
from shoal.analysis.steps import StepTable
from shoal.club.time_accounting import spent
from shoal.core.world import Peer
from shoal.processes.log_reader import Logs
from shoal.roster.credentials import NetworkFolder
from shoal.roster.time_breakdown import Spent


def remote_totals(logs: Logs) -> dict[Peer, Spent]:
    """The latest totals of members on other machines, including those that have left."""
    if not logs.open:
        return {}
    return {peer: totals for peer, totals in NetworkFolder(logs.folder.root).spent().items() if peer not in logs.peers}


def local_totals(logs: Logs) -> tuple[tuple[int, ...], dict[Peer, Spent]]:
    """The latest steps that each local worker did within one epoch, and its totals over them."""
    found, steps = dict[Peer, Spent](), set[int]()
    for peer, events in logs.events.items():
        for _, part, _ in reversed([*split(events)]):
            ends = StepTable({peer: part}).ends()[peer]
            newest = sorted(ends)[-STEPS - 1 :]
            if len(newest) > 1 and ends[newest[-1]] > ends[newest[0]]:
                found[peer] = spent(logs.spans[peer], (ends[newest[0]], ends[newest[-1]]), len(newest) - 1)
                steps.update(newest[1:])
                break
    return tuple(sorted(steps)), found
