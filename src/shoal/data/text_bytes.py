"""The bytes of text that tokens stand for, by which the losses of different tokenizers become comparable."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from shoal.data.packing import IGNORE
from shoal.data.tokenizer import HuggingFace, Tokenizer

_BYTE_TOKEN = re.compile(r"<0x[0-9A-F]{2}>")
_REPLACEMENT = "\N{REPLACEMENT CHARACTER}"


def bits(nats: float) -> float:
    return nats / math.log(2)


def target_bytes(tokenizer: Tokenizer, batch: Sequence[Any]) -> NDArray[np.int64]:
    """The UTF-8 bytes of the targets in each row of a batch of inputs and targets. Special tokens have none."""
    inputs = np.asarray(batch[0])
    targets = np.asarray(batch[1])
    if not isinstance(tokenizer, HuggingFace):  # every byte is a token
        return np.isin(targets, (IGNORE, *tokenizer.end), invert=True).sum(axis=1)
    special = [*tokenizer.special_ids]
    is_text = np.isin(targets, [IGNORE, *special], invert=True)
    follows_text = np.isin(inputs, special, invert=True)
    follows_text[:, 0] = True  # a beginning-of-text token may have replaced the first input
    keys, places = np.unique((2 * targets + follows_text)[is_text], return_inverse=True)
    anchor = tokenizer.encode("a")
    sizes = [_token_bytes(tokenizer, key // 2, anchor if key % 2 else []) for key in keys.tolist()]
    nbytes = np.zeros(targets.shape, np.int64)
    nbytes[is_text] = np.array(sizes, np.int64)[places]
    return nbytes.sum(axis=1)


def _token_bytes(tokenizer: HuggingFace, token: int, before: Sequence[int]) -> int:
    """The bytes that `token` adds to the text of the tokens `before` it. SentencePiece drops a text's first space."""
    text = tokenizer.decode([*before, token])
    name = tokenizer.spelling(token)
    if _REPLACEMENT in text and _REPLACEMENT not in name:  # a part of a character, with one letter per byte or in hex
        return 1 if _BYTE_TOKEN.fullmatch(name) else len(name)
    return len(text.encode()) - len(tokenizer.decode(before).encode())
