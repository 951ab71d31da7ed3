"""Takes the content parts that are marked as context out of the loss, once their conversation has been rendered."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import groupby

from shoal.data.tokenizer import Part
from shoal.data.turns import Turn, is_learned


def with_context(samples: Sequence[list[Part]], turns: Sequence[Turn]) -> list[list[Part]]:
    """The `samples` of a conversation, which learn its answers in order, without the ``context`` of its `turns`.

    Raises:
        ValueError: the template has rewritten such an answer. The text continues a sentence about the record.
    """
    learned = "".join(text for parts in samples for text, is_target in parts if is_target)
    mask = iter(_mask(learned, turns))
    return [[each for part in parts for each in _split(part, mask)] for parts in samples]


def _mask(learned: str, turns: Sequence[Turn]) -> list[bool]:
    """Which characters stay learned. Templates may strip an answer, and write its reasoning before it."""
    mask = [True] * len(learned)
    at = 0
    for turn in filter(is_learned, turns):
        reasoning = turn.get("reasoning_content", "").strip()
        if (found := learned.find(reasoning, at)) >= 0:
            at = found + len(reasoning)
        content = turn["content"]
        text = content if learned.find(content, at) >= 0 else content.strip()
        if (found := learned.find(text, at)) < 0:
            if "context" in turn:
                raise ValueError("has marks on parts of an answer that the chat template rewrites; remove the marks")
            continue
        at = found + len(text)
        offset = found - content.find(text)
        for start, stop in turn.get("context", ()):
            for position in range(max(found, offset + start), min(at, offset + stop)):
                mask[position] = False
    return mask


def _split(part: Part, mask: Iterator[bool]) -> list[Part]:
    text, is_target = part
    if not is_target:
        return [part]
    groups = groupby(zip(text, mask, strict=False), key=lambda pair: pair[1])
    return [("".join(character for character, _ in pairs), stays) for stays, pairs in groups]
