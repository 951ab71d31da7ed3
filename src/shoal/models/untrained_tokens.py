"""Finds special tokens that a pretrained model has never learned, such as those that a base model reserves for chats.

Their rows in the embedding or in the output head are zero, or equal to those of the other unused tokens, because all of
them had the same gradient. A frozen head can then not prefer one of them.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor
from torch.nn import functional as F

from shoal.models import weight_files
from shoal.models.weight_files import Source, Stored

COMPARED = 64
"""Ordinary tokens that give the usual norm, and special tokens with which a row is compared."""
NEGLIGIBLE = 1e-3
"""A share of the usual norm."""
SAME_DIRECTION = 0.999
"""A cosine."""
_HEAD = re.compile(r"head|embed_out|output")


def untrained(
    sources: Mapping[str, Source], shape: tuple[int, int], ids: Sequence[int], special: Sequence[int]
) -> list[int]:
    """Those of `ids` that the model has not learned. Only a few rows are read.

    Args:
        sources: the model's tensors.
        shape: of its embedding and its output head.
        special: the ids of the tokenizer's special tokens.
    """
    count = shape[0]
    ids = [token for token in ids if token < count]
    others = [token for token in dict.fromkeys([*special[-COMPARED:], count - 1]) if token < count]
    ordinary = range(0, count, max(1, count // COMPARED))
    flagged = torch.zeros(len(ids), dtype=torch.bool)
    for table in sources.values():
        if tuple(table.shape) != shape or not ids:
            continue
        rows = _rows(table, ids)
        flagged |= rows.norm(dim=1) < NEGLIGIBLE * _rows(table, ordinary).norm(dim=1).median()
        cosines = F.normalize(rows) @ F.normalize(_rows(table, others)).T
        is_another = torch.tensor(ids)[:, None] != torch.tensor(others)
        flagged |= ((cosines > SAME_DIRECTION) & is_another).any(dim=1)
    return [token for token, is_flagged in zip(ids, flagged.tolist(), strict=True) if is_flagged]


def output_head(sources: Mapping[str, Source], shape: tuple[int, int]) -> dict[str, Source]:
    """The tensor that decides whether a token can be written: the embedding only if the head is tied to it."""
    tables = {name: table for name, table in sources.items() if tuple(table.shape) == shape}
    return {name: table for name, table in tables.items() if _HEAD.search(name)} or tables


def _rows(table: Source, ids: Sequence[int]) -> Tensor:
    if not isinstance(table, Stored) or table.stride is not None:
        return weight_files.read(table)[list(ids)].float()
    width = table.shape[1]
    return torch.stack([table.elements(token * width, (token + 1) * width, torch.float32) for token in ids])
