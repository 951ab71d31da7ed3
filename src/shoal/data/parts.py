"""Content parts, and the keys of a message, a part or a tool call. What is not read is named or refused."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from shoal.data import attachments
from shoal.data.accounting import is_empty
from shoal.data.content import MARKS, REASONING, Omissions, mark_of, plain, text_of, text_or_json, words_in

NAME_KEYS = ("name", "tool_name", "toolname")
ID_KEYS = ("id", "tool_call_id", "tool_use_id", "call_id", "toolcallid", "tooluseid")

_TEXT, _THOUGHT, _CALL, _RESULT, _HIDDEN = "text", "thought", "call", "result", "hidden"
_TEXT_KEYS = ("text", "value", "content", "refusal")
_RESULT_KEYS = ("content", "response", "result", "output")
_TYPES = {
    **dict.fromkeys(("text", "inputtext", "outputtext", "refusal"), _TEXT),
    **dict.fromkeys(("thinking", "reasoning", "reasoningcontent"), _THOUGHT),
    **dict.fromkeys(("tooluse", "toolcall", "functioncall"), _CALL),
    **dict.fromkeys(("toolresult", "functionresponse", "functioncalloutput"), _RESULT),
    **dict.fromkeys(("file", "inputfile", "document", "documenturl", "inlinedata", "filedata"), attachments.FILE),
    "redactedthinking": _HIDDEN,
}
"""The type of a part, or the key that wraps it, without separators → its kind."""
_FILE_KEYS = {"source", "data", "base64", "file", "file_id", "file_data", "file_url", "document", "document_url"}
_MEDIA_KEYS = {*_FILE_KEYS, "url", "uri", "path", "bytes", "value", "content"}
_BESIDE_TEXT = {"text", "thought", "thoughtsignature", "thought_signature", "train"}
"""The keys of a text part without a type."""
_WEIGHTY_WORDS = {"tool", "tools", "function", "functions", "call", "calls", "train", "loss", "mask"}
"""An unknown key with one of these changes what a message does, or what of it is learned."""
_FILE_WORDS = {"files", "documents"}


class Keys:
    """A table whose keys count as read once they are taken. Null values are absent, and case does not matter."""

    def __init__(self, table: Mapping[Any, Any]) -> None:
        self._values = {str(key): value for key, value in table.items() if value is not None}
        self._names = {plain(key): key for key in self._values}

    def peek(self, name: str) -> Any:
        return self._values.get(self._names.get(name, name))

    def find(self, names: Sequence[str]) -> str | None:
        """The first of `names` that holds something, or else the first that is there."""
        there = [name for name in names if self.peek(name) is not None]
        return next((name for name in there if not is_empty(self.peek(name))), next(iter(there), None))

    def take(self, names: Sequence[str]) -> Any:
        """The value that `find` finds, or None. Those of `names` that repeat it are read as well."""
        if (found := self.find(names)) is None:
            return None
        value = self.peek(found)
        for name in names:
            if name == found or self.peek(name) == value:
                del self._values[self._names[name]]
        return value

    def take_marks(self, *, only: bool | None = None) -> list[bool]:
        """The marks that are true or false, or those with the `only` value that needs no action."""
        marks = {name: mark_of(self.peek(name)) for name in MARKS if name in self._names}
        taken = {name: mark for name, mark in marks.items() if mark is not None and only in (None, mark)}
        for name in taken:
            self.take((name,))
        return [*taken.values()]

    def left(self) -> dict[str, Any]:
        """What has not been taken, and is not empty."""
        return {key: value for key, value in self._values.items() if not is_empty(value)}

    def account(self, omissions: Omissions) -> None:
        """Name what is `left`, and refuse it if it matters."""
        for key, value in self.left().items():
            words = words_in(key)
            if kind := attachments.in_field(key, value):
                omissions.refuse(key, attachments.DESCRIPTIONS[kind])
            elif not isinstance(value, str | list | Mapping) or words & {"id", "ids", "name"}:
                omissions.ignore(key)
            elif words & _FILE_WORDS:
                omissions.refuse(key, attachments.DESCRIPTIONS[attachments.FILE])
            elif words & _WEIGHTY_WORDS and plain(key) not in MARKS:
                omissions.refuse(key, "tools or marks in an unknown form")
            else:
                omissions.ignore(key)


@dataclass(frozen=True, slots=True, kw_only=True)
class Result:
    """What a tool has returned."""

    text: str
    call_id: Any
    name: Any


@dataclass(slots=True, kw_only=True)
class Content:
    """What a message says.

    Args:
        calls: as the record has them.
        context: the ranges of `text` that are marked as not to be learned.
    """

    text: str = ""
    reasoning: str = ""
    calls: list[Any] = field(default_factory=list)
    results: list[Result] = field(default_factory=list)
    context: list[tuple[int, int]] = field(default_factory=list)

    def add_parts(self, parts: Any, omissions: Omissions) -> None:
        """Add a list of parts, or one part. Raises `ValueError` as `shoal.data.turns.read_turns`."""
        for part in parts if isinstance(parts, list) else [parts]:
            if isinstance(part, Mapping):
                self._add(part, omissions)
            else:
                self.text += text_of(part)

    def _add(self, part: Mapping[str, Any], omissions: Omissions) -> None:
        keys = Keys(part)
        kind, name = _classified(part)
        if kind is None and not keys.left():
            return
        if kind not in (_TEXT, _THOUGHT, _CALL, _RESULT):
            omissions.refuse(name, attachments.DESCRIPTIONS.get(kind or "", "a part of an unknown kind"))
            return
        is_wrapped = keys.take(("type",)) is None and kind in (_CALL, _RESULT)
        if kind == _CALL and not is_wrapped:
            self.calls.append(part)
            return
        if kind == _CALL:
            self.calls.append(keys.take((plain(name),)))
        elif kind == _RESULT:
            inner = Keys(keys.take((plain(name),))) if is_wrapped else keys
            self.results.append(_result(inner, omissions))
            if is_wrapped:
                inner.account(omissions)
        else:
            self._add_text(keys, is_thought=keys.take(("thought",)) is True or kind == _THOUGHT, omissions=omissions)
        keys.account(omissions)

    def _add_text(self, keys: Keys, *, is_thought: bool, omissions: Omissions) -> None:
        value = keys.take((*REASONING, *_TEXT_KEYS) if is_thought else _TEXT_KEYS)
        text = text_in(value, omissions) if is_thought and isinstance(value, list) else text_of(value)
        if is_thought:
            self.reasoning += text
            return
        if False in keys.take_marks() and text:
            self.context.append((len(self.text), len(self.text) + len(text)))
        self.text += text


def _result(keys: Keys, omissions: Omissions) -> Result:
    value = keys.take(_RESULT_KEYS)
    if keys.peek("is_error") is False:
        keys.take(("is_error",))
    text = text_in(value, omissions) if are_parts(value, is_result=True) else text_or_json(value)
    return Result(text=text, call_id=keys.take(ID_KEYS), name=keys.take(NAME_KEYS))


def text_in(parts: Any, omissions: Omissions) -> str:
    """The text of `parts` in a place that holds nothing else, such as a system prompt."""
    content = Content()
    for part in parts if isinstance(parts, list) else [parts]:
        kind, name = _classified(part) if isinstance(part, Mapping) else (_TEXT, "")
        if kind in (_THOUGHT, _CALL, _RESULT):
            omissions.refuse(name, "a part that belongs in a message")
        else:
            content.add_parts([part], omissions)
    return content.text


def are_parts(content: Any, *, is_result: bool = False) -> bool:
    """Whether `content` is a list of content parts, or one, as opposed to data that happens to have such keys.

    Args:
        is_result: a tool has returned it, so it is data unless it is clearly not.
    """
    if isinstance(content, Mapping):
        return has_clear_part([content])
    if not isinstance(content, list):
        return False
    kinds = [_classified(part)[0] for part in content if isinstance(part, Mapping)]
    if not kinds:
        return not is_result and len(content) <= 1 and all(isinstance(part, str) for part in content)
    if None not in kinds and all(isinstance(part, str | Mapping) for part in content):
        return not is_result or len(content) == 1 or has_clear_part(content)
    if is_result:
        return not {attachments.IMAGE, attachments.AUDIO, attachments.VIDEO}.isdisjoint(kinds)
    return has_clear_part(content)


def has_clear_part(items: Sequence[Any]) -> bool:
    """Whether one of `items` is a part by its type or its wrapper. A table with only a text may also be data."""
    tables = (item for item in items if isinstance(item, Mapping))
    return any(kind is not None and name for kind, name in map(_classified, tables))


def _classified(part: Mapping[Any, Any]) -> tuple[str | None, str]:
    """The kind of a part, or None if it has no known form; and its type or the key that wraps it, if any."""
    values = {str(key): value for key, value in part.items() if value is not None}
    keys = {plain(key) for key in values}
    name = next((value for key, value in values.items() if plain(key) == "type"), None)
    if name is not None:
        return _typed_kind(str(name), keys - {"type"}), str(name)
    if "text" in keys and keys <= _BESIDE_TEXT:
        return _THOUGHT if values.get("thought") is True else _TEXT, ""
    for key, value in values.items():
        kind = _TYPES.get(_squeezed(key))
        if kind in (_CALL, _RESULT) and isinstance(value, Mapping):
            return kind, key
        if _squeezed(key) in ("inlinedata", "filedata") and isinstance(value, Mapping):
            return _kind_of_blob(value), key
        if (kind := attachments.kind_named(key)) and len(values) == 1 and _is_location(value):
            return kind, key
    return None, next((key for key in values if plain(key) != "text"), "")


def _typed_kind(name: str, keys: set[str]) -> str | None:
    """None also if the other `keys` do not fit the type, as in a list of files or of the fields of a form."""
    kind = _TYPES.get(_squeezed(name)) or attachments.kind_named(name)
    if kind == _TEXT:
        fits = not keys or not keys.isdisjoint(_TEXT_KEYS)
    elif kind == _THOUGHT:
        fits = not keys or not keys.isdisjoint((*REASONING, *_TEXT_KEYS, "summary", "signature"))
    elif kind == attachments.FILE:
        fits = not keys or not keys.isdisjoint(_FILE_KEYS)
    elif kind in attachments.DESCRIPTIONS:
        fits = keys <= {"text", "index"} or not keys.isdisjoint(_MEDIA_KEYS) or any(map(attachments.kind_named, keys))
    else:
        fits = True
    return kind if fits else None


def _is_location(value: Any) -> bool:
    """Whether `value` may be a file or its address, unlike that in ``{"image": "nginx"}``."""
    return isinstance(value, Mapping) or "://" in str(value)[:12] or attachments.in_field("path", value) is not None


def _kind_of_blob(blob: Mapping[str, Any]) -> str:
    """Gemini gives a MIME type."""
    kind = str(blob.get("mimeType") or blob.get("mime_type")).partition("/")[0]
    return kind if kind in attachments.DESCRIPTIONS else attachments.FILE


def _squeezed(name: str) -> str:
    return plain(name).replace("_", "").replace("-", "")
