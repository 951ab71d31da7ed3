"""What ``--size``, ``--tokens`` and ``--time`` mean for a run that is resumed. Its model stays as it is."""

from __future__ import annotations

from dataclasses import replace

from shoal.core import prompts
from shoal.errors import UserError
from shoal.job import Job
from shoal.job.phases import is_phase
from shoal.preparation.choices.draft import Draft
from shoal.preparation.pretraining import scaling
from shoal.preparation.pretraining.phases import shape_of
from shoal.preparation.pretraining.scaling import SIZE_TOLERANCE, Recipe, Shape
from shoal.preparation.pretraining.settings import SHAPE_KEYS, TIED, recipe_for
from shoal.preparation.stored_runs import Request
from shoal.utils import limits


def recipe_of(job: Job) -> Recipe | None:
    """None if ``shoal pretrain`` has not chosen the model of `job`."""
    dimensions = {field: job.model.args.get(key.rpartition(".")[2], 0) for field, key in SHAPE_KEYS.items()}
    if job.model.pretrained is not None and is_phase(job):
        shape = shape_of(job)
    elif job.model.is_pretraining and all(dimensions.values()):
        vocab = job.model.args.get("vocab") or prompts.tokenizer_of(job).vocab
        shape = Shape(vocab=vocab, is_tied=job.model.args.get(TIED) is True, **dimensions)
    else:
        return None
    return Recipe(shape=shape, window=job.data.sequence, batch=job.batch.size, steps=job.run.steps)


def has_size(stored: Job, typed: Draft, parameters: int | None) -> bool:
    """Whether `stored` is a job of ``shoal pretrain`` whose model has the `parameters` that are asked for, if any."""
    if typed.has("model.pretrained") or stored.model.pretrained is not None:
        return typed.has("model.pretrained") and is_phase(stored)
    recipe = recipe_of(stored)
    if recipe is None or parameters is None:
        return recipe is not None
    asked = recipe_for(typed, scaling.shape_for(parameters, recipe.shape.vocab)).shape
    return 1 / SIZE_TOLERANCE < recipe.shape.parameters / asked.parameters < SIZE_TOLERANCE


def with_length(request: Request, steps: int, option: str, value: str | None) -> Request:
    """`request` with the `steps` in total that `option` asks for with its `value`.

    Raises:
        UserError: they are done already, or too many.
    """
    if steps == request.job.run.steps:
        return replace(request, changed=[*request.changed, "run.steps"])
    if steps <= (done := request.steps_done):
        problem = f"that makes {steps:,} steps, and the run has done {done:,}"
        raise UserError(problem, key=option, value=value, hint="it is the total, so raise it")
    if steps > limits.STEPS:
        raise UserError(f"that makes more than {limits.STEPS:,} steps", key=option, value=value, hint="lower it")
    job = request.job.with_values({"run.steps": steps, "run.epochs": None})
    return replace(request, job=job, changed=[*request.changed, "run.steps"])
