"""Losses as (sum over valid targets, number of valid targets); see `shoal.models` for why."""

from __future__ import annotations

import sys
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any, ClassVar

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from shoal.errors import UserError
from shoal.models import accuracy
from shoal.models.lean.head import Logits, deferring

_MASKED_PERCENT = 15
IGNORE = -100
"""A target with this value is not counted: padding, prompts, missing labels."""


class ReferenceLoss(ABC):
    """A loss that runs the model twice: for a reference without gradients, and then against it. Pipeline stages run
    the two passes one after the other. Each calls the model once."""

    __slots__ = ()
    name: ClassVar[str] = "a loss with a reference"
    """For messages."""

    def __call__(self, model: nn.Module, batch: tuple[Tensor, ...]) -> tuple[Tensor, Any]:
        return self.against(model, batch, self.reference(model, batch))

    @abstractmethod
    def reference(self, model: nn.Module, batch: tuple[Tensor, ...]) -> Tensor: ...

    @abstractmethod
    def against(
        self, model: nn.Module, batch: tuple[Tensor, ...], reference: Tensor | float = 0.0
    ) -> tuple[Tensor, Any]:
        """The summed loss and the number of targets, given the result of `reference`."""


def next_token(model: nn.Module, batch: tuple[Tensor, ...]) -> tuple[Tensor, Tensor]:
    """Cross entropy in nats of the next token; in training, plus the balancing loss that a mixture of experts asks for.

    Args:
        model: maps inputs [B, T] to logits [B, T, V].
        batch: inputs and targets, both int64 [B, T]; targets of `IGNORE` are not counted. Packed samples add positions
            [B, T] that restart at 0 with each sample. The model gets them as ``position_ids`` and must not attend
            across samples.
    """
    inputs, targets = batch[:2]
    with deferring(model):
        output = _forward_packed(model, inputs, batch[2]) if len(batch) > 2 else model(inputs)
    total, count = of_tokens(logits_of(output), targets)
    if (balancing := _balancing_loss(model, output, targets)) is not None:
        total = total + balancing * count
    return total, count


def _forward_packed(model: nn.Module, inputs: Tensor, positions: Tensor) -> Any:
    """Run the model on packed samples."""
    config = getattr(model, "config", None)
    cache = {"use_cache": False} if getattr(config, "use_cache", False) else {}  # a cache lets samples see each other
    try:
        return model(inputs, position_ids=positions, **cache)
    except TypeError as error:
        if "position_ids" not in str(error):
            raise
        problem = "the model takes no position_ids, so packed samples would attend to each other"
        raise UserError(problem, key="data.pack", value=True, hint="write pack = false") from error


def masked_token(model: nn.Module, batch: tuple[Tensor, ...]) -> tuple[Tensor, Tensor]:
    """Cross entropy in nats of the masked tokens, 15 % of each sequence.

    Masking is static, as in BERT's training data: the mask is a function of the sequence's ids, so it is the same on
    every worker and in evaluation.

    Args:
        model: maps inputs [B, T] to logits [B, T, V], the last id of V standing for a masked token.
        batch: as for `next_token`, with full, unpacked sequences; the targets are not used.

    Source: Devlin et al., BERT (2019); all chosen tokens are masked here, none is swapped or kept.
    """
    inputs = batch[0]
    place = torch.arange(inputs.shape[1], device=inputs.device)
    mixed = (inputs + 1) * 2_654_435_761 + (inputs.roll(1, 1) + 1) * 2_246_822_519 + place * 3_266_489_917
    chosen = (mixed >> 7) % 100 < _MASKED_PERCENT
    vocab = vocabulary(model)
    with deferring(model):
        logits = logits_of(model(inputs.masked_fill(chosen, vocab - 1)))
    return of_tokens(logits, inputs.masked_fill(~chosen, IGNORE))


def masked_lm(model: nn.Module, batch: tuple[Tensor, ...]) -> tuple[Tensor, Tensor]:
    """Cross entropy in nats of tokens that the data has masked.

    Args:
        batch: masked inputs, their attention mask and targets, each int64 [B, T]; `IGNORE` where nothing is masked.
    """
    inputs, mask, targets = batch
    with deferring(model):
        logits = logits_of(model(inputs, attention_mask=mask))
    return of_tokens(logits, targets)


def seq2seq(model: nn.Module, batch: tuple[Tensor, ...]) -> tuple[Tensor, Tensor]:
    """Cross entropy in nats of the answers of a Hugging Face encoder-decoder model.

    Args:
        batch: the encoder's inputs and their attention mask, int64 [B, S], and targets [B, T] padded with `IGNORE`.
    """
    inputs, mask, targets = batch
    with deferring(model):
        logits = logits_of(model(inputs, attention_mask=mask, decoder_input_ids=_decoder_inputs(model, targets)))
    return of_tokens(logits, targets)


