"""Translates between a recipe of the scaling rules and the keys of a job."""

from __future__ import annotations

import math
from dataclasses import replace

from shoal.job import Job
from shoal.job.model import PRETRAINING
from shoal.job.tables.running import CHECKPOINT_INTERVAL_S
from shoal.preparation.choices.draft import Draft
from shoal.preparation.pretraining import phases, scaling
from shoal.preparation.pretraining.scaling import Recipe, Shape
from shoal.utils import toml
from shoal.utils.files import Source
from shoal.utils.text import count

SHAPE_KEYS = {
    "layers": "model.args.num_hidden_layers",
    "width": "model.args.hidden_size",
    "heads": "model.args.num_attention_heads",
    "mlp_width": "model.args.intermediate_size",
}
"""Field of `Shape` → its key."""
TIED = "tie_word_embeddings"
FEWEST_PROGRESS_LINES = 20
TOKENS_PER_LINE = 2**18
"""Of progress, unless one step has more."""


def recipe_for(given: Draft, shape: Shape, tokens: float | None = None) -> Recipe:
    """The recipe for `shape` and `tokens` (default: those that suit it), with whatever `given` has set already."""
    own = {field: number for field, key in SHAPE_KEYS.items() if (number := _number(given, key))}
    shape = replace(shape, vocab=_number(given, "model.args.vocab") or shape.vocab, **own)
    shape = replace(shape, is_tied=given.source.value(("model", "args", TIED)) is True)
    if "heads" not in own:
        shape = replace(shape, heads=scaling.heads_for(shape.width))
    window = _number(given, "data.sequence") or scaling.window_for(shape)
    tokens = tokens or scaling.tokens_for(shape)
    batch = _number(given, "batch.size") or scaling.batch_for(tokens, window)
    batch = max(batch, _number(given, "batch.micro") or 1)
    steps = _number(given, "run.steps") or max(1, math.floor(tokens / (batch * window)))
    return Recipe(shape=shape, window=window, batch=batch, steps=steps)


def set_model(draft: Draft, shape: Shape) -> None:
    if draft.has("model.pretrained"):
        draft.default("model.adapt.name", "none", f"all {count(shape.parameters)} parameters are trained")
    else:
        _set_new_model(draft, shape)
    draft.default("model.kernels", "fused", "faster operators for training all weights")
    if not draft.has("plan.fuse"):
        draft.default("plan.compile", "auto", "a long run on a CUDA card compiles its blocks")


def _set_new_model(draft: Draft, shape: Shape) -> None:
    start = "model.weights" if draft.has("model.weights") else "random weights"
    draft.default("model.factory", PRETRAINING, f"LFM2 with {count(shape.parameters)} parameters, from {start}")
    draft.default(SHAPE_KEYS["layers"], shape.layers, "the depth; every second layer has attention")
    draft.default(SHAPE_KEYS["width"], shape.width, "the width")
    draft.default(SHAPE_KEYS["mlp_width"], shape.mlp_width, "the MLP's width, which completes the size")
    draft.default(SHAPE_KEYS["heads"], shape.heads, "they share the width")
    heads = _number(draft, SHAPE_KEYS["heads"])
    draft.default("model.args.num_key_value_heads", heads, "one for each query head")


def set_training(draft: Draft, recipe: Recipe) -> None:
    if draft.has("model.pretrained"):
        phases.set_rates(draft, recipe)
    per_parameter = recipe.tokens / recipe.shape.matrix_parameters
    length = f"{count(recipe.tokens)} tokens, {per_parameter:.3g} for each parameter of the blocks and the head"
    if not draft.has("batch.size"):
        draft.default("batch.adjustable", True, "a group of friends may take more at once; false keeps the size")
    draft.default("data.sequence", recipe.window, "tokens in a window of text")
    draft.default("batch.size", recipe.batch, f"windows: {count(recipe.tokens_per_step)} tokens per step")
    draft.default("run.steps", recipe.steps, length)
    draft.default("optimizer.name", "muon", "for the hidden matrices; AdamW trains the other parameters")
    if draft.source.value(("optimizer", "name")) == "muon":
        draft.default("optimizer.lr", recipe.learning_rate, "it falls with the root of the width")
        draft.default("optimizer.embedding_factor", scaling.EMBEDDING_FACTOR, "the embedding's rate over that")
        draft.default("optimizer.head_factor", scaling.HEAD_FACTOR, "the head's rate over that")
        draft.default("optimizer.betas", list(scaling.BETAS), "of AdamW")
    draft.default("optimizer.weight_decay", scaling.WEIGHT_DECAY, "of the matrices")
    draft.default("schedule.name", "linear", "the rates fall in a straight line")
    draft.default("schedule.decay", scaling.DECAY_SHARE, "over this share of the steps, at the end")
    draft.default("schedule.warmup", recipe.warmup, "steps")
    draft.default("schedule.floor", scaling.FLOOR, "the share of the rates that is left at the end")
    log_every = min(recipe.steps // FEWEST_PROGRESS_LINES, TOKENS_PER_LINE // recipe.tokens_per_step)
    draft.default("run.log_every", max(1, log_every), "steps between progress lines")
    minutes = round(scaling.checkpoint_interval_s(recipe.shape) / 60)
    if minutes * 60 > CHECKPOINT_INTERVAL_S and not draft.has("run.checkpoint_every"):
        draft.default("run.checkpoint_interval", f"{minutes} min", "a model of this size takes long to save")


def stand_in(given: Draft, recipe: Recipe) -> Job:
    """A job whose steps cost as much as those of `recipe`. For a new model it needs no corpus or tokenizer.

    Args:
        given: the user's settings. Those of the data are then ignored.
    """
    is_new = not given.has("model.pretrained")
    tables = {name: table for name, table in given.source.raw.items() if name != "data" or not is_new}
    draft = Draft(Source.parse(toml.dumps({"name": "stand-in", **tables}), file=""))
    if is_new:
        draft.default("model.args.vocab", max(256, recipe.shape.vocab), "")  # the job's tokens are bytes
    set_model(draft, recipe.shape)
    set_training(draft, recipe)
    return draft.job()


def _number(draft: Draft, key: str) -> int | None:
    """The positive whole number that `key` has. The job's validation reports any other value."""
    value = draft.source.value(tuple(key.split(".")))
    return value if isinstance(value, int) and value > 0 else None
