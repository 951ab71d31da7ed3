"""A streaming parser for the events of a Chrome trace."""

from __future__ import annotations

import gzip
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any

from shoal.errors import UserError

PIECE = 1 << 20
"""Characters that are read at once."""
LONGEST = 64 * PIECE
"""The largest size of one event; anything longer is treated as the end of the trace."""
NAMES = ("*.json", "*.json.gz")
_SPACE = re.compile(r"[\s,]*")
_RANK = re.compile(r'"distributedInfo"\s*:\s*\{[^{}]*"rank"\s*:\s*(\d+)')
_LIST = re.compile(r'"traceEvents"\s*:\s*\[')


def find(path: Path) -> list[Path]:
    """The trace at `path`, or the traces in that folder as ``tensorboard_trace_handler`` writes them; possibly none."""
    if path.is_file():
        return [path] if path.name.endswith((".json", ".json.gz")) and _begins_like_one(path) else []
    return sorted(file for name in NAMES for file in path.glob(name) if _begins_like_one(file))


def events(path: Path) -> Iterator[dict[str, Any]]:
    """All events in file order. A truncated file, as after a full disk, ends with its last complete event.

    Raises:
        UserError: the file is unreadable or not a Chrome trace.
    """
    try:
        with _open(path) as file:
            yield from _events(file)
    except (OSError, EOFError, UnicodeDecodeError) as error:
        problem = f"cannot be read: {getattr(error, 'strerror', None) or error}"
        raise UserError(problem, file=str(path), hint="name a trace of torch.profiler") from None
    except _NoTraceError:
        hint = "name a trace that torch.profiler has exported (export_chrome_trace)"
        raise UserError("not a Chrome trace: it has no traceEvents", file=str(path), hint=hint) from None


def rank_of(path: Path) -> int | None:
    """The rank recorded in the trace at `path`."""
    with _open(path) as file:
        found = _RANK.search(file.read(PIECE))
    return int(found[1]) if found else None


class _NoTraceError(Exception):
    pass


def _open(path: Path) -> IO[str]:
    with path.open("rb") as file:
        packed = file.read(2) == b"\x1f\x8b"
    return (
        gzip.open(path, "rt", encoding="utf-8", errors="replace")
        if packed
        else path.open(encoding="utf-8", errors="replace")
    )


def _begins_like_one(path: Path) -> bool:
    """Whether the file is a list of events, or an object with such a list near its beginning."""
    try:
        with _open(path) as file:
            head = file.read(PIECE).lstrip()
    except (OSError, EOFError):
        return False
    return (head.startswith('[{"') and '"ph"' in head[:2000]) or (head.startswith("{") and bool(_LIST.search(head)))


def _events(file: IO[str]) -> Iterator[dict[str, Any]]:
    text, at = file.read(PIECE), 0
    while text.lstrip()[:1] != "[":
        found = _LIST.search(text)
        if found:
            at = found.end()
            break
        more = file.read(PIECE)
        if not more:
            raise _NoTraceError
        text = text[-100:] + more
    else:
        at = text.index("[") + 1
    decoder = json.JSONDecoder(strict=False)
    while True:
        found = _SPACE.match(text, at)
        at = found.end() if found else at
        if text[at : at + 1] == "]":
            return
        try:
            event, at = decoder.raw_decode(text, at)
        except json.JSONDecodeError:
            more = file.read(PIECE) if len(text) - at < LONGEST else ""
            if not more:
                return
            text, at = text[at:] + more, 0
            continue
        if isinstance(event, dict):
            yield event