def _decoder_inputs(model: Any, targets: Tensor) -> Tensor:
    """The targets, shifted right after the decoder's start token."""
    if hasattr(model, "prepare_decoder_input_ids_from_labels"):
        return model.prepare_decoder_input_ids_from_labels(labels=targets)
    shifted = F.pad(targets[:, :-1], (1, 0), value=model.config.decoder_start_token_id)
    return shifted.masked_fill(shifted == IGNORE, model.config.pad_token_id)


def vocabulary(model: nn.Module) -> int:
    """The vocabulary size of a Hugging Face model. Raises `UserError` if its configuration has none."""
    size = getattr(getattr(model, "config", None), "vocab_size", None)
    if not isinstance(size, int):
        hint = "use shoal.models.hugging_face:masked, or a custom loss"
        raise UserError("the mask id is unknown: the model has no config.vocab_size", key="model.loss", hint=hint)
    return size


def logits_of(output: Tensor | Any) -> Any:
    """A model's output if it is a tensor, else its `logits` attribute (Hugging Face)."""
    return output if isinstance(output, Tensor | Logits) else output.logits


def classification(model: nn.Module, batch: tuple[Tensor, ...]) -> tuple[Tensor, Tensor]:
    """Cross entropy in nats of the right class.

    Args:
        model: maps inputs [B, …] to logits [B, C], or [B, C, d₁, …] for a label per position.
        batch: inputs [B, …] and labels, int64 [B] or [B, d₁, …]; labels of `IGNORE` are not counted.
            Between them, padded texts have an attention mask, and pairs of texts may add token type ids.
    """
    *inputs, labels = batch
    logits = class_logits(model, inputs)
    accuracy.note_classes(logits, labels)
    return _cross_entropy(logits, labels)


classification.reports_accuracy = True  # type: ignore[attr-defined]


def class_logits(model: nn.Module, inputs: Sequence[Tensor]) -> Tensor:
    """The logits for a batch of `classification` without its labels."""
    first, *more = inputs
    return logits_of(model(first, **dict(zip(("attention_mask", "token_type_ids")[: len(more)], more, strict=True))))


def regression(model: nn.Module, batch: tuple[Tensor, ...]) -> tuple[Tensor, Tensor]:
    """Squared error, summed over all elements of the targets.

    Args:
        model: maps inputs [B, …] to predictions of the targets' shape.
        batch: inputs [B, …] and targets [B, …]; targets of NaN are not counted.

    Raises:
        UserError: predictions and targets differ in shape, which broadcasting would hide.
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


def of_tokens(logits: Tensor | Logits, targets: Tensor) -> tuple[Tensor, Tensor]:
    """The summed cross entropy of logits […, V] for targets […], and the number of those that are not `IGNORE`."""
    if isinstance(logits, Logits) and not logits.is_computed:
        return logits.cross_entropy(targets, IGNORE), (targets != IGNORE).sum()
    return _cross_entropy(logits.flatten(0, -2), targets.flatten())


def token_losses(logits: Tensor | Logits, targets: Tensor) -> Tensor:
    """The terms of the sum of `of_tokens`, in the shape of `targets`."""
    if isinstance(logits, Logits) and not logits.is_computed:
        return logits.token_losses(targets, IGNORE)
    rows = _at_least_float32(logits.flatten(0, -2))
    return F.cross_entropy(rows, targets.flatten(), ignore_index=IGNORE, reduction="none").view(targets.shape)


def _cross_entropy(logits: Tensor, targets: Tensor) -> tuple[Tensor, Tensor]:
    total = F.cross_entropy(_at_least_float32(logits), targets, ignore_index=IGNORE, reduction="sum")
    return total, (targets != IGNORE).sum()


def _at_least_float32(x: Tensor) -> Tensor:
    """Upcast 16-bit outputs of autocast: a bfloat16 sum over many tokens has only three significant digits."""
    return x.float() if x.dtype in (torch.bfloat16, torch.float16) else x


def _is_balanced(config: Any) -> bool:
    """Whether transformers adds the loss to that of a model with this configuration."""
    text = config.get_text_config() if hasattr(config, "get_text_config") else config
    return bool(getattr(text, "output_router_logits", False) and getattr(text, "router_aux_loss_coef", 0))


def _balancing_loss(model: nn.Module, output: Any, targets: Tensor) -> Tensor | None:
    """The weighted loss of a training pass over one micro-batch; None if the model has none.

    Args:
        targets: [B, T], negative where there is none. Positions after a window's last are padding, and left out.
    """
    config: Any = getattr(model, "config", None)
    if not model.training or getattr(output, "aux_loss", None) is None or not _is_balanced(config):
        return None
    base = getattr(model, "get_base_model", lambda: model)()
    loss = output.aux_loss
    compute = getattr(sys.modules[type(base).__module__], "load_balancing_loss_func", None)
    if compute is not None and hasattr(base, "num_experts") and hasattr(base, "num_experts_per_tok"):
        tokens = (targets >= 0).flip(1).cumsum(1).flip(1) > 0
        tokens = tokens | ~tokens.any()  # the loss of nothing is not a number
        loss = compute(output.router_logits, base.num_experts, base.num_experts_per_tok, tokens)
    return config.get_text_config().router_aux_loss_coef * loss
