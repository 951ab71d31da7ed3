"""The complete analysis of one run."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Any

from shoal.analysis.explain.account import Account, account_of
from shoal.analysis.explain.advice import Advice, advise
from shoal.analysis.explain.causes import Cause, Worker, causes_of, critical_path_of, workers_of
from shoal.analysis.explain.change import Change, asked
from shoal.analysis.explain.elastic import local_totals, remote_totals
from shoal.analysis.explain.epochs import Epoch, epochs_of, last_trained
from shoal.analysis.explain.graph import Piece
from shoal.analysis.explain.recorded import recorded, too_short
from shoal.analysis.explain.resimulation import Replayer
from shoal.core.world import Peer
from shoal.errors import UserError
from shoal.processes.log_reader import Logs
from shoal.roster.time_breakdown import Spent
from shoal.runtime.worker import RunFolder


@dataclass(frozen=True, slots=True, kw_only=True)
class Answer:
    """The step time after one what-if change. `gain` is the fraction saved; it is negative if steps get longer."""

    change: Change
    step_s: float
    gain: float

    @property
    def by(self) -> str:
        """The method that gave this answer."""
        return "replay" if self.change.case.same else "simulation with measured durations"


@dataclass(frozen=True, slots=True, kw_only=True)
class Explanation:
    """Where a run's time went.

    Args:
        steps: the analysed steps; empty on a spare that knows only the other members' totals.
        step_s: their mean duration over all workers.
        replayed_s: the same in the replay; None if there was no replay.
        clock_error_s: bound on the error between the times of different workers; 0 in a simulation.
        path: the critical path through these steps; empty if something is `missing`.
        causes: the pieces of `path` summed by cause, per step, largest first.
        workers: in an elastic run, also the last totals of members that are not in the `epoch`.
        advice: largest gain first.
        links_measured: the replay uses link speeds measured from the run's messages instead of the cluster file's.
        epoch: the analysed membership epoch of an elastic run.
        missing: why an elastic run has only per-worker totals.
        account: of the whole session, with the time outside the steps.
    """

    folder: str
    simulated: bool
    steps: tuple[int, ...]
    step_s: float
    replayed_s: float | None
    clock_error_s: float
    path: Sequence[Piece]
    causes: Sequence[Cause]
    workers: Sequence[Worker]
    advice: Sequence[Advice]
    answers: Sequence[Answer]
    links_measured: bool = False
    epoch: Epoch | None = None
    missing: str = ""
    account: Account | None = None

    def to_json(self) -> dict[str, Any]:
        seconds = sum(cause.seconds for cause in self.causes) or 1.0
        first, last = min(self.steps, default=None), max(self.steps, default=None)
        return {
            "run": self.folder,
            "simulated": self.simulated,
            "steps": {"first": first, "last": last, "count": len(self.steps)},
            "epoch": self.epoch and self.epoch.to_json(),
            "missing": self.missing or None,
            "whole_run": self.account and {"peer": self.account.peer, "seconds": dict(self.account.seconds)},
            "step_s": self.step_s,
            "replayed_s": self.replayed_s,
            "links_measured": self.links_measured,
            "clock_error_s": self.clock_error_s,
            "waited_for": [
                {"kind": c.kind, "peer": c.peer, "to": c.target, "step_s": c.seconds, "share": c.seconds / seconds}
                for c in self.causes
            ],
            "workers": {
                w.peer: {"computing_s": w.computing_s, "fetching_s": w.fetching_s, "waiting_s": dict(w.waiting_s)}
                for w in self.workers
            },
            "advice": [{"cause": a.cause, **_change(a.change, a.step_s, a.gain)} for a in self.advice],
            "what_if": [{"by": a.by, **_change(a.change, a.step_s, a.gain)} for a in self.answers],
        }


def explain(folder: RunFolder, *, what_if: Sequence[str] = (), advice: bool = True) -> Explanation:
    """Analyse the run in `folder`; of an elastic run, the last membership epoch.

    Args:
        what_if: changes such as ``"link A-B 2x"``.
        advice: search for changes that would help, which takes a few seconds.

    Raises:
        UserError: the folder is not a run or has too few steps, or a change cannot be simulated.
    """
    logs = Logs(folder)
    try:
        run = recorded(folder, logs)
    except UserError as error:
        if not logs.open:
            raise
        if what_if:
            problem, hint = f"this run cannot be replayed: {error.problem}", "leave it out to see each member's totals"
            raise UserError(problem, key="--what-if", value=what_if[0], hint=hint) from None
        return _totals_only(logs, error)
    path = critical_path_of(run)
    causes, replayer, found, answers = causes_of(path, len(run.steps)), None, [], []
    if advice or what_if:
        replayer = Replayer(run)
        for change in [asked(question, replayer.as_it_was, folder) for question in what_if]:
            left = replayer.left(change.case)
            answers.append(Answer(change=change, step_s=run.step_s * left, gain=1.0 - left))
        if advice:
            found = advise(replayer, causes)
    workers = {worker.peer: worker for worker in (*_workers(remote_totals(logs)), *workers_of(run))}
    return Explanation(
        folder=str(folder.root),
        simulated=run.simulated,
        steps=run.steps,
        step_s=run.step_s,
        replayed_s=None if replayer is None else replayer.step_s,
        clock_error_s=run.clock_error_s,
        path=path,
        causes=causes,
        workers=[workers[peer] for peer in sorted(workers)],
        advice=found,
        answers=answers,
        links_measured=replayer is not None and replayer.links_measured,
        epoch=run.epoch,
        account=account_of(logs),
    )


def _totals_only(logs: Logs, reason: UserError) -> Explanation:
    (steps, local), remote = local_totals(logs), remote_totals(logs)
    epoch = last_trained(epochs_of(logs), logs)
    timed = local or {peer: totals for peer, totals in remote.items() if epoch and peer in epoch.members}
    if not timed:
        raise reason if epoch and not {*epoch.members} & {*logs.peers} else too_short(logs.folder)
    return Explanation(
        folder=str(logs.folder.root),
        simulated=False,
        steps=steps,
        step_s=fmean(totals.step_s for totals in timed.values()),
        replayed_s=None,
        clock_error_s=0.0,
        path=(),
        causes=(),
        workers=_workers(remote | local),
        advice=(),
        answers=(),
        epoch=epoch,
        missing=f"{reason.problem}; {reason.hint}" if epoch else reason.problem,
        account=account_of(logs),
    )


def _workers(totals: Mapping[Peer, Spent]) -> list[Worker]:
    return [
        Worker(peer=peer, computing_s=each.computing_s, waiting_s=each.waiting_s, fetching_s=0.0)
        for peer, each in sorted(totals.items())
    ]


def _change(change: Change, step_s: float, gain: float) -> dict[str, Any]:
    return {"what": change.what, "step_s": step_s, "gain": gain, "file": change.file, "lines": change.lines}
