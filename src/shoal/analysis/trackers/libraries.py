"""The calls of each tracker's library. Every library takes its account and store from its own environment variables."""

from __future__ import annotations

import importlib
import os
import secrets
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

Metrics = Mapping[str, float]


@dataclass(frozen=True, slots=True, kw_only=True)
class Experiment:
    """A run of Shoal. `identifier` is its name in the tracker, if it is resumed."""

    project: str
    name: str
    folder: Path
    settings: Mapping[str, Any]
    identifier: str | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Session:
    """An open run of a tracker. `location` tells the user where to find it. `finish` takes the exit status."""

    identifier: str
    location: str
    log: Callable[[int, Metrics], object]
    finish: Callable[[int], object]


def _wandb(experiment: Experiment) -> Session:
    """Its own step must grow, and a resumed run repeats some, so the charts use a metric as their axis."""
    wandb: Any = importlib.import_module("wandb")
    run = wandb.init(
        project=os.environ.get("WANDB_PROJECT", experiment.project),
        name=os.environ.get("WANDB_NAME", experiment.name),
        id=experiment.identifier,
        resume="allow",
        dir=os.environ.get("WANDB_DIR", experiment.folder),
        settings=wandb.Settings(console="off", disable_git=True, save_code=False, x_disable_meta=True),
    )
    run.config.update(dict(experiment.settings), allow_val_change=True)
    run.define_metric("*", step_metric="step")
    return Session(
        identifier=run.id,
        location=f"offline, in {Path(run.dir).parent}" if run.offline else run.url,
        log=lambda step, metrics: run.log({"step": step, **metrics}),
        finish=lambda status: run.finish(exit_code=status),
    )


def _trackio(experiment: Experiment) -> Session:
    """It knows a run by its name, and has no status."""
    trackio: Any = importlib.import_module("trackio")
    name = experiment.identifier or f"{experiment.name}-{secrets.token_hex(2)}"
    trackio.init(project=experiment.project, name=name, config=dict(experiment.settings), resume="allow")
    return Session(
        identifier=name,
        location=f"the run {name}; to see it: trackio show --project {experiment.project}",
        log=lambda step, metrics: trackio.log(dict(metrics), step=step),
        finish=lambda status: trackio.finish(),
    )


def _mlflow(experiment: Experiment) -> Session:
    """Its parameters cannot change, so a resumed run adds only new ones."""
    mlflow: Any = importlib.import_module("mlflow")
    if not os.environ.keys() & {"MLFLOW_EXPERIMENT_NAME", "MLFLOW_EXPERIMENT_ID"}:
        mlflow.set_experiment(experiment.project)
    run = mlflow.start_run(run_id=experiment.identifier, run_name=experiment.name)
    mlflow.log_params({key: value for key, value in experiment.settings.items() if key not in run.data.params})
    return Session(
        identifier=run.info.run_id,
        location=f"the run {experiment.name}, with the ID {run.info.run_id}",
        log=lambda step, metrics: mlflow.log_metrics(dict(metrics), step=step),
        finish=lambda status: mlflow.end_run(_mlflow_status(status)),
    )


def _mlflow_status(exit_status: int) -> str:
    if exit_status > 128:
        return "KILLED"
    return "FAILED" if exit_status else "FINISHED"


LIBRARIES: Mapping[str, Callable[[Experiment], Session]] = {"wandb": _wandb, "trackio": _trackio, "mlflow": _mlflow}
