"""Scores a language model on the tasks of lm-evaluation-harness, which reads it as an export."""

from __future__ import annotations

import io
import logging
import math
import tempfile
import textwrap
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, redirect_stderr, redirect_stdout
from importlib.util import find_spec
from pathlib import Path
from statistics import fmean
from typing import Any
from unittest.mock import patch

from shoal.core.tasks import load_task
from shoal.devices import hardware
from shoal.errors import Notice, UserError
from shoal.evaluation.metrics import RESAMPLES
from shoal.evaluation.texts import predicts_text
from shoal.export import export, task_scores
from shoal.export.task_scores import TaskScore, TaskScores
from shoal.inference.exporting import export_run
from shoal.job import Job, published
from shoal.models import hugging_face
from shoal.preparation.prepare import read
from shoal.runtime.worker import RunFolder
from shoal.utils import schema
from shoal.utils.installation import install_command
from shoal.utils.waiting import waiting

OPTION = "--tasks"
CPU_BATCH = 8
CAUSE_CHARACTERS = 160
ACCURACIES = ("acc", "acc_norm", "acc_bytes", "acc_mutual_info")
"""The metrics of multiple choice that guessing has a known value for."""


def tasks_in(text: str) -> list[str]:
    """The names and files in the value of ``--tasks``.

    Raises:
        UserError: there are none, or the harness is not installed.
    """
    tasks = [*dict.fromkeys(filter(None, map(str.strip, text.split(","))))]
    if not tasks:
        raise UserError("it names no task", key=OPTION, value=text, hint="write e.g. hellaswag,arc_easy")
    for library, extra in (("transformers", "hf"), ("lm_eval", "eval")):
        if find_spec(library) is None:
            raise UserError(f"it needs {library}", key=OPTION, hint=install_command(extra))
    return tasks


def score_run(
    folder: RunFolder, tasks: Sequence[str], *, step: int | None, peer: str | None, limit: int | None, silent: bool
) -> TaskScores:
    """Score a checkpoint, and add the result to those that the run's report and model card show.

    Raises:
        UserError: a task cannot be run, or the run has no language model of transformers.
    """
    job = read(folder).job
    if not (predicts_text(job) and job.model.uses_transformers):
        problem = f"the run has no language model of transformers, but one for the task {load_task(job).name}"
        raise UserError(problem, key=OPTION, hint="leave it out")
    saved = export.chosen(folder.checkpoints, step)
    manager = _manager(tasks, silent=silent)
    try:
        with tempfile.TemporaryDirectory(prefix=".", dir=folder.root) as out:
            with waiting("writing the model", silent=silent), warnings.catch_warnings(action="ignore", category=Notice):
                merge = job.model.adapt.name != "none"
                export_run(folder.root, out=out, step=saved.step, peer=peer, layout="huggingface", merge=merge)
            scores = _scores(Path(out), tasks, manager, limit=limit, silent=silent)
        result = TaskScores(step=saved.step, digest=saved.digest, scores=scores)
        task_scores.add(folder, result)
    except OSError as error:
        hint = "free some space, or copy the run to a folder that you can write"
        raise UserError(f"cannot write: {error.strerror}", file=str(folder.root), hint=hint) from error
    return result


def score_model(job: Job, tasks: Sequence[str], *, limit: int | None, silent: bool) -> TaskScores:
    """Those of the job's pretrained model. Errors as for `score_run`."""
    if job.model.adapt.initial is not None:
        raise UserError("it is an adapter", key="MODEL", hint="name its run, or a merged model")
    manager = _manager(tasks, silent=silent)
    with waiting("reading the model", silent=silent):
        folder = published.model_folder(job, weights=True)
    return TaskScores(step=None, scores=_scores(folder, tasks, manager, limit=limit, silent=silent))


def _manager(tasks: Sequence[str], *, silent: bool) -> Any:
    """The harness's index of tasks. Raises a `UserError` unless it has all of these."""
    names = [task for task in tasks if not Path(task).is_file()]
    if missing := [name for name in names if name.endswith((".yaml", ".yml"))]:
        raise UserError("no such file", key=OPTION, value=missing[0], hint="name a task, or its YAML file")
    with waiting("finding the tasks", silent=silent), _harness():
        from lm_eval.tasks import TaskManager

        manager = TaskManager(include_defaults=bool(names))
    if unknown := [name for name in names if name not in manager.all_tasks]:
        raise UserError(
            "no such task", key=OPTION, value=unknown[0], hint=schema.nearest(unknown[0], manager.all_tasks)
        )
    return manager


