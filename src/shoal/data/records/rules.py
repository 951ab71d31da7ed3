"""The settings of a job that decide how its records are read."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from shoal.data.content import Omissions
from shoal.data.records import earlier_messages
from shoal.data.tokenizer import RENDERING
from shoal.data.turns import Turn, read_turns


@dataclass(frozen=True, slots=True, kw_only=True)
class Rules:
    """The job's ``data.rendering`` and ``data.text_only``."""

    rendering: int = RENDERING
    text_only: bool = False

    @property
    def are_earlier(self) -> bool:
        """Whether tables give their values as Arrow stores them, and whatever is not text is left out."""
        return self.rendering < 3

    def omissions(self, names: list[str], prefix: str = "") -> Omissions:
        return Omissions(names=names, prefix=prefix, text_only=self.text_only or self.are_earlier)

    def turns(self, messages: Sequence[Any], ignored: list[str] | None = None, prefix: str = "") -> list[Turn]:
        """As `shoal.data.turns.read_turns`."""
        if not self.are_earlier:
            return read_turns(messages, ignored, prefix=prefix, text_only=self.text_only)
        names = list[str]()
        turns = earlier_messages.read_turns(messages, names)
        if ignored is not None:
            ignored += [prefix + name for name in names]
        return turns


DEFAULT_RULES = Rules()
