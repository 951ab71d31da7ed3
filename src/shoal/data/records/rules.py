"""The settings of a job that decide how its records are read."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from shoal.data.content import Omissions
from shoal.data.turns import Turn, read_turns


@dataclass(frozen=True, slots=True, kw_only=True)
class Rules:
    """The job's ``data.text_only``."""

    text_only: bool = False

    def omissions(self, names: list[str], prefix: str = "") -> Omissions:
        return Omissions(names=names, prefix=prefix, text_only=self.text_only)

    def turns(self, messages: Sequence[Any], ignored: list[str] | None = None, prefix: str = "") -> list[Turn]:
        """As `shoal.data.turns.read_turns`."""
        return read_turns(messages, ignored, prefix=prefix, text_only=self.text_only)


DEFAULT_RULES = Rules()
