"""JSON Lines, or a JSON array of records, streamed one value at a time regardless of line breaks."""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterator
from typing import Any, TextIO

from shoal.data.documents import Document, opened
from shoal.errors import UserError

CHUNK = 1 << 20
"""Characters read at once."""
MOST = 1 << 26
"""Maximum characters per record; a longer one that does not parse is reported as invalid."""
_BETWEEN = re.compile(r"[\s,]*")


def read(document: Document, fields: Collection[str] | None = None) -> Iterator[dict[str, Any]]:
    with opened(document) as file:
        for line, value in _values(file, document.path.name):
            if isinstance(value, str):
                yield {"text": value}
            elif isinstance(value, dict):
                yield value
            else:
                hint = 'write each record as {"text": "…"}, on a line of its own'
                raise UserError(f"{document.path.name}:{line} is not a record", key="data.files", hint=hint)


def _values(file: TextIO, name: str) -> Iterator[tuple[int, Any]]:
    """(first line, value) for each top-level value, or for each element of a top-level array."""
    decode = json.JSONDecoder(strict=False).raw_decode
    text, at, line, size = file.read(CHUNK), 0, 1, CHUNK
    depth = int(text.lstrip().startswith("["))
    at = text.index("[") + 1 if depth else 0
    while True:
        start = _between(text, at)
        line += text.count("\n", at, start)
        at = start
        if depth and text.startswith("]", at):
            depth, at = 0, at + 1
            continue
        try:
            value, stop = decode(text, at)
        except json.JSONDecodeError as error:
            more = file.read(size) if len(text) - at < MOST else ""
            if more:
                text, at, size = text[at:] + more, 0, 2 * size
                continue
            if at == len(text) and not depth:
                return
            what = "ends too early" if at == len(text) else f"is not valid JSON ({error.msg})"
            hint = "is the file complete? Each record is written as {…}, with double quotes"
            raise UserError(f"{name}:{line} {what}", key="data.files", hint=hint) from None
        yield line, value
        line += text.count("\n", at, stop)
        at, size = stop, CHUNK


def _between(text: str, at: int) -> int:
    found = _BETWEEN.match(text, at)
    return found.end() if found else at
