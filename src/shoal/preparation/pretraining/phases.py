"""Chooses what differs in a further phase of pretraining, which begins with a trained model."""

from __future__ import annotations

import math
import warnings
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from shoal.core.tasks import load_task
from shoal.errors import Notice, UserError
from shoal.job import Job, phases, published
from shoal.models import hugging_face
from shoal.preparation.choices.draft import Draft
from shoal.preparation.corpus_choices import takes_shards
from shoal.preparation.initial_weights import refuse_other_tokenizer
from shoal.preparation.pretraining import scaling
from shoal.preparation.pretraining.scaling import Recipe, Shape
from shoal.utils.text import count

OPTION = "--from"
CONTEXT = "model.args.max_position_embeddings"


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainedShape(Shape):
    """The dimensions of a model of any architecture. Its `mlp_width` is that of an LFM2 with as many `matrices`."""

    total: int
    matrices: int
    attending: int

    @property
    def parameters(self) -> int:
        return self.total

    @property
    def matrix_parameters(self) -> int:
        return self.matrices

    @property
    def attention_layers(self) -> int:
        return self.attending


def shape_of(job: Job) -> TrainedShape:
    """That of ``model.pretrained``, from its configuration alone.

    Raises:
        UserError: it cannot be used, or is no language model.
    """
    if not takes_shards(job):
        raise UserError("it is no model that continues text", key=OPTION, hint="train it with `shoal finetune`")
    with torch.device("meta"), warnings.catch_warnings(action="ignore", category=Notice):
        model: Any = hugging_face.pretrained(published.model_folder(job), skeleton=True, **job.model.args)
    config = model.config.get_text_config()
    width = config.hidden_size
    layers = config.num_hidden_layers
    embeddings = {module.weight for module in model.modules() if isinstance(module, nn.Embedding)}
    hidden = (each for each in model.parameters() if each not in embeddings and each.ndim > 1)
    matrices = sum(each.numel() for each in hidden if each.shape[1] > 1)
    if getattr(config, "tie_word_embeddings", False):
        matrices += config.vocab_size * width
    kinds = getattr(config, "layer_types", None) or ["full_attention"] * layers
    return TrainedShape(
        vocab=config.vocab_size,
        layers=layers,
        width=width,
        heads=scaling.heads_for(width),
        mlp_width=max(1, round(((matrices - config.vocab_size * width) / (layers * width) - 4 * width) / 3)),
        total=sum(each.numel() for each in model.parameters()),
        matrices=matrices,
        attending=sum(kind in ("full_attention", "sliding_attention") for kind in kinds),
    )


def refuse_contradictions(job: Job, parameters: int | None) -> None:
    """Raise a `UserError` if the typed size or tokenizer is not that of the model with which `job` begins."""
    own = shape_of(job).parameters
    if parameters is not None and not 1 / scaling.SIZE_TOLERANCE < own / parameters < scaling.SIZE_TOLERANCE:
        problem = f"the model of {OPTION} has {count(own)} parameters, and keeps its shape"
        raise UserError(problem, key="--size", value=count(parameters), hint="leave it out")
    try:
        refuse_other_tokenizer(job)
    except UserError as error:
        if error.key != "data.tokenizer":
            raise
        problem = f"the model of {OPTION} was trained with another tokenizer"
        raise UserError(problem, key="--tokenizer", value=job.data.tokenizer, hint="leave it out") from error


def longest_window(draft: Draft) -> int:
    """The usual window, or the typed one. A model with rotary positions gets a context that holds it.

    Raises:
        UserError: the model has learned an embedding for each position, and too few.
    """
    job = draft.any_job()
    context = published.context_length(job)
    if not draft.has("data.sequence"):
        return min(context, scaling.LONGEST_WINDOW) if is_published(draft) else context
    if job.data.sequence > context:
        if not any(key.startswith(("rope_", "rotary_")) for key in published.configuration(job)):
            problem = f"the model has learned {context:,} positions, and cannot see more"
            raise UserError(problem, key="data.sequence", value=job.data.sequence, hint=f"write {context} or less")
        draft.default(CONTEXT, job.data.sequence, f"the context grows from {context:,} tokens")
    return job.data.sequence


def least_batch(draft: Draft, recipe: Recipe) -> int:
    """The batch that has suited the earlier phases, as far as that leaves enough steps. The noise of a smaller one
    would undo their decay."""
    if is_published(draft):
        return 1
    earlier = scaling.batch_for(_tokens_before(draft.any_job(), recipe.shape), recipe.window)
    return earlier if draft.has("run.steps") else min(earlier, recipe.steps * recipe.batch // scaling.FURTHER_STEPS)


def _tokens_before(job: Job, shape: Shape) -> int:
    """An export that lists no phases is taken to have had the usual length."""
    return sum(phase.tokens for phase in phases.of_model(job)) or scaling.tokens_for(shape)


def set_rates(draft: Draft, recipe: Recipe) -> None:
    """Set the optimizer and the schedule, where they differ from those of a first run."""
    job = draft.any_job()
    warmup = min(scaling.LONGEST_WARMUP, math.ceil(scaling.FURTHER_WARMUP_SHARE * recipe.steps))
    draft.default("schedule.warmup", warmup, "steps, in which the new optimizer learns the gradients' scale")
    draft.default("schedule.decay", scaling.FURTHER_DECAY_SHARE, "over this share of the steps, at the end")
    if is_published(draft):
        rate, _ = load_task(job).learning_rate(recipe.shape.width, adapter=False)
        draft.default("optimizer.name", "adamw", "as for most published models")
        draft.default("optimizer.lr", float(f"{rate:.1g}"), "gentle, so that a published model keeps what it knows")
        draft.default("optimizer.clip", 1.0, "limits the effect of an unusual batch")
        return
    before = _tokens_before(job, recipe.shape)
    if draft.source.value(("optimizer", "name")) in (None, "muon"):
        factor = scaling.further_rate_factor(
            recipe.tokens / before, recipe.batch / scaling.batch_for(before, recipe.window)
        )
        reason = f"{factor:.0%} of a first run's, for {count(recipe.tokens)} tokens after {count(before)}"
        draft.default("optimizer.lr", float(f"{factor * recipe.learning_rate:.2g}"), reason)


def is_published(draft: Draft) -> bool:
    """Whether the job begins with a model that Shoal has not pretrained from random weights."""
    return draft.has("model.pretrained") and not phases.is_own_model(draft.any_job())
