"""The fixed texts that a chat template writes around the parts of a reply. Models vary the white space in them."""

from __future__ import annotations

import re
from functools import lru_cache

from shoal.data.tokenizer import common_prefix

CALL_ID = "call00001"
"""In a marker, it stands for the identifier of any tool call."""
TAG = re.compile(r"<[^<>\s]+>|\[/?[A-Z_]+\]")
_ATOM = re.compile(rf"{TAG.pattern}|\w+|.", re.DOTALL)


def atoms(text: str) -> list[str]:
    """Its tags, words and other characters. A marker never ends inside one."""
    return _ATOM.findall(text)


def shared_start(*texts: str) -> str:
    """The atoms with which all `texts` begin."""
    first, *others = map(atoms, texts)
    return "".join(first[: min((common_prefix(first, other) for other in others), default=len(first))])


@lru_cache(maxsize=256)
def pattern(marker: str) -> re.Pattern[str]:
    """Matches `marker` with any white space between its atoms, and none around them."""
    visible = (atom for atom in atoms(marker) if not atom.isspace())
    return re.compile(r"\s*".join(r"[\w-]+" if atom == CALL_ID else re.escape(atom) for atom in visible))


def after(marker: str, text: str) -> str | None:
    """What follows `marker` at the beginning of `text`; None if it is not there."""
    text = text.lstrip()
    match = pattern(marker).match(text)
    return None if match is None else text[match.end() :]


def may_become(text: str, marker: str) -> bool:
    """Whether `text` may be an incomplete `marker`."""
    return "".join(marker.split()).startswith("".join(text.split()))


def certain_length(text: str, marker: str) -> int:
    """The length of `text` without an incomplete `marker` at its end, and without the white space before that."""
    visible = "".join(marker.split())
    certain = len(text)
    tail = ""
    for start in reversed(range(len(text))):
        tail = text[start].strip() + tail
        if tail not in visible:
            break
        if visible.startswith(tail):
            certain = start
    return len(text[:certain].rstrip())
