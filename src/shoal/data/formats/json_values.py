"""JSON Lines, or a JSON array of records, streamed one value at a time regardless of line breaks."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import chain, islice
from typing import Any, TextIO

from shoal.data import decoding
from shoal.data.decoding import UndecodableError, fault_in, has_surrogates, line_of
from shoal.data.documents import Document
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
_BETWEEN = re.compile(r"[\s,\ufeff]*")
"""Files that were concatenated keep their byte-order marks."""
_SURROGATE = re.compile(r"\\u[dD][89a-fA-F]")
_DECODER = json.JSONDecoder(strict=False)
_NESTED = frozenset({list, dict})
_KEY = re.compile(r'[\s,]*"(\w+)"\s*:\s*')

type _Value = tuple[int, Any, bool]
"""The first line of a JSON value, the value, and whether it may have invalid bytes or halves of characters."""


def read(document: Document) -> Iterator[dict[str, Any] | UndecodableError]:
    name = document.path.name
    with decoding.opened(document.path, document.encoding, decoding.DEFERRED) as file:
        head = file.read(CHUNK)
        wrapped = _wrapped_records(head) if document.size > MOST else 0
        start = head.index("[") + 1 if _is_one_array(head) else wrapped
        values = _values(file, name, document.encoding, head, start, is_wrapped=wrapped > 0)
        yield from _entries(_unwrapped(values), name, document.encoding)


def in_lines(file: TextIO, name: str, line: int = 1) -> Iterator[dict[str, Any] | UndecodableError]:
    """As `read`, for a range of JSON Lines in UTF-8 that begins at `line` of the file `name`."""
    return _entries(_values(file, name, None, file.read(CHUNK), line=line), name, None)


def _entries(values: Iterable[_Value], name: str, encoding: str | None) -> Iterator[dict[str, Any] | UndecodableError]:
    for line, value, is_suspect in values:
        if is_suspect and (error := fault_in(json.dumps(value, ensure_ascii=False), name, line, encoding)):
            yield error
        elif isinstance(value, dict):
            yield value
        elif isinstance(value, str):
            yield {"text": value}
        elif isinstance(value, list) and value and all(map(_has_role, value)):
            yield {"messages": value}
        else:
            hint = 'write each record as {"text": "…"}, on a line of its own'
            raise UserError(f"{line_of(name, line)} is not a record", key="data.files", hint=hint)


def _has_role(value: Any) -> bool:
    return isinstance(value, dict) and ("role" in value or "from" in value)


def _is_one_array(head: str) -> bool:
    """Whether the file that begins with `head` is one array, as opposed to a list of messages on each line."""
    first_line, _, rest = head.lstrip().partition("\n")
    has_several = first_line.rstrip().endswith("]") and rest.lstrip().startswith("[")
    return first_line.startswith("[") and not has_several


def _unwrapped(values: Iterator[_Value]) -> Iterator[_Value]:
    """`values`, or the records inside a file that is one table like ``{"version": 1, "data": [{…}, …]}``."""
    first = list(islice(values, 2))
    table = first[0][1] if len(first) == 1 else None
    names = [name for name in table if name not in _ABOUT] if isinstance(table, dict) else []
    inner = table[names[0]] if table and len(names) == 1 and names[0] in _WRAPPERS else None
    if isinstance(inner, list) and inner and isinstance(inner[0], dict) and not _has_role(inner[0]):
        return ((first[0][0], record, first[0][2]) for record in inner)
    return chain(first, values)


def _wrapped_records(head: str) -> int:
    """Where the records begin in a table for `_unwrapped` that does not end within `head`; 0 if it is no such table."""
    decode = _DECODER.raw_decode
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


def _values(
    file: TextIO, name: str, encoding: str | None, text: str, at: int = 0, *, line: int = 1, is_wrapped: bool = False
) -> Iterator[_Value]:
    """Each top-level value, or each element of an array. A line that invalid bytes have broken is given as its text.

    Args:
        text: what has been read of `file`.
        at: where the array's elements begin in it; 0 if there is no array.
        is_wrapped: the array is inside a table, which is too long to be read at once.
    """
    decode = _DECODER.raw_decode
    size = CHUNK
    depth = int(at > 0)
    line += text.count("\n", 0, at)
    while True:
        start = _between(text, at)
        line += text.count("\n", at, start)
        at = start
        if is_wrapped and text.startswith("]", at):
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
            broken = text[at : text.find("\n", at) + 1 or None]
            if not depth and has_surrogates(broken):
                if not broken.endswith("\n"):
                    broken += file.readline(MOST)
                yield line, broken, True
                at = min(len(text), at + len(broken))
                line += bool(line)
                continue
            if fault := fault_in(text[at : error.pos + 1], name, line, encoding):
                raise UserError(fault.problem, key=fault.key, hint=fault.hint) from None
            what = "ends too early" if at == len(text) else f"is not valid JSON ({error.msg})"
            hint = "is the file complete? Each record is written as {…}, with double quotes"
            raise UserError(f"{line_of(name, line)} {what}", key="data.files", hint=hint) from None
        except ValueError:
            raise UserError(f"{line_of(name, line)} has a number with too many digits", key="data.files") from None
        source = text[at:stop]
        is_flat = isinstance(value, dict) and _NESTED.isdisjoint(map(type, value.values()))
        if not is_flat and source.count("[") + source.count("{") > MOST_DEPTH and is_too_deep(value):
            raise _too_deep(name, line)
        yield line, value, has_surrogates(source) or _SURROGATE.search(source) is not None
        line += source.count("\n") if "\n" in source else 0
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
    problem = f"{line_of(name, line)} is a record of more than {MOST:,} characters"
    return UserError(problem, key="data.files", hint=hint)


def _too_deep(name: str, line: int) -> UserError:
    problem = f"{line_of(name, line)} is nested more than {MOST_DEPTH} levels deep"
    return UserError(problem, key="data.files", hint="write a record as a table of texts and messages")


def _between(text: str, at: int) -> int:
    found = _BETWEEN.match(text, at)
    return found.end() if found else at
