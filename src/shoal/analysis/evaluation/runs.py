"""Evaluates a run's model, and stores the result in its folder."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from shoal.analysis.evaluation import classifiers, generators, results, samples
from shoal.core.tasks import load_task
from shoal.errors import UserError
from shoal.inference.answering import ModelSource
from shoal.utils.progress import Tell


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredEvaluation:
    """An evaluation, and the file that has its predictions."""

    evaluation: results.Evaluation
    predictions: Path

    def to_json(self) -> dict[str, Any]:
        return self.evaluation.model_dump(exclude={"format", "examples"}) | {"predictions": str(self.predictions)}

    def lines(self) -> list[str]:
        evaluation = self.evaluation
        lines = [evaluation.title(), "", *evaluation.score_table().lines()]
        if (matrix := evaluation.confusion_table()) is not None:
            lines += ["", *matrix.lines()]
        return [*lines, "", *evaluation.notes]


def evaluate_run(
    source: ModelSource,
    data: Sequence[str],
    tell: Tell,
    *,
    limit: int | None,
    max_tokens: int | None,
    text_only: bool = False,
) -> StoredEvaluation:
    """Score the base model and the trained one on the files `data`, or else on the run's held-out data.

    Raises:
        UserError: the task has nothing to score, or the data does not suit it.
    """
    job = source.prepared.job
    task = load_task(job)
    if not (task.classifies or task.generates):
        hint = "the run's summary has its held-out loss"
        raise UserError("it has neither answers nor classes to score", key="model.task", value=task.name, hint=hint)
    if task.classifies and max_tokens is not None:
        raise UserError("a classifier writes no tokens", key="--max-tokens", hint="leave it out")
    chosen = samples.from_files(job, data, text_only=text_only) if data else samples.held_out(job)
    evaluations = source.prepared.folder.evaluations
    try:
        evaluations.mkdir(exist_ok=True)
    except OSError as error:
        hint = "copy the run to a folder that you can write"
        raise UserError(f"cannot write: {error.strerror}", file=str(evaluations), hint=hint) from error
    if task.classifies:
        evaluation, predictions = classifiers.evaluate(source, chosen, tell, limit=limit)
    else:
        evaluation, predictions = generators.evaluate(source, chosen, tell, limit=limit, max_tokens=max_tokens)
    folder = evaluations / chosen.folder_name
    folder.mkdir(exist_ok=True)
    results.write(folder, evaluation, predictions)
    return StoredEvaluation(evaluation=evaluation, predictions=folder / results.PREDICTIONS)
