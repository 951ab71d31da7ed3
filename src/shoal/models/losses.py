"""Losses as (sum over valid targets, number of valid targets); see `shoal.models` for why."""

from __future__ import annotations

from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from shoal.errors import UserError
from shoal.models.lean.head import Logits, deferring

_MASKED_PERCENT = 15
IGNORE = -100
"""A target with this value is not counted: padding, prompts, missing labels."""


def next_token(model: nn.Module, batch: tuple[Tensor, ...]) -> tuple[Tensor, Tensor]:
    """Cross entropy in nats of the next token.

    Args:
        model: maps inputs [B, T] to logits [B, T, V].
        batch: inputs and targets, both int64 [B, T]; targets of `IGNORE` are not counted. Where samples share windows,
            also their positions [B, T], 0 where one begins: the model gets them as ``position_ids``, and must not look
            from one sample to another.
    """
    inputs, targets = batch[:2]
    with deferring(model):
        logits = logits_of(_apart(model, inputs, batch[2]) if len(batch) > 2 else model(inputs))
    return _of_tokens(logits, targets)


def _apart(model: nn.Module, inputs: Tensor, positions: Tensor) -> Any:
    """What the model makes of windows with several samples."""
    config = getattr(model, "config", None)
    cache = {"use_cache": False} if getattr(config, "use_cache", False) else {}  # with one they would see each other
    try:
        return model(inputs, position_ids=positions, **cache)
    except TypeError as error:
        if "position_ids" not in str(error):
            raise
        problem = "the model takes no position_ids, and would mix the samples that share a window"
        raise UserError(problem, key="data.pack", value=True, hint="write pack = false") from error


def masked_token(model: nn.Module, batch: tuple[Tensor, ...]) -> tuple[Tensor, Tensor]:
    """Cross entropy in nats of the masked tokens, 15 in 100 of a window.

    Which ones is decided by the window's own ids, so the same window always has the same mask, on every worker and in
    an evaluation, as in the data that BERT was trained on.

    Args:
        model: maps inputs [B, T] to logits [B, T, V], the last id of V standing for a masked token.
        batch: as for `next_token`, of whole windows of text; the targets are not used.

    Source: Devlin et al., BERT (2019); all chosen tokens are masked here, none is swapped or kept.
    """
    inputs = batch[0]
    place = torch.arange(inputs.shape[1], device=inputs.device)
    mixed = (inputs + 1) * 2_654_435_761 + (inputs.roll(1, 1) + 1) * 2_246_822_519 + place * 3_266_489_917
    chosen = (mixed >> 7) % 100 < _MASKED_PERCENT
    vocab = vocabulary(model)
    with deferring(model):
        logits = logits_of(model(inputs.masked_fill(chosen, vocab - 1)))
    return _of_tokens(logits, inputs.masked_fill(~chosen, IGNORE))


def vocabulary(model: nn.Module) -> int:
    """How many ids a Hugging Face model knows.

    Raises:
        UserError: it does not say.
    """
    size = getattr(getattr(model, "config", None), "vocab_size", None)
    if not isinstance(size, int):
        hint = "use shoal.models.hugging_face:masked, or a loss of your own"
        raise UserError("the model does not say which id is the mask", key="model.loss", hint=hint)
    return size


def logits_of(output: Tensor | Any) -> Any:
    """What a model returned, if it is a tensor, or its `logits`, as Hugging Face's models have them."""
    return output if isinstance(output, Tensor | Logits) else output.logits


def classification(model: nn.Module, batch: tuple[Tensor, ...]) -> tuple[Tensor, Tensor]:
    """Cross entropy in nats of the right class.

    Args:
        model: maps inputs [B, …] to logits [B, C], or [B, C, d₁, …] for a label per position.
        batch: inputs [B, …] and labels, int64 [B] or [B, d₁, …]; labels of `IGNORE` are not counted.
    """
    inputs, labels = batch
    return _cross_entropy(logits_of(model(inputs)), labels)


def regression(model: nn.Module, batch: tuple[Tensor, ...]) -> tuple[Tensor, Tensor]:
    """Squared error, summed over all elements of the targets.

    Args:
        model: maps inputs [B, …] to predictions of the targets' shape.
        batch: inputs [B, …] and targets [B, …]; targets of NaN are not counted.

    Raises:
        UserError: predictions and targets differ in shape, and broadcasting would silently compare all with all.
    """
    inputs, targets = batch
    predictions = _at_least_float32(model(inputs))
    if predictions.shape != targets.shape:
        raise UserError(
            f"the model predicts {tuple(predictions.shape)} for targets {tuple(targets.shape)}",
            key="model.loss",
            value="shoal.models.losses:regression",
            hint="give both the same shape",
        )
    valid = ~targets.isnan()
    error = torch.where(valid, predictions - targets.where(valid, 0), 0)
    return error.square().sum(), valid.sum()


def _of_tokens(logits: Tensor | Logits, targets: Tensor) -> tuple[Tensor, Tensor]:
    if isinstance(logits, Logits) and not logits.is_computed:
        return logits.cross_entropy(targets, IGNORE), (targets != IGNORE).sum()
    return _cross_entropy(logits.flatten(0, -2), targets.flatten())


def _cross_entropy(logits: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
    total = F.cross_entropy(_at_least_float32(logits), targets, ignore_index=IGNORE, reduction="sum")
    return total, (targets != IGNORE).sum()


def _at_least_float32(x: Tensor) -> Tensor:
    """Under autocast a model returns bfloat16, in which a sum over a thousand tokens has three digits."""
    return x.float() if x.dtype in (torch.bfloat16, torch.float16) else x
