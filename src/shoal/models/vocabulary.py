"""Tokens that a pretrained model has not learned: larger embedding tables, and rows of them that train beside LoRA.

A new row starts as the mean of the old ones, which leaves the predictions of the old tokens almost as they were.
Placeholders (`shoal.tensors.placeholders`) stay placeholders.

Source: Hewitt, "Initializing New Word Embeddings for Pretrained Language Models" (2021).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from shoal.devices.torch_private import own_buffers
from shoal.models.swapping import swap
from shoal.tensors import placeholders

_SIZE_KEYS = ("vocab_size", "vocab_size_per_layer_input", "decoder_vocab_size")
_SIZE_ATTRIBUTES = ("vocab_size", "num_embeddings", "out_features")


def grow(model: Any, size: int) -> None:
    """Give the embeddings and the output head of a Hugging Face model `size` rows. Tied ones stay tied."""
    text = model.config.get_text_config()
    old, head = text.vocab_size, model.get_output_embeddings()
    tables = [m for m in model.modules() if m is head or (isinstance(m, nn.Embedding) and m.num_embeddings == old)]
    growing = {p for table in tables for p in table.parameters(recurse=False) if len(p) == old}
    growing |= {
        p for name, p in model.named_parameters() if name.endswith("bias") and p.shape == (old,) and "head" in name
    }

    def extended(values: Tensor) -> Tensor:
        mean = values.mean(0, keepdim=True).to(stored.get(values.shape, values.dtype)).to(values.dtype)
        return torch.cat([values, mean.expand(size - old, *values.shape[1:])])

    stored = {p.shape: getattr(p, "shoal_stored", (p.dtype,))[0] for p in growing}
    placeholders.replace(model, lambda p: _derived(p, (size, *p.shape[1:]), extended) if p in growing else p)
    for module in model.modules():
        if (bias := own_buffers(module).get("final_logits_bias")) is not None:
            module.final_logits_bias = F.pad(bias, (0, size - old))
        names = _SIZE_ATTRIBUTES if module in tables else _SIZE_ATTRIBUTES[:1]
        vars(module).update({name: size for name in names if vars(module).get(name) == old})
    for config in (model.config, text):
        for key in _SIZE_KEYS:
            if vars(config).get(key) == old:
                setattr(config, key, size)
    model.shoal_new_tokens = range(old, size)


def new_tokens(model: nn.Module) -> range:
    """The ids for which `grow` has added rows."""
    return getattr(model, "shoal_new_tokens", range(0))


def trainable_rows(model: Any, ids: Sequence[int]) -> list[int] | dict[str, list[int]]:
    """`peft`'s ``trainable_token_indices`` for the rows `ids` of the embedding and of the output head."""
    table, head = model.get_input_embeddings(), model.get_output_embeddings()
    if head is None or head.weight is table.weight:
        return list(ids)  # `peft` follows the tie
    return {path: list(ids) for path, module in model.named_modules() if module is table or module is head}


def prepare_rows(model: nn.Module) -> None:
    """After `peft` has made rows trainable: read their initial values lazily, and use them without copying tables."""
    avoid_copies(model)
    for layer in _row_layers(model):
        for name, ids in () if layer.tied_adapter else layer.token_indices.items():
            table = layer.base_layer.weight
            rows = _derived(table, (len(ids), table.shape[1]), lambda values, ids=ids: values[ids])
            layer.trainable_tokens_delta[name] = rows.requires_grad_()
            own_buffers(layer.trainable_tokens_original).clear()  # only for undoing a merge


def avoid_copies(model: nn.Module) -> None:
    """Apply the trainable rows of `model` to the outputs of their tables, which may then be stored in any form."""
    for layer in _row_layers(model):
        swap(layer, _Rows)


def merge_rows(model: nn.Module) -> None:
    """Write the trained rows into their tables."""
    merged: dict[Tensor, nn.Parameter] = {}
    for layer in _row_layers(model):
        for name, ids in layer.token_indices.items():
            table, rows = layer.base_layer.weight, layer.trainable_tokens_delta[name].detach()
            merged[table] = _derived(table, table.shape, lambda v, i=ids, r=rows: v.index_copy(0, torch.tensor(i), r))
            vars(merged[table]).pop("shoal_stored", None)
    placeholders.replace(model, lambda p: merged.get(p, p))


def _row_layers(model: nn.Module) -> list[Any]:
    return [module for module in model.modules() if type(module).__name__ == "TrainableTokensLayer"]


def _derived(old: Any, shape: Sequence[int], compute: Callable[[Tensor], Tensor]) -> nn.Parameter:
    """A parameter with the values that `compute` makes of those of `old`, which its stored dtype must hold exactly."""
    if not placeholders.is_placeholder(old):
        return nn.Parameter(compute(old.detach()), old.requires_grad)

    def read() -> Tensor:
        return compute(placeholders.values(old))

    new = placeholders.placeholder(shape, old.dtype, read, requires_grad=old.requires_grad)
    placeholders.note_sources(new, placeholders.sources(old))
    if (stored := getattr(old, "shoal_stored", None)) is not None:
        placeholders.note_stored(new, stored[0], lambda: compute(stored[1]()))
    return new


class _Rows(nn.Module):
    """Mixin for `peft`'s trainable rows: corrects the layer's output, where `peft` would copy its whole weight."""

    def forward(self: Any, x: Tensor) -> Tensor:
        out = self.base_layer(x)
        if self.disable_adapters or self.merged:
            return out
        (name,) = self.active_adapters
        rows, ids = self.trainable_tokens_delta[name], x.new_tensor(self.token_indices[name], dtype=torch.int64)
        if x.is_floating_point():
            bias = self.base_layer.bias
            return out.index_copy(-1, ids, F.linear(x, rows, None if bias is None else bias[ids]).to(out.dtype))
        matches, scale = x[..., None] == ids, self._get_embed_scale()
        found = F.embedding(matches.int().argmax(-1), rows)
        return torch.where(matches.any(-1, keepdim=True), found if scale is None else found * scale, out)
