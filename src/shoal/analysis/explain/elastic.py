"""Where the time went in a run with friends. Each machine has its own log, and what the others have told of theirs."""

from __future__ import annotations

from shoal.analysis.explain.causes import Worker
from shoal.analysis.explain.recorded import STEPS, ends_of
from shoal.core.world import Peer
from shoal.errors import UserError
from shoal.runtime.launch.credentials import Network
from shoal.runtime.launch.log_reader import Logs
from shoal.runtime.launch.time_accounting import spent
from shoal.runtime.launch.time_breakdown import Spent


def others(logs: Logs) -> dict[Peer, Spent]:
    """What members on other machines have told of their newest steps, those who have left included."""
    if not logs.open:
        return {}
    return {peer: told for peer, told in Network(logs.folder.root).spent().items() if peer not in logs.peers}


def company(logs: Logs) -> tuple[tuple[int, ...], float, list[Worker]]:
    """The newest steps of this machine's workers, what one took, and what each member did in one.

    Raises:
        UserError: they have done too few.
    """
    found, steps, taken = others(logs), set[int](), list[float]()
    for peer, ends in ends_of(logs.events).items():
        newest = sorted(ends)[-STEPS - 1 :]
        if len(newest) > 1 and ends[newest[-1]] > ends[newest[0]]:
            found[peer] = spent(logs.spans[peer], (ends[newest[0]], ends[newest[-1]]), len(newest) - 1)
            taken.append(found[peer].step_s)
            steps.update(newest[1:])
    if not taken:
        hint = "train for 20 steps or more"
        raise UserError("too short to say where its time went", file=str(logs.folder.root), hint=hint)
    workers = [
        Worker(peer=peer, computing_s=told.computing_s, waiting_s=told.waiting_s, fetching_s=0.0)
        for peer, told in sorted(found.items())
    ]
    return tuple(sorted(steps)), sum(taken) / len(taken), workers
