"""Log-probabilities of sequences that begin alike, with each shared token computed once.

The sequences become a prefix tree, whose nodes are the model's input in depth-first order. A node has its depth as its
position and attends to its ancestors, so it computes what it would in any of its sequences.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence

from shoal.hub.transformers_private import attention_implementation
from shoal.models.lean.head import Logits, deferring
from shoal.models.losses import IGNORE, logits_of, token_losses

LONGEST = 2048
"""The most nodes in a tree. Its mask is dense, so attention costs their square."""
LEAST_SAVING = 0.15
"""A smaller share of the tokens does not repay the mask."""


class Trees(NamedTuple):
    """The prefix trees of inputs and targets [B, K, T]: one for each K sequences. All tensors are int64.

    Args:
        ids, positions: of the nodes, [B, W].
        ends: [B, W]; the descendants of a node are those after it and before its end.
        sources, words: for each distinct prediction, its node among all B · W, and its target.
        predictions: [B, K, T]; the index of each target in those two.
    """

    ids: Tensor
    positions: Tensor
    ends: Tensor
    sources: Tensor
    words: Tensor
    predictions: Tensor


def shared_length(one: Sequence[int], other: Sequence[int]) -> int:
    return next((k for k, (a, b) in enumerate(zip(one, other, strict=False)) if a != b), min(len(one), len(other)))


def trees_of(inputs: Tensor, targets: Tensor) -> Trees:
    """Of CPU tensors [B, K, T]. Inputs after a sequence's last target are padding."""
    lengths = ((targets != IGNORE) * torch.arange(1, inputs.shape[-1] + 1)).amax(-1)
    trees = [_tree(*rows) for rows in zip(inputs, lengths.clamp(min=1), strict=True)]
    ids, positions, ends, nodes = (pad_sequence([*each], batch_first=True) for each in zip(*trees, strict=True))
    width = ids.shape[1]
    ends = ends.maximum(torch.arange(1, width + 1))  # padding attends to itself
    nodes += width * torch.arange(len(ids))[:, None, None]
    is_target = targets != IGNORE
    vocabulary = max(0, int(targets.max())) + 1
    distinct, indices = (nodes * vocabulary + targets)[is_target].unique(return_inverse=True)
    predictions = torch.zeros_like(targets).masked_scatter_(is_target, indices)
    return Trees(ids, positions, ends, distinct // vocabulary, distinct % vocabulary, predictions)


def _tree(inputs: Tensor, lengths: Tensor) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """The ids, positions and ends of one tree, and the node of each input."""
    sequences = [row[:length].tolist() for row, length in zip(inputs, lengths, strict=True)]
    nodes = torch.zeros_like(inputs)
    ends = torch.zeros(inputs.numel(), dtype=torch.int64)
    ids: list[int] = []
    positions: list[int] = []
    path: list[int] = []
    previous: list[int] = []
    for row in sorted(range(len(sequences)), key=sequences.__getitem__):
        sequence = sequences[row]
        shared = shared_length(previous, sequence)
        path[shared:] = range(len(ids), len(ids) + len(sequence) - shared)
        ids += sequence[shared:]
        positions += range(shared, len(sequence))
        nodes[row, : len(path)] = torch.tensor(path)
        ends[path] = len(ids)
        previous = sequence
    return torch.tensor(ids), torch.tensor(positions), ends[: len(ids)], nodes


def trees_if_faster(inputs: Tensor, targets: Tensor) -> tuple[Tensor, ...]:
    """`trees_of`, or nothing."""
    trees = trees_of(inputs, targets)
    pays = trees.ids.shape[1] <= LONGEST and trees.ids.numel() <= (1 - LEAST_SAVING) * inputs.numel()
    return trees if pays else ()


def takes_trees(config: Any) -> bool:
    """Whether a Hugging Face model may: all its layers attend to all earlier tokens, and take a boolean mask."""
    from shoal.models.generation.stage_cache import stage_cache  # it imports transformers

    cache = stage_cache(config)
    uses_sdpa = attention_implementation(config.get_text_config()) == "sdpa"
    return cache is not None and not any(cache.is_sliding) and uses_sdpa


def log_probabilities(
    model: nn.Module, inputs: Tensor, targets: Tensor, trees: Sequence[Tensor] = (), temperature: float = 1.0
) -> Tensor:
    """Of each of the `targets` [B, K, T]; 0 where it is `IGNORE`. It calls the model once.

    Args:
        trees: their `Trees`, if prefixes are to be shared.
    """
    if not trees:
        logits = _logits(model, inputs.flatten(0, 1), temperature)
        return -token_losses(logits, targets.flatten(0, 1)).view(targets.shape)
    tree = Trees(*trees)
    node = torch.arange(tree.ids.shape[1], device=inputs.device)
    mask = (node <= node[:, None]) & (node[:, None] < tree.ends[:, None, None])
    logits = _logits(model, tree.ids, temperature, attention_mask=mask, position_ids=tree.positions)
    if isinstance(logits, Logits) and not logits.is_computed:
        logits = replace(logits, hidden=logits.hidden.flatten(0, 1).index_select(0, tree.sources))
    else:
        logits = logits.flatten(0, 1).index_select(0, tree.sources)
    losses = token_losses(logits, tree.words).index_select(0, tree.predictions.flatten())
    return -losses.view(targets.shape) * (targets != IGNORE)


def _logits(model: nn.Module, ids: Tensor, temperature: float, **options: Tensor) -> Any:
    with deferring(model):
        logits = logits_of(model(ids, **options))
    return logits if temperature == 1 else logits / temperature
