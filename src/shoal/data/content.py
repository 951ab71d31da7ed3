"""The values in a record: texts, marks and structured data that is learned as JSON; and what is left out of it."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from shoal.data.accounting import is_empty

REASONING = ("reasoning_content", "thinking", "reasoning")
"""Names of the reasoning that precedes an answer."""
MARKS = ("weight", "train", "training", "loss", "loss_mask", "loss_weight", "label")
"""Names of a mark that is false or 0 on what is not to be learned."""


class NotText(ValueError):
    """A record has something that cannot be read, and that ``data.text_only`` would leave out."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Omissions:
    """Collects the `names` of what is left out of some messages.

    Args:
        prefix: begins each name.
        text_only: the job's ``data.text_only``.
    """

    names: list[str]
    prefix: str = ""
    text_only: bool = False

    def inside(self, key: str) -> Omissions:
        """The same, for what the value of `key` holds."""
        return replace(self, prefix=f"{self.prefix}{key}.")

    def quoted(self, name: str) -> str:
        return json.dumps(f"{self.prefix}{name}"[:60], ensure_ascii=False)

    def ignore(self, name: str) -> None:
        self.names.append(f"{self.prefix}{name}")

    def refuse(self, name: str, what: str) -> None:
        """As `ignore`, for `what` would change the meaning of a message. Raises `NotText` unless `text_only`."""
        if not self.text_only:
            raise NotText(f"has {what} in {self.quoted(name)}, which cannot be given to the model")
        self.ignore(name)


def plain(name: Any) -> str:
    """The name of a field or a role, as it is compared."""
    return str(name).strip().casefold()


def words_in(name: str) -> set[str]:
    """The words of a name in snake case or camel case."""
    return {word.casefold() for word in re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", name)}


def text_of(value: Any) -> str:
    """A text or a number as text. Raises `ValueError` for other values."""
    if value is None or isinstance(value, str):
        return value or ""
    if isinstance(value, int | float):
        return "" if is_empty(value) else str(value)
    raise ValueError(f"has a {type(value).__name__} where text is expected")


def text_or_json(value: Any) -> str:
    """As `text_of`, with a list or a table as JSON."""
    if isinstance(value, list | dict):
        return json.dumps(value, ensure_ascii=False, default=str)
    return text_of(value)


def is_flat_list(value: Any) -> bool:
    """Whether `value` is a list of texts or numbers."""
    return isinstance(value, list) and all(isinstance(item, str | int | float) for item in value)


def mark_of(value: Any) -> bool | None:
    """Whether a mark says to learn; None if it is neither true nor false, like a weight of 0.5."""
    word = value.strip().casefold() if isinstance(value, str) else value
    if word in (False, "false", "no", "0", "0.0"):
        return False
    return True if word in (True, "true", "yes", "1", "1.0") else None


def first_of(values: Mapping[str, Any], keys: Sequence[str]) -> Any:
    """The value of the first of `keys` that is not null."""
    return next((values[key] for key in keys if values.get(key) is not None), None)
