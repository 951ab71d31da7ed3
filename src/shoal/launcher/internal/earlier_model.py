"""Finds the model that ``shoal pretrain --from`` names. A run's model is copied, so that the run may change or go."""

from __future__ import annotations

import re
import warnings
from dataclasses import dataclass
from pathlib import Path

from shoal.core.tasks import load_task
from shoal.errors import Notice, UserError
from shoal.hub import repositories
from shoal.inference.exporting import export_run
from shoal.launcher.model_source import is_model
from shoal.preparation import model_kinds
from shoal.preparation.pretraining.earlier_run import EarlierRun
from shoal.preparation.pretraining.phases import OPTION
from shoal.runtime.worker import RunFolder
from shoal.utils.files import making_folder

FOLDER = "models"
"""In the folder of runs."""


@dataclass(frozen=True, slots=True)
class EarlierModel:
    """A value for ``model.pretrained``, and the run that has trained it, if that was named."""

    name: str
    run: EarlierRun | None = None


def earlier_model(source: str, step: int | None, runs: Path) -> EarlierModel:
    """For a run, a model's folder or a name on the Hub.

    Raises:
        UserError: there is no such model, or `step` does not suit it.
    """
    path = Path(source).expanduser()
    if is_model(source):
        if step is not None:
            raise UserError("only a run has checkpoints", key="--from-step", value=step, hint="leave it out")
        if (path / repositories.ADAPTER_CONFIG).is_file():
            hint = "name its run, or the folder that `shoal export --merge` writes"
            raise UserError("it holds an adapter, not a model", key=OPTION, value=source, hint=hint)
        model_kinds.check_weights(source)
        return EarlierModel(path.as_posix() if source.startswith("~") else source)
    try:
        folder = RunFolder.at(path)
    except UserError as error:
        problem = "neither a run nor a model" if path.exists() else "no such run, folder or name on the Hub"
        hint = "name a run such as runs/books, a model's folder, or OWNER/NAME"
        raise UserError(problem, key=OPTION, value=source, hint=hint) from error
    run = EarlierRun.at(folder, step)
    return EarlierModel(_copy(run, runs).as_posix(), run)


def _copy(run: EarlierRun, runs: Path) -> Path:
    """The folder with the run's model in float32. It is named after the checkpoint, and written once."""
    job = run.job
    if not ((job.model.is_pretraining or job.model.pretrained) and load_task(job).causal):
        problem = "the run has trained no language model of transformers"
        raise UserError(problem, key=OPTION, value=str(run.folder.root), hint="name a run of `shoal pretrain`")
    folder = runs / FOLDER / f"{re.sub(r'[^\w-]', '-', job.name)}-{run.saved.step}-{run.saved.digest[:8]}"
    if not folder.is_dir():
        with making_folder(folder) as out, warnings.catch_warnings(action="ignore", category=Notice):
            merge = job.model.adapt.name != "none"
            export_run(run.folder.root, out=out, step=run.saved.step, merge=merge, dtype="float32", check=False)
    return folder
