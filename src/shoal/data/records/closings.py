"""What a template writes after an answer's end token, such as a line break.

Training learns it, as TRL and most scripts for transformers do, so that their losses can be compared. Held-out samples
do not score it, since generation stops before it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any

import numpy as np
from numpy.typing import NDArray

from shoal.data.chat import Template
from shoal.data.chat.exchanges import exchange_at
from shoal.data.packing import READ
from shoal.data.turns import ASSISTANT, USER, Conversation, Turn

_PROBE = Conversation([Turn(role=USER, content="a"), Turn(role=ASSISTANT, content="b")])


def with_learned_closings(pieces: Iterable[NDArray[Any]], template: Template) -> Iterator[NDArray[Any]]:
    """`pieces` are the marked ids of whole samples, and are changed in place."""
    closing = _closing_ids(template)
    for marked in pieces:
        places = np.flatnonzero(np.isin(marked, template.end_ids))  # a learned id is its own mark
        for token in closing:
            places = places[places + 1 < len(marked)] + 1
            places = places[marked[places] == token + READ * template.tokenizer.vocab]
            marked[places] = token
        yield marked


def _closing_ids(template: Template) -> list[int]:
    if template.has_own_mask or not template.endings.is_written:
        return []
    with suppress(ValueError):
        rest = exchange_at(template, _PROBE, 1, []).rest
        encode = template.tokenizer.encode
        end = template.endings.answer
        return encode(end + rest)[len(encode(end)) :]
    return []
