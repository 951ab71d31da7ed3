"""A run's metrics on disk: ``metrics.jsonl``, the journal, and TensorBoard event files if the job asks for them."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, Self

from shoal.analysis.report.journal import CLOSED, Journal
from shoal.errors import UserError
from shoal.processes.logs import objects
from shoal.runtime.worker import Report, RunFolder
from shoal.utils.files import LogFile, write_whole
from shoal.utils.installation import install_command
from shoal.utils.text import to_json

_KEPT = ("step", "eval", "drifting")


class Metrics(ExitStack):
    """Writes one JSON object per ``step`` and ``eval`` report, with its kind. All reports go to the `Journal`.

    A run that resumes or goes back repeats the steps after its checkpoint. Their earlier lines are then dropped, so the
    file has every step once.

    Args:
        folder: gets ``metrics.jsonl``, ``reports.jsonl`` and, with `tensorboard`, ``tensorboard/``.
        resume: keep the existing lines up to the step from which the run resumes.

    Raises:
        UserError: TensorBoard is asked for and not installed.
    """

    def __init__(self, folder: RunFolder, *, tensorboard: bool = False, resume: bool = False) -> None:
        super().__init__()
        self._folder, self._resume = folder, resume
        self._journal = Journal(folder)
        self._files = self.enter_context(ExitStack())
        self._opened = False
        self._step = 0
        self._file: LogFile | None = None
        self._writer_class = _summary_writer() if tensorboard else None
        self._writer: Any = None

    def __enter__(self) -> Self:
        self._journal.begin(resume=self._resume)
        self.callback(self._journal.write, CLOSED, {})
        return self

    def __call__(self, report: Report) -> None:
        self._journal(report)
        if report.kind == "start":
            self._open(report.fields["first_step"])
        elif report.kind in _KEPT:
            step = report.fields["step"]
            if not self._opened or (report.kind == "step" and step <= self._step):
                self._open(step - 1, evaluated=step if self._opened else None)
            if report.kind == "step":
                self._step = step
            if self._file is not None:
                self._file.write(to_json({"kind": report.kind, **report.fields}) + "\n")
            if self._writer is not None:
                with suppress(OSError):
                    self._to_tensorboard(report)

    def _open(self, first_step: int, *, evaluated: int | None = None) -> None:
        """Keep the lines up to `first_step`, and the evaluation of the step `evaluated`, which can come first."""
        self._opened = True
        self._step = first_step
        with suppress(OSError):  # a full disk must not end the run
            self._create_files(first_step, evaluated)
        self._resume = True

    def _create_files(self, first_step: int, evaluated: int | None) -> None:
        path = self._folder.metrics
        kept: dict[tuple[str, int], str] = {}
        for line in objects(path.read_bytes()) if self._resume and path.exists() else ():
            with suppress(KeyError, TypeError):
                if line["step"] <= first_step or (line["kind"], line["step"]) == ("eval", evaluated):
                    kept[line["kind"], line["step"]] = f"{to_json(line)}\n"
        write_whole(path, "".join(kept.values()))
        self._files.close()
        self._file = None  # in case the new one cannot be opened
        self._file = self._files.enter_context(closing(LogFile(path)))
        if self._writer_class is not None:
            purge = {"purge_step": first_step + 1} if self._resume else {}
            made = self._writer_class(log_dir=str(self._folder.root / "tensorboard"), **purge)
            self._writer = made
            self._files.callback(self._close_writer)

    def _close_writer(self) -> None:
        with suppress(OSError):
            self._writer.close()

    def _to_tensorboard(self, report: Report) -> None:
        for name, value in scalars(report).items():
            self._writer.add_scalar(name, value, report.fields["step"])


def scalars(report: Report) -> dict[str, float]:
    """The metrics in `report`, as TensorBoard and trackers name them."""
    where = "train" if report.kind == "step" else "held-out"
    numbers = {name: value for name, value in report.fields.items() if isinstance(value, int | float)}
    return {f"{where}/{name}": value for name, value in numbers.items() if name != "step" and report.kind in _KEPT}


@dataclass(slots=True)
class Reported:
    """The figures that the terminal showed, over all sessions of a run. Each maps the steps done to a value.

    Training figures are means over all workers since the previous report.
    """

    training: dict[int, float] = field(default_factory=dict)
    training_accuracy: dict[int, float] = field(default_factory=dict)
    held_out: dict[int, float] = field(default_factory=dict)
    held_out_accuracy: dict[int, float] = field(default_factory=dict)
    evaluators: dict[int, frozenset[str]] = field(default_factory=dict)
    """With private data, the members whose losses make up the held-out loss."""
    fields: dict[str, dict[int, dict[str, Any]]] = field(default_factory=lambda: {"step": {}, "eval": {}})
    """The reports by kind and step, without their tables of members."""
    abandoned: list[dict[int, dict[str, Any]]] = field(default_factory=list)
    """The progress reports of each stretch that the run has gone back on, and the last one before it."""

    def add(self, kind: str, fields: Mapping[str, Any]) -> None:
        """Count a report. One of an earlier step than the last of its kind shows that the run has gone back."""
        if kind not in self.fields:
            return
        step = int(fields["step"])
        values = {name: float(fields[name]) for name in ("loss", "accuracy") if fields.get(name) is not None}
        if kind == "step" and step <= next(reversed(self.fields[kind]), -1):
            self.go_back(step - 1, evaluated=step)
        elif step < next(reversed(self.fields[kind]), -1):
            self.go_back(step - 1)
        self.fields[kind][step] = {key: value for key, value in fields.items() if not isinstance(value, dict)}
        for name, value in values.items():
            self._series(kind)[name][step] = value
        if kind == "eval" and "members" in fields:
            self.evaluators[step] = frozenset(fields["members"])

    def go_back(self, step: int, *, evaluated: int = 0) -> None:
        """Abandon the figures after `step`, but no evaluation up to the step `evaluated`."""
        stretch = {}
        for kind, last in (("step", step), ("eval", max(step, evaluated))):
            reports = self.fields[kind]
            while next(reversed(reports), last) > last:
                done, fields = reports.popitem()
                for values in self._series(kind).values():
                    values.pop(done, None)
                if kind == "step":
                    stretch[done] = fields
        if stretch:
            self.abandoned.append(dict(islice(reversed(self.fields["step"].items()), 1)) | stretch)

    def _series(self, kind: str) -> dict[str, dict[int, float]]:
        if kind == "step":
            return {"loss": self.training, "accuracy": self.training_accuracy}
        return {"loss": self.held_out, "accuracy": self.held_out_accuracy}

    def comparable_held_out(self) -> dict[int, float]:
        """The held-out losses on the same data as the last one."""
        last = self.evaluators.get(max(self.held_out, default=0))
        return {step: loss for step, loss in self.held_out.items() if self.evaluators.get(step) == last}


def reported(folder: RunFolder) -> Reported:
    """Read ``metrics.jsonl``, skipping malformed lines."""
    found = Reported()
    with suppress(OSError):
        for line in objects(folder.metrics.read_bytes()):
            with suppress(ValueError, TypeError, KeyError):
                found.add(line["kind"], line)
    return found


def _summary_writer() -> Any:
    try:
        from torch.utils.tensorboard import SummaryWriter
    except ImportError as error:
        raise UserError(
            "TensorBoard is not installed",
            key="run.tensorboard",
            value=True,
            hint=f"{install_command('tensorboard')}, or write false",
        ) from error
    return SummaryWriter
