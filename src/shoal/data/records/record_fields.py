"""The fields of one record, with an account of those that have been read."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from typing import Any

from shoal.data import attachments
from shoal.data.accounting import is_empty
from shoal.data.content import Omissions, plain
from shoal.data.parts import Keys, are_parts, has_clear_part, text_in
from shoal.data.records.names import SYSTEMS
from shoal.data.turns import Turn, is_messages, messages_or_text, read_turns

Form = tuple[str, ...]
"""A field with a text or a conversation, or prompt fields followed by the answer field."""
SIDE = {*SYSTEMS, "history"}
"""Fields that keep their meaning where ``data.fields`` lists them before the answer."""


class Fields:
    """A record whose optional fields count as used once they are taken."""

    def __init__(self, record: Mapping[str, Any], form: Form, *, exact: bool, text_only: bool) -> None:
        self.record, self.form, self.names, self._exact = record, form, by_plain_name(tuple(record)), exact
        self.used, self.ignored = set(form), list[str]()
        self._text_only = text_only

    def take(self, names: Iterable[str], *, always: bool = False) -> Any:
        """The first of these fields that is not empty. Where the job lists fields, only those, unless `always`."""
        for wanted in names:
            name = self.names.get(wanted)
            if name is None or is_empty(self.record[name]):
                continue
            listed = name in self.form
            if (listed and wanted in SIDE and name != self.form[-1]) or (not listed and (always or not self._exact)):
                self.used.add(name)
                return self.record[name]
        return None

    def turns(self, name: str, messages: Sequence[Any]) -> list[Turn]:
        return read_turns(messages, self.ignored, prefix=f"{name}.", text_only=self._text_only)

    def messages_or_text(self, name: str, role: str) -> Any:
        """As `shoal.data.turns.messages_or_text` for the field `name`. Content parts are a message of `role`."""
        value = self.record.get(name)
        items = value if isinstance(value, list) else [value]
        if not is_messages(items) and has_clear_part(items):
            return [{"role": role, "content": value}]
        return messages_or_text(value)

    def text_of_parts(self, name: str, value: Any) -> str | None:
        """None unless `value`, of the field `name`, is content parts or Gemini's table of them."""
        is_table = isinstance(value, dict) and isinstance(value.get("parts"), list)
        omissions = Omissions(names=self.ignored, prefix=f"{name}.", text_only=self._text_only)
        if not is_table:
            return text_in(value, omissions) if are_parts(value) else None
        keys = Keys(value)
        keys.take(("role",))
        text = text_in(keys.take(("parts",)), omissions)
        keys.account(omissions)
        return text

    def attached(self, *, is_text: bool) -> list[str]:
        """The unused fields with an image or the like, which are refused unless the job asks for the text alone.

        Beside a plain text, a link only says where a page had its picture.
        """
        omissions = Omissions(names=[], text_only=self._text_only)
        for name, value in self.record.items():
            kind = None if name in self.used else attachments.in_field(name, value)
            if kind is not None and not (is_text and attachments.is_link(name)):
                omissions.refuse(name, attachments.DESCRIPTIONS[kind])
        return omissions.names


@lru_cache(maxsize=256)
def by_plain_name(keys: tuple[str, ...]) -> dict[str, str]:
    """Normalised name → the name in the record."""
    return {plain(key): key for key in keys}
