"""A run's metrics on disk: ``metrics.jsonl``, and TensorBoard event files if the job asks for them."""

from __future__ import annotations

import json
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from typing import Any

from shoal.errors import UserError
from shoal.runtime.processes.logs import objects
from shoal.runtime.worker import Report, RunFolder
from shoal.utils.files import LogFile, write_whole
from shoal.utils.installation import install_command
from shoal.utils.text import to_json

_KEPT = ("step", "eval", "drifting")


class Metrics(ExitStack):
    """Writes one JSON object per ``step`` and ``eval`` report, with its kind.

    A resumed run repeats the steps after its checkpoint. Their lines are dropped when its ``start`` report arrives, so
    the file has every step once.

    Args:
        folder: gets ``metrics.jsonl`` and, with `tensorboard`, ``tensorboard/``.
        resume: keep the existing lines up to the step from which the run resumes.

    Raises:
        UserError: TensorBoard is asked for and not installed.
    """

    def __init__(self, folder: RunFolder, *, tensorboard: bool = False, resume: bool = False) -> None:
        super().__init__()
        self._folder, self._resume = folder, resume
        self._opened = False
        self._file: LogFile | None = None
        self._writer_class = _summary_writer() if tensorboard else None
        self._writer: Any = None

    def __call__(self, report: Report) -> None:
        if report.kind == "start":
            self._open(report.fields["first_step"])
        elif report.kind in _KEPT:
            if not self._opened:
                self._open(report.fields["step"] - 1)
            if self._file is not None:
                self._file.write(to_json({"kind": report.kind, **report.fields}) + "\n")
            if self._writer is not None:
                with suppress(OSError):
                    self._to_tensorboard(report)

    def _open(self, first_step: int) -> None:
        self._opened = True
        with suppress(OSError):  # a full disk must not end the run
            self._create_files(first_step)

    def _create_files(self, first_step: int) -> None:
        path = self._folder.metrics
        lines = path.read_bytes().splitlines() if self._resume and path.exists() else []
        kept = [line for line in lines if _step_of(line) <= first_step]
        write_whole(path, b"".join(line + b"\n" for line in kept))
        self._file = self.enter_context(closing(LogFile(path)))
        if self._writer_class is not None:
            purge = {"purge_step": first_step + 1} if self._resume else {}
            made = self._writer_class(log_dir=str(self._folder.root / "tensorboard"), **purge)
            self._writer = made
            self.callback(self._close_writer)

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
    sent_bytes: int = 0
    """By all workers so far."""
    evaluators: dict[int, frozenset[str]] = field(default_factory=dict)
    """With private data, the members whose losses make up the held-out loss."""
    fields: dict[str, dict[int, dict[str, Any]]] = field(default_factory=lambda: {"step": {}, "eval": {}})
    """The whole reports, by kind and step."""

    def comparable_held_out(self) -> dict[int, float]:
        """The held-out losses on the same data as the last one."""
        last = self.evaluators.get(max(self.held_out, default=0))
        return {step: loss for step, loss in self.held_out.items() if self.evaluators.get(step) == last}


def reported(folder: RunFolder) -> Reported:
    """Read ``metrics.jsonl``, skipping malformed lines."""
    found = Reported()
    series = {
        "step": {"loss": found.training, "accuracy": found.training_accuracy},
        "eval": {"loss": found.held_out, "accuracy": found.held_out_accuracy},
    }
    with suppress(OSError):
        for line in objects(folder.metrics.read_bytes()):
            with suppress(ValueError, TypeError, KeyError):
                for name, values in series[line["kind"]].items():
                    if line.get(name) is not None:
                        values[int(line["step"])] = float(line[name])
                found.fields[line["kind"]][int(line["step"])] = line
                if line["kind"] == "eval" and "members" in line:
                    found.evaluators[int(line["step"])] = frozenset(line["members"])
                if line["kind"] == "step":
                    found.sent_bytes = int(line["sent_bytes"])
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


def _step_of(line: bytes) -> float:
    """The step of a line; infinite for a torn line, so that it is dropped."""
    try:
        return json.loads(line)["step"]
    except ValueError, KeyError, TypeError:
        return float("inf")