def _scores(model: Path, tasks: Sequence[str], manager: Any, *, limit: int | None, silent: bool) -> list[TaskScore]:
    """The harness shows its own progress."""
    gpu = next(iter(hardware.gpus()), None)
    with waiting("loading the model", silent=silent), _harness(), hugging_face.loading_locally():
        from lm_eval import evaluator
        from lm_eval.models.huggingface import HFLM

        device = "cpu" if gpu is None else f"{gpu.kind}:{gpu.index}"
        loader: Any = HFLM  # its decorator hides the signature
        scored = loader(pretrained=str(model.resolve()), device=device, batch_size=CPU_BATCH if gpu is None else "auto")
    scores = list[TaskScore]()
    for task in tasks:
        # Its record of the environment is not used, takes seconds, and has git complain outside a repository.
        unrecorded = patch.multiple(evaluator, get_git_commit_hash=lambda: None, add_env_info=lambda results: None)
        with _harness(task), unrecorded, redirect_stderr(io.StringIO()) if silent else nullcontext():
            results: Any = evaluator.simple_evaluate(
                scored, tasks=[task], task_manager=manager, limit=limit, bootstrap_iters=RESAMPLES
            )
        scores += _rows(results)
    return scores


def _rows(results: Mapping[str, Any]) -> Iterator[TaskScore]:
    """The metrics of each task. A group that has some of its own stands for its tasks."""
    children: Mapping[str, Sequence[str]] = results.get("group_subtasks", {})

    def leaves(name: str) -> list[str]:
        return [leaf for child in children.get(name) or () for leaf in leaves(child)] or [name]

    metrics = {name: _metrics(values) for name, values in results["results"].items()}
    summed_up = {child for name, each in children.items() if metrics.get(name) for child in each}
    for name in (name for name in metrics if name not in summed_up):
        counts = [results["n-samples"][leaf] for leaf in leaves(name)]
        is_choice = all(results["configs"][leaf]["output_type"] == "multiple_choice" for leaf in leaves(name))
        samples = [sample for leaf in leaves(name) for sample in results["samples"][leaf]] if is_choice else []
        for metric, (value, error) in metrics[name].items():
            yield TaskScore(
                task=name,
                metric=metric,
                value=value,
                error=error,
                chance=fmean(map(_chance, samples)) if samples and metric in ACCURACIES else None,
                samples=sum(count["effective"] for count in counts),
                available=sum(count["original"] for count in counts),
            )


def _metrics(values: Mapping[str, Any]) -> dict[str, tuple[float, float | None]]:
    """Each metric with its standard error. The harness names them ``METRIC,FILTER`` and ``METRIC_stderr,FILTER``."""

    def number(value: object) -> float | None:
        return float(value) if isinstance(value, int | float) and math.isfinite(value) else None

    metrics = dict[str, tuple[float, float | None]]()
    for key, value in values.items():
        metric, _, kept = key.partition(",")
        if kept and not metric.endswith("_stderr") and (known := number(value)) is not None:
            name = metric if kept == "none" else f"{metric}, {kept}"
            metrics[name] = known, number(values.get(f"{metric}_stderr,{kept}"))
    return metrics


def _chance(sample: Mapping[str, Any]) -> float:
    """A question has one request for each choice, or two for the mutual information."""
    return (1 + ("acc_mutual_info" in sample)) / len(sample["arguments"])


@contextmanager
def _harness(task: str | None = None) -> Iterator[None]:
    """The context in which the harness prints nothing but its progress, and its failures are one line."""
    logs = [logging.getLogger(name) for name in ("lm_eval", "datasets", "huggingface_hub")]
    levels = [log.level for log in logs]
    for log in logs:
        log.setLevel(logging.CRITICAL)
    try:
        with redirect_stdout(io.StringIO()), hugging_face.quiet():
            yield
    except UserError:
        raise
    except Exception as error:  # a task runs templates, downloads and its own code
        cause = textwrap.shorten(f"{type(error).__name__}: {error}", CAUSE_CHARACTERS, placeholder=" …")
        hint = "check the task's file" if task and Path(task).is_file() else "its data must be reachable on the Hub"
        problem = f"lm-evaluation-harness has failed ({cause})"
        raise UserError(problem, key=OPTION, value=task, hint=hint if task else "") from error
    finally:
        for log, level in zip(logs, levels, strict=True):
            log.setLevel(level)
