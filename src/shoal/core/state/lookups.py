"""Separates the two parts of the gradient of a tied embedding.

The output head's part is dense, and is the first gradient of a backward pass. The lookups' part has only a few rows,
and is the last. Without the lookups, the bucket is complete early, and travels during the rest of the pass.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from shoal.core.state.block import Block
from shoal.core.world import Key


def tied_embedding(model: Any) -> nn.Embedding | None:
    """The input embedding of a Hugging Face model, if it is a plain one and the trained output head has its weight."""
    try:
        embedding = model.get_input_embeddings()
        head = model.get_output_embeddings()
    except AttributeError, NotImplementedError:
        return None
    if type(embedding) is not nn.Embedding or getattr(head, "weight", None) is not embedding.weight:
        return None
    is_plain = embedding.max_norm is None and not embedding.scale_grad_by_freq and not embedding.sparse
    return embedding if is_plain and embedding.weight.requires_grad else None


def head_key(key: Key) -> Key:
    """The mark of the bucket `key` when it has all of its gradient but that of the lookups."""
    return (*key, "head")


@contextmanager
def separate_lookups(model: nn.Module, block: Block, loss_scale: float) -> Iterator[None]:
    """A pass in this context leaves the lookups' gradient out of `block`, and puts it into `Block.lookups`."""
    embedding = tied_embedding(model)
    assert embedding is not None
    calls: list[tuple[Tensor, Tensor]] = []

    def detach(module: nn.Module, args: tuple[Tensor, ...], output: Tensor) -> Tensor | None:
        if not args or not output.requires_grad:
            return None
        block.note_use(0)
        leaf = output.detach().requires_grad_()
        calls.append((args[0], leaf))
        return leaf.clone()  # the model may write to it

    with embedding.register_forward_hook(detach, prepend=True):
        yield
    ids = [torch.zeros(0, dtype=torch.int64, device=block.g.device)]
    gradients = [block.g.new_zeros(0, embedding.embedding_dim)]
    for looked_up, leaf in calls:
        if leaf.grad is not None:
            ids.append(looked_up.flatten().to(ids[0]))
            gradients.append(leaf.grad.reshape(-1, embedding.embedding_dim).to(block.g))
    distinct, places = torch.cat(ids).unique(return_inverse=True)
    rows = block.g.new_zeros(len(distinct), embedding.embedding_dim)
    rows.index_add_(0, places, torch.cat(gradients), alpha=1.0 / loss_scale)
    if embedding.padding_idx is not None:
        rows[distinct == embedding.padding_idx] = 0.0
    block.lookups = distinct, rows
    block.own_sum = block.own_sum + rows.sum()
