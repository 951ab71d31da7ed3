"""Evaluates a language model that has no run: one on the Hub, or the folder of a model or an adapter."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from shoal.core import prompts
from shoal.core.tasks import load_task
from shoal.errors import UserError
from shoal.evaluation import harness, samples, texts
from shoal.evaluation.results import MODEL, Evaluation
from shoal.export.task_scores import TaskScores
from shoal.inference.answer_weights import Use
from shoal.inference.local_model import LocalModel
from shoal.job import Job, published
from shoal.job.job import from_source
from shoal.utils import toml
from shoal.utils.files import Source
from shoal.utils.progress import Tell

_ARGUMENT = "MODEL"


def evaluate_model(
    model: str, data: Sequence[str], tell: Tell, *, limit: int | None, sequence: int | None
) -> Evaluation:
    """The loss and the bits per byte of `model` on the text in `data`.

    Raises:
        UserError: the model cannot be loaded or predicts no text, or the data has none.
    """
    if not data:
        raise UserError("a model has no held-out text", key=samples.DATA, hint="name a text file after it")
    with _naming(model):
        job = _job_of(model, data)
        sequence = texts.window_length(job, sequence, default=texts.LONGEST_WINDOW)
        job = job.with_values({"data.sequence": sequence})
        files = samples.text_files(job, data)
        tokenizer = prompts.tokenizer_of(job)
        text = texts.text_in(files, samples.name_of(files), job, tokenizer, sequence=sequence, limit=limit)
        tell(0, 0, "loading the model")
        local = LocalModel(job, None, use=Use.EVALUATION)
    return texts.evaluate(local, text, tell, models=[MODEL], step=None)


def score_model(model: str, tasks: Sequence[str], *, limit: int | None, silent: bool) -> TaskScores:
    """The scores of `model` on these tasks of lm-evaluation-harness.

    Raises:
        UserError: the model cannot be loaded or predicts no text, or a task cannot be run.
    """
    with _naming(model):
        return harness.score_model(_job_of(model, ()), tasks, limit=limit, silent=silent)


@contextmanager
def _naming(model: str) -> Iterator[None]:
    """A context whose errors name the command's argument instead of the job's keys."""
    try:
        yield
    except UserError as error:
        if error.key not in ("model.pretrained", "data.tokenizer"):
            raise
        raise UserError(error.problem, key=_ARGUMENT, value=model, hint=error.hint) from error


def _job_of(model: str, data: Sequence[str]) -> Job:
    tables = {"model": {"pretrained": str(Path(model).expanduser()) if model.startswith("~") else model}}
    text = {"data": {"source": "shards", "files": [*data]}} if data else {}
    job = from_source(Source.parse(toml.dumps(tables | text), file=""))
    job = published.pinned(job, weights=False)
    if not texts.predicts_text(job):
        hint = "name a causal language model, or a run"
        raise UserError(f"it is a model for the task {load_task(job).name}", key=_ARGUMENT, value=model, hint=hint)
    return job
