"""Metrics of a run on disk: ``metrics.jsonl``, and TensorBoard's event files where the job asks for them."""

from __future__ import annotations

import json
from contextlib import ExitStack, closing
from typing import Any

from shoal.errors import UserError
from shoal.runtime.worker import Report, RunFolder
from shoal.utils.files import Notes, write_whole
from shoal.utils.text import to_json

_KEPT = ("step", "eval", "drifting")


class Metrics(ExitStack):
    """Writes one JSON object per ``step`` and ``eval`` report, with its kind.

    A run that continues from a checkpoint does some steps again: when its ``start`` report comes, the lines of those
    steps are dropped, so every step is in the file once.

    Args:
        folder: gets ``metrics.jsonl`` and, with `tensorboard`, ``tensorboard/``.
        resume: keep what is there, up to the step that the run resumes from.

    Raises:
        UserError: TensorBoard is asked for and not installed.
    """

    def __init__(self, folder: RunFolder, *, tensorboard: bool = False, resume: bool = False) -> None:
        super().__init__()
        self._folder, self._resume = folder, resume
        self._file: Notes | None = None
        self._writer_class = _summary_writer() if tensorboard else None
        self._writer: Any = None

    def __call__(self, report: Report) -> None:
        if report.kind == "start":
            self._open(report.fields["first_step"])
        elif report.kind in _KEPT:
            if self._file is None:
                self._open(0)
            assert self._file is not None
            self._file.write(to_json({"kind": report.kind, **report.fields}) + "\n")
            if self._writer is not None:
                self._to_tensorboard(report)

    def _open(self, first_step: int) -> None:
        path = self._folder.metrics
        lines = path.read_bytes().splitlines() if self._resume and path.exists() else []
        kept = [line for line in lines if _step_of(line) <= first_step]
        write_whole(path, b"".join(line + b"\n" for line in kept))
        self._file = self.enter_context(closing(Notes(path)))
        if self._writer_class is not None:
            purge = {"purge_step": first_step + 1} if self._resume else {}
            made = self._writer_class(log_dir=str(self._folder.root / "tensorboard"), **purge)
            self._writer = self.enter_context(made)

    def _to_tensorboard(self, report: Report) -> None:
        step = report.fields["step"]
        where = "train" if report.kind == "step" else "held-out"
        for name, value in report.fields.items():
            if name != "step" and isinstance(value, int | float):
                self._writer.add_scalar(f"{where}/{name}", value, step)


def _summary_writer() -> Any:
    try:
        from torch.utils.tensorboard import SummaryWriter
    except ImportError as error:
        raise UserError(
            "TensorBoard is not installed",
            key="run.tensorboard",
            value=True,
            hint="install shoal[tensorboard], or write false",
        ) from error
    return SummaryWriter


def _step_of(line: bytes) -> float:
    """The step of a line; a torn line is of no step that could be kept."""
    try:
        return json.loads(line)["step"]
    except (ValueError, KeyError, TypeError):
        return float("inf")
