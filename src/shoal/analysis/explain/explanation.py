"""All that is said of one run."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from shoal.analysis.explain.advice import Advice, advise
from shoal.analysis.explain.causes import Cause, Worker, causes_of, graph_of, workers_of
from shoal.analysis.explain.change import Change, asked
from shoal.analysis.explain.elastic import company
from shoal.analysis.explain.graph import Piece
from shoal.analysis.explain.recorded import recorded
from shoal.analysis.explain.resimulation import Replayer
from shoal.errors import UserError
from shoal.runtime.launch.log_reader import Logs
from shoal.runtime.worker import RunFolder


@dataclass(frozen=True, slots=True, kw_only=True)
class Answer:
    """To one "what if": what a step would take. `gain` is the share of its time that is saved, below 0 if it is
    longer."""

    change: Change
    step_s: float
    gain: float

    @property
    def by(self) -> str:
        """How it was found."""
        return "replay" if self.change.case.same else "rehearsal with measured durations"


@dataclass(frozen=True, slots=True, kw_only=True)
class Explanation:
    """Where the time of a run went.

    Args:
        steps: that are looked at.
        step_s: what one took, a mean over them and the workers.
        replayed_s: the same by the replay; None where nothing was asked of it.
        clock_error_s: by how much moments of different workers may be off; 0 in virtual time.
        path: what the end of these steps waited for, without a gap; empty for a run with friends, whose members have
            only told how they spend their time.
        causes: what the pieces of `path` add up to in a step, the largest first.
        advice: what would help, the most first.
        links_measured: the replay has the link speeds that the run's messages showed, not those of its cluster file.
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

    def to_json(self) -> dict[str, Any]:
        """Ready for JSON."""
        seconds = sum(cause.seconds for cause in self.causes) or 1.0
        return {
            "run": self.folder,
            "simulated": self.simulated,
            "steps": {"first": self.steps[0], "last": self.steps[-1], "count": len(self.steps)},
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


def explain(
    folder: RunFolder,
    *,
    what_if: Sequence[str] = (),
    advice: bool = True,
    tell: Callable[[str], None] = lambda doing: None,
) -> Explanation:
    """Why the run in `folder` took as long as it did.

    Args:
        what_if: questions such as ``"link A-B 2x"``.
        advice: look for what would help, which takes some seconds.
        tell: told what is being done.

    Raises:
        UserError: it is no run, or too short; or a question cannot be answered.
    """
    tell("reading the logs")
    logs = Logs(folder)
    if logs.open:
        if what_if:
            hint = "leave it out; without it you see what each member did"
            raise UserError("a run with friends cannot be run again", key="--what-if", value=what_if[0], hint=hint)
        return _of_company(logs)
    run = recorded(folder, logs)
    begin, end, last = run.window
    path = graph_of(run).critical_path(begin, end, last)
    steps = run.steps[-1] - run.steps[0] + 1
    causes, again, found, answers = causes_of(path, steps), None, [], []
    if advice or what_if:
        tell("running it again")
        again = Replayer(run)
        questions = [asked(question, again.as_it_was, folder) for question in what_if]
        for change in questions:
            left = again.left(change.case)
            answers.append(Answer(change=change, step_s=run.step_s * left, gain=1.0 - left))
        if advice:
            tell("looking for what would help")
            found = advise(again, causes)
    return Explanation(
        folder=str(folder.root),
        simulated=run.simulated,
        steps=run.steps,
        step_s=run.step_s,
        replayed_s=None if again is None else again.step_s,
        clock_error_s=run.clock_error_s,
        path=path,
        causes=causes,
        workers=workers_of(run, steps),
        advice=found,
        answers=answers,
        links_measured=again is not None and again.links_measured,
    )


def _of_company(logs: Logs) -> Explanation:
    steps, step_s, workers = company(logs)
    return Explanation(
        folder=str(logs.folder.root),
        simulated=False,
        steps=steps,
        step_s=step_s,
        replayed_s=None,
        clock_error_s=0.0,
        path=(),
        causes=(),
        workers=workers,
        advice=(),
        answers=(),
    )


def _change(change: Change, step_s: float, gain: float) -> dict[str, Any]:
    return {"what": change.what, "step_s": step_s, "gain": gain, "file": change.file, "lines": change.lines}
