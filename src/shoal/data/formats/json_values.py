"""JSON Lines, or a JSON array of records, streamed one value at a time regardless of line breaks."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator
from contextlib import suppress
from itertools import chain, islice
from typing import Any, TextIO

from shoal.data.documents import Document, opened
from shoal.errors import UserError

CHUNK = 1 << 20
"""Characters read at once."""
MOST = 1 << 26
"""Maximum characters per record."""
MOST_DEPTH = 100
"""Maximum levels of lists and tables in a record."""
_LONGEST_WORD = 16
"""An error this near the end of what was read may be a number, a keyword or an escape that continues."""
_WRAPPERS, _ABOUT = ("data", "records", "examples", "items", "rows"), ("version", "schema", "metadata", "meta")
_BETWEEN = re.compile(r"[\s,]*")
_KEY = re.compile(r'[\s,]*"(\w+)"\s*:\s*')


def read(document: Document, fields: Collection[str] | None = None) -> Iterator[dict[str, Any]]:
    with opened(document) as file:
        for line, value in _unwrapped(_values(file, document.path.name, is_large=document.size > MOST)):
            if isinstance(value, str):
                yield {"text": value}
            elif isinstance(value, dict):
                yield value
            elif isinstance(value, list) and value and all(map(_has_role, value)):
                yield {"messages": value}
            else:
                hint = 'write each record as {"text": "…"}, on a line of its own'
                raise UserError(f"{document.path.name}:{line} is not a record", key="data.files", hint=hint)


def _has_role(value: Any) -> bool:
    return isinstance(value, dict) and ("role" in value or "from" in value)


def _is_one_array(head: str) -> bool:
    """Whether the file that begins with `head` is one array, as opposed to a list of messages on each line."""
    first_line, _, rest = head.lstrip().partition("\n")
    has_several = first_line.rstrip().endswith("]") and rest.lstrip().startswith("[")
    return first_line.startswith("[") and not has_several


def _unwrapped(values: Iterator[tuple[int, Any]]) -> Iterator[tuple[int, Any]]:
    """`values`, or the records inside a file that is one table like ``{"version": 1, "data": [{…}, …]}``."""
    first = list(islice(values, 2))
    line, table = first[0] if len(first) == 1 else (0, None)
    names = [name for name in table if name not in _ABOUT] if isinstance(table, dict) else []
    inner = table[names[0]] if table and len(names) == 1 and names[0] in _WRAPPERS else None
    if isinstance(inner, list) and inner and isinstance(inner[0], dict) and not _has_role(inner[0]):
        return ((line, record) for record in inner)
    return chain(first, values)


def _wrapped_records(head: str) -> int:
    """Where the records begin in a table for `_unwrapped` that does not end within `head`; 0 if it is no such table."""
    decode = json.JSONDecoder(strict=False).raw_decode
    at = _between(head, 0)
    with suppress(ValueError, RecursionError):
        decode(head, at)
        return 0
    at = at + 1 if head.startswith("{", at) else len(head)
    with suppress(ValueError, RecursionError):
        while (key := _KEY.match(head, at)) and key[1] in _ABOUT:
            at = decode(head, key.end())[1]
        if key and key[1] in _WRAPPERS and head.startswith("[", key.end()):
            first = decode(head, _between(head, key.end() + 1))[0]
            return key.end() + 1 if isinstance(first, dict) and not _has_role(first) else 0
    return 0


def _check_end_of_wrapper(rest: str, name: str, line: int) -> None:
    """`rest` follows the records of a table that has been streamed."""
    with suppress(ValueError, RecursionError):
        if json.loads('{"version": 0' + rest, strict=False).keys() <= {*_ABOUT}:
            return
    problem = f"{name}:{line} ends too early" if not rest.strip() else f"{name}:{line} has more after its records"
    raise UserError(problem, key="data.files", hint="write each record on a line of its own, as JSON Lines")


def _values(file: TextIO, name: str, *, is_large: bool) -> Iterator[tuple[int, Any]]:
    """(first line, value) for each top-level value, or for each element of a top-level array.

    Args:
        is_large: a table around all records would be too long to read at once, so it is treated like an array.
    """
    decode = json.JSONDecoder(strict=False).raw_decode
    text, at, line, size = file.read(CHUNK), 0, 1, CHUNK
    wrapped = _wrapped_records(text) if is_large else 0
    at = text.index("[") + 1 if _is_one_array(text) else wrapped
    depth = int(at > 0)
    line += text.count("\n", 0, at)
    while True:
        start = _between(text, at)
        line += text.count("\n", at, start)
        at = start
        if wrapped and text.startswith("]", at):
            _check_end_of_wrapper(text[at + 1 :] + file.read(MOST), name, line)
            return
        if depth and text.startswith("]", at):
            depth, at = 0, at + 1
            continue
        try:
            value, stop = decode(text, at)
        except RecursionError:
            raise _too_deep(name, line) from None
        except json.JSONDecodeError as error:
            unfinished = error.msg.startswith("Unterminated") or len(text) - error.pos <= _LONGEST_WORD
            if unfinished and len(text) - at > MOST:
                raise too_long(name, line, may_hold_records=not depth and line == 1) from None
            more = file.read(min(size, MOST + 1 - (len(text) - at))) if unfinished else ""
            if more:
                text, at, size = text[at:] + more, 0, 4 * size
                continue
            if at == len(text) and not depth:
                return
            what = "ends too early" if at == len(text) else f"is not valid JSON ({error.msg})"
            hint = "is the file complete? Each record is written as {…}, with double quotes"
            raise UserError(f"{name}:{line} {what}", key="data.files", hint=hint) from None
        except ValueError:
            raise UserError(f"{name}:{line} has a number with too many digits", key="data.files") from None
        if text.count("[", at, stop) + text.count("{", at, stop) > MOST_DEPTH and is_too_deep(value):
            raise _too_deep(name, line)
        yield line, value
        line += text.count("\n", at, stop)
        at, size = stop, CHUNK


def is_too_deep(value: Any) -> bool:
    """Whether `value` has more than `MOST_DEPTH` levels of lists and tables."""
    level = [value]
    for _ in range(MOST_DEPTH + 1):
        if not (nested := [each for each in level if isinstance(each, list | dict)]):
            return False
        level = [inner for each in nested for inner in (each.values() if isinstance(each, dict) else each)]
    return True


def too_long(name: str, line: int, *, may_hold_records: bool = False) -> UserError:
    hint = 'split it, or save it as plain text and write source = "files"'
    if may_hold_records:
        hint = f"if it holds many records, write each on a line of its own, as JSON Lines; otherwise {hint}"
    return UserError(f"{name}:{line} is a record of more than {MOST:,} characters", key="data.files", hint=hint)


def _too_deep(name: str, line: int) -> UserError:
    problem = f"{name}:{line} is nested more than {MOST_DEPTH} levels deep"
    return UserError(problem, key="data.files", hint="write a record as a table of texts and messages")


def _between(text: str, at: int) -> int:
    found = _BETWEEN.match(text, at)
    return found.end() if found else at
