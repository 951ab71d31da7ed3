"""Evaluates a run's model, and stores the result in its folder."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from shoal.core import loading, prompts
from shoal.core.raw_text import learns_raw_text
from shoal.core.tasks import load_task
from shoal.errors import UserError
from shoal.evaluation import classifiers, generators, results, samples, texts
from shoal.evaluation.results import HELD_OUT, Evaluation, Prediction
from shoal.inference.answer_weights import Use
from shoal.inference.answering import ModelSource
from shoal.utils.progress import Tell

Result = tuple[str, Evaluation, Sequence[Prediction]]
"""The name of an evaluation's folder, and its contents."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredEvaluation:
    """An evaluation, and the file that has its predictions. Raw text has none."""

    evaluation: Evaluation
    predictions: Path | None

    def to_json(self) -> dict[str, Any]:
        return self.evaluation.to_json() | ({} if self.predictions is None else {"predictions": str(self.predictions)})


def evaluate_run(
    source: ModelSource,
    data: Sequence[str],
    tell: Tell,
    *,
    limit: int | None,
    max_tokens: int | None,
    text_only: bool = False,
    sequence: int | None = None,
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
    evaluations = source.prepared.folder.evaluations
    try:
        evaluations.mkdir(exist_ok=True)
    except OSError as error:
        hint = "copy the run to a folder that you can write"
        raise UserError(f"cannot write: {error.strerror}", file=str(evaluations), hint=hint) from error
    on_samples = partial(_on_samples, source, data, tell, limit=limit, max_tokens=max_tokens, text_only=text_only)
    files = samples.text_files(job, data) if data and texts.predicts_text(job) else []
    are_documents = bool(files) and texts.are_documents(files, job)
    if sequence is not None and not are_documents:
        raise UserError("it applies only to text files in DATA", key="--sequence", hint="leave it out")
    on_text = partial(_on_text, source, files, tell, limit=limit, sequence=sequence)
    if not files:
        is_text = not data and texts.predicts_text(job) and learns_raw_text(job, loading.outline(job))
        result = on_text() if is_text else on_samples()
    elif are_documents:
        result = on_text()
    else:
        try:
            result = on_samples()
        except samples.NoAnswersError:
            result = on_text()
    name, evaluation, predictions = result
    folder = evaluations / name
    folder.mkdir(exist_ok=True)
    results.write(folder, evaluation, predictions)
    return StoredEvaluation(evaluation=evaluation, predictions=folder / results.PREDICTIONS if predictions else None)


def _on_samples(
    source: ModelSource, data: Sequence[str], tell: Tell, *, limit: int | None, max_tokens: int | None, text_only: bool
) -> Result:
    job = source.prepared.job
    chosen = samples.from_files(job, data, text_only=text_only) if data else samples.held_out(job)
    if load_task(job).classifies:
        return chosen.folder_name, *classifiers.evaluate(source, chosen, tell, limit=limit)
    return chosen.folder_name, *generators.evaluate(source, chosen, tell, limit=limit, max_tokens=max_tokens)


def _on_text(
    source: ModelSource, files: Sequence[Path], tell: Tell, *, limit: int | None, sequence: int | None
) -> Result:
    """Without `files`, the run's held-out text is scored."""
    job = source.prepared.job
    if source.stages:
        raise UserError("raw text is scored on this machine alone", key="--stages", hint="leave it out")
    tokenizer = prompts.tokenizer_of(job)
    if files:
        is_raw = learns_raw_text(job, loading.outline(job))
        sequence = texts.window_length(job, sequence, default=job.data.sequence if is_raw else texts.LONGEST_WINDOW)
        text = texts.text_in(files, samples.name_of(files), job, tokenizer, sequence=sequence, limit=limit)
    else:
        text = texts.held_out_text(job, tokenizer, limit)
    tell(0, 0, "loading the model")
    local = source.local(Use.EVALUATION)
    notes = list[str]()
    evaluation = texts.evaluate(local, text, tell, models=generators.models_of(job, local, notes), step=local.step)
    evaluation = evaluation.model_copy(update={"notes": [*evaluation.notes, *notes]})
    return samples.folder_name_of(files) if files else HELD_OUT, evaluation, ()
