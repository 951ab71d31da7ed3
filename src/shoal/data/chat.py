"""Renders conversations as text, with the tokenizer's chat template or this plain one:

    user:
    What is a shoal?

    assistant:
    Many fish.<end of text>

Only the assistant's turns and their end markers count towards the loss.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Sequence
from functools import cached_property
from pathlib import Path
from typing import Any, Protocol

from shoal.data.tokenizer import Part, Tokenizer
from shoal.data.turns import ASSISTANT, Turn
from shoal.errors import UserError

_DATE = {"Y": "2024", "y": "24", "m": "07", "-m": "7", "B": "July", "b": "Jul", "d": "26", "-d": "26", "e": "26"}
_DATE |= {"A": "Friday", "a": "Fri", "F": "2024-07-26", "H": "00", "I": "12", "M": "00", "S": "00", "p": "AM"}
_FILLED = "".join(f" | replace('%{code}', '{text}')" for code, text in _DATE.items())
_FIXED_DATE = "{% macro strftime_now(format) %}{{ format" + _FILLED + " }}{% endmacro %}\n"
"""Prepended to templates that use the date, so that tokens do not depend on the day of tokenisation."""


class Template(Protocol):
    """A chat template, identified by `digest`."""

    digest: str

    def __call__(self, turns: Sequence[Turn]) -> list[Part]:
        """Render `turns`. Raises `ValueError` if the template does not support them."""
        ...


class Plain:
    """Writes each turn below its role; with `joined`, concatenates the texts without roles."""

    def __init__(self, end: str, *, joined: bool = False) -> None:
        self._end, self._joined, self.digest = end or "\n\n", joined, "joined" if joined else "plain"

    def __call__(self, turns: Sequence[Turn]) -> list[Part]:
        parts: list[Part] = []
        for turn in turns:
            role, content, learned = turn["role"], turn["content"], turn["role"] == ASSISTANT
            if not self._joined:
                parts.append((f"{role}:\n", False))
            parts.append((content + (self._end if learned else "" if self._joined else "\n\n"), learned))
        return parts


class Own:
    """The chat template of the tokenizer in `folder`, rendered by `transformers`."""

    def __init__(self, folder: Path, template: bytes) -> None:
        self._folder, self._dated = folder, b"strftime_now" in template
        self.digest = hashlib.sha256(_FIXED_DATE.encode() * self._dated + template).hexdigest()[:16]

    def __call__(self, turns: Sequence[Turn]) -> list[Part]:
        """An answer begins where a generated one would, and ends where the next turn begins."""
        whole, parts, at = self._fill(turns), list[Part](), 0
        for place, turn in enumerate(turns):
            content = turn["content"].strip()
            if turn["role"] != ASSISTANT or not content:
                continue
            start = _common_prefix(whole, self._fill(turns[:place], answer=True)) if place else 0
            found = whole.find(content, max(start, at))
            if found < 0:
                raise ValueError(f"has an answer that the tokenizer's chat template changes: {content[:40]!r}")
            start, stop = start if place else found, found + len(content)
            alone = whole if place == len(turns) - 1 else self._fill(turns[: place + 1])
            behind = alone[alone.rfind(content) + len(content) :]
            stop += _common_prefix(behind, whole[stop:])
            parts += [(whole[at:start], False), (whole[start:stop], True)]
            at = stop
        return [*parts, (whole[at:], False)]

    def _fill(self, turns: Sequence[Turn], *, answer: bool = False) -> str:
        try:
            template = _FIXED_DATE * self._dated + self._tokenizer.get_chat_template()
            return self._tokenizer.apply_chat_template(
                list(turns), chat_template=template, tokenize=False, add_generation_prompt=answer
            )
        except Exception as error:  # a template may raise anything
            raise ValueError(f"does not fit the tokenizer's chat template ({error})") from error

    @cached_property
    def _tokenizer(self) -> Any:
        try:
            from transformers import PreTrainedTokenizerFast
        except ImportError as error:
            hint = "pip install 'shoal[hf]', or write template = \"plain\""
            problem = "the tokenizer's chat template needs the transformers library"
            raise UserError(problem, key="data.template", hint=hint) from error
        return PreTrainedTokenizerFast.from_pretrained(self._folder)


def _common_prefix(a: str, b: str) -> int:
    """The length of the common prefix of `a` and `b`."""
    if a.startswith(b):
        return len(b)
    return next((place for place, (one, other) in enumerate(zip(a, b, strict=False)) if one != other), len(a))


def load_template(name: str | None, tokenizer: Tokenizer, path: Path | None) -> Template:
    """The template that ``data.template`` selects.

    Args:
        name: "plain", "none", or None for the tokenizer's template if it has one and the plain one otherwise.
        path: the tokenizer's file or folder, if any.
    """
    if name is None and path is not None:
        folder = path if path.is_dir() else path.parent
        if found := _template_in(folder):
            return Own(folder, found)
    return Plain(tokenizer.decode(tokenizer.end), joined=name == "none")


def _template_in(folder: Path) -> bytes:
    """The contents of the files that define the chat template; empty if there is none."""
    try:
        settings = (folder / "tokenizer_config.json").read_bytes()
    except OSError:
        settings = b""
    try:
        return (folder / "chat_template.jinja").read_bytes() + settings
    except OSError:
        pass
    try:
        return settings if json.loads(settings or b"{}").get("chat_template") else b""
    except (ValueError, AttributeError):
        return b""
