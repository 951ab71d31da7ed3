"""`finetune`: ``shoal finetune`` as one call, for scripts and notebooks.

Training, exporting and answering run in processes of their own. The caller therefore needs no ``__main__`` guard, keeps
its event loop and signal handlers, and holds no copy of the model afterwards.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from shoal.analysis.report.metrics import reported
from shoal.analysis.report.samples import Preview
from shoal.analysis.report.summary import Summary
from shoal.core.state import checkpoint
from shoal.errors import ShoalError, UserError
from shoal.integrations import in_memory
from shoal.runtime.launch.preparation import finetuning, job_writing
from shoal.runtime.launch.preparation.resuming import last_ended
from shoal.utils import toml
from shoal.utils.imports import module_command
from shoal.utils.system import interrupt, kill_group, own_group

PathLike = str | os.PathLike[str]
Data = PathLike | Iterable[PathLike] | Iterable[Mapping[str, Any]] | Mapping[str, Any]
"""Files, folders or globs; or texts or records, such as a list of dicts, a pandas table, or a ``Dataset`` or
``DatasetDict`` of the `datasets` library."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Finetuned:
    """A finished run of `finetune`.

    Args:
        folder: the run's folder, for commands such as ``shoal report``.
        job: the job file that was written.
        loss_before, loss: on held-out data, before training and of the checkpoint that is used, which is the best
            one; None without such data.
        accuracy: on held-out data, from 0 to 1, for classifiers and DPO.
    """

    folder: Path
    job: Path
    steps: int
    loss_before: float | None
    loss: float | None
    accuracy: float | None

    def answer(self, prompt: str, *, max_tokens: int = 256) -> str:
        """The trained model's most likely answer to `prompt`, or a classifier's label. Each call loads the model anew.

        Raises:
            ShoalError: the checkpoint cannot be read.
        """
        arguments = ["chat", str(self.folder), "--max-tokens", str(max_tokens), "--temperature", "0", "--json"]
        reply = _last_object([*arguments, "--", prompt])
        return str(reply["labels"][0]["label"] if "labels" in reply else reply["text"])

    def export(self, out: PathLike | None = None, *, merge: bool = False) -> Path:
        """Write the adapter or the model for ``from_pretrained``, by default into the run's folder; return the folder.

        Args:
            merge: merge an adapter into its base model.

        Raises:
            UserError: the folder holds a model already, or cannot be written.
        """
        target = Path(out) if out is not None else self.folder / "export"
        _last_object(["export", str(self.folder), f"--out={target}", "--json", *["--merge"] * merge])
        return target


def finetune(
    model: PathLike,
    data: Data,
    *,
    validation: Data | None = None,
    task: str | None = None,
    system: str | None = None,
    epochs: float | None = None,
    steps: int | None = None,
    settings: Mapping[str, Any] | None = None,
    host: bool = False,
    workers: int | None = None,
    resume: bool = False,
    runs: PathLike = "runs",
) -> Finetuned:
    """Fine-tune `model` on `data`, printing the chosen settings and the progress.

    An interrupt saves a checkpoint before `KeyboardInterrupt` is raised; the same call with ``resume=True`` continues.

    Args:
        model: a name on the Hugging Face Hub, or the folder of a model or adapter.
        data: records that are given in memory are written to a file in `runs`.
        validation: the data to evaluate on (default: 5 % of `data`).
        task: by default it follows from the model and the data.
        system: the system prompt for training, and later for answering.
        epochs, steps: the length of the run; give at most one.
        settings: values for any keys of a job file, as in ``{"optimizer.lr": 1e-4}``.
        host: print an invitation with which other machines join.
        workers: on this machine (default: one per GPU, or 1).

    Raises:
        UserError: the model, the data or a setting cannot be used.
        ShoalError: training failed.
    """
    runs = Path(runs)
    data, own_validation = in_memory.splits_of(data)
    validation = own_validation if validation is None else validation
    held_out = None if validation is None else in_memory.paths_of(validation, runs)
    given = {"data.validation": held_out, "model.task": task, "run.epochs": epochs, "run.steps": steps}
    given["data.system"] = system
    overrides = [_override(key, value) for key, value in {**given, **(settings or {})}.items() if value is not None]
    chosen = finetuning.choose(
        os.fspath(model),
        in_memory.paths_of(data, runs),
        overrides,
        pooled=host,
        workers=workers,
        resumed_in=runs if resume else None,
        class_names=in_memory.class_names(data),
    )
    file = job_writing.write_job(chosen)
    _show("\n".join(job_writing.describe(chosen, file)) + "\n")
    Preview.of(finetuning.chosen_job(chosen)).show()
    workers = workers or (None if host else finetuning.default_workers(chosen))
    options = [f"--runs={runs}", *["--resume"] * resume, *[f"--workers={workers}"] * (workers is not None)]
    _run(["host" if host else "train", str(file), *options], _show)
    name = next(setting.value for setting in chosen if setting.key == "name")
    folder = last_ended(runs, f"{name}-open" if host else name)
    if folder is None or (summary := Summary.read(folder)) is None:
        raise ShoalError(f"the run ended without a summary in {runs}")
    metrics = reported(folder)
    best_step = checkpoint.best_step(folder.checkpoints) if summary.best_checkpoint else None
    return Finetuned(
        folder=folder.root.resolve(),
        job=file.resolve(),
        steps=summary.step,
        loss_before=summary.held_out_before,
        loss=summary.held_out_loss if best_step is None else metrics.held_out.get(best_step),
        accuracy=summary.held_out_accuracy if best_step is None else metrics.held_out_accuracy.get(best_step),
    )


def _override(key: str, value: Any) -> str:
    try:
        return f"{key}={toml.inline(os.fspath(value) if isinstance(value, os.PathLike) else value)}"
    except TypeError:
        hint = "give text, a number, a list or a dict"
        raise UserError("a job file cannot hold this value", key=key, value=value, hint=hint) from None


def _show(text: str) -> None:
    """Write to Python's standard output, which in a notebook is not the process's."""
    sys.stdout.write(text)
    sys.stdout.flush()


def _last_object(arguments: Sequence[str]) -> dict[str, Any]:
    lines = list[str]()
    _run(arguments, lines.append)
    return json.loads(next(line for line in reversed(lines) if line.startswith("{")))


def _run(arguments: Sequence[str], on_line: Callable[[str], object]) -> None:
    """Run a command of Shoal in a session of its own, so that an interrupt reaches it exactly once, from here."""
    messages = deque[str](maxlen=1)
    with subprocess.Popen(
        module_command("shoal", *arguments),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        encoding="utf-8",
        errors="replace",
        env={**os.environ, "PYTHONUNBUFFERED": "1", "PYTHONIOENCODING": "utf-8"},
        **own_group(),
    ) as process:
        assert process.stdout is not None
        try:
            for line in process.stdout:
                on_line(line)
                messages.extend([line.removeprefix("shoal: ").strip()] * line.startswith("shoal: "))
        except BaseException:
            interrupt(process)
            try:
                for line in process.stdout:  # the command has deadlines of its own
                    on_line(line)
            finally:
                kill_group(process.pid)
            raise
    if process.returncode:
        message = messages[0] if messages else f"`shoal {arguments[0]}` ended with status {process.returncode}"
        raise UserError(message) if process.returncode == UserError.exit_status else ShoalError(message)
