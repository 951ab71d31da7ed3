"""A streaming parser for the events of a Chrome trace."""

from __future__ import annotations

import gzip
import json
import math
import re
import zlib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import IO, Any, NamedTuple

from shoal.errors import UserError

PIECE = 1 << 20
"""Characters that are read at once."""
LONGEST = 64 * PIECE
"""The largest size of one event; anything longer is treated as the end of the trace."""
NAMES = ("*.json", "*.json.gz")
_SPACE = re.compile(r"[\s,]*")
_DISTRIBUTED = re.compile(r'"distributedInfo"\s*:\s*\{([^{}]*)')
_BARE_LIST = re.compile(r'\[\s*\{\s*"')
_LIST = re.compile(r'"traceEvents"\s*:\s*\[')


class Timed(NamedTuple):
    """An event with a duration, in seconds. `category` is in lower case, since older profilers capitalise it."""

    category: str
    name: str
    process: str
    thread: str
    start: float
    seconds: float
    args: Mapping[str, Any]

    @property
    def stop(self) -> float:
        return self.start + self.seconds


def find(path: Path) -> list[Path]:
    """The trace at `path`, or the traces in that folder as ``tensorboard_trace_handler`` writes them; possibly none."""
    if path.is_file():
        return [path] if path.name.endswith((".json", ".json.gz")) and _begins_like_one(path) else []
    return sorted(file for name in NAMES for file in path.glob(name) if _begins_like_one(file))


def events(path: Path) -> Iterator[dict[str, Any]]:
    """All events in file order. A truncated file, as after a full disk, ends with its last complete event.

    Raises:
        UserError: the file is unreadable, damaged or not a Chrome trace.
    """
    try:
        with _open(path) as file:
            yield from _events(file)
    except (OSError, EOFError, zlib.error) as error:
        problem = f"cannot be read: {getattr(error, 'strerror', None) or error}"
        raise UserError(problem, file=str(path), hint="name a trace of torch.profiler") from None
    except _NoTraceError:
        hint = "name a trace that torch.profiler has exported (export_chrome_trace)"
        raise UserError("not a Chrome trace: it has no traceEvents", file=str(path), hint=hint) from None
    except (RecursionError, ValueError) as error:
        why = "nested too deeply" if isinstance(error, RecursionError) else "not valid JSON"
        raise UserError(f"damaged: an event is {why}", file=str(path), hint="export the trace again") from None


def timed_events(path: Path) -> Iterator[Timed]:
    """Those of `events` that have a valid start and duration."""
    for event in events(path):
        if event.get("ph") != "X":
            continue
        try:
            start, seconds = float(event["ts"]) / 1e6, float(event.get("dur", 0.0)) / 1e6
        except KeyError, TypeError, ValueError, OverflowError:
            continue
        if seconds >= 0 and math.isfinite(start + seconds):
            category, name, process, thread = (str(event.get(key, "")) for key in ("cat", "name", "pid", "tid"))
            args = event["args"] if isinstance(event.get("args"), dict) else {}
            yield Timed(category.lower(), name, process, thread, start, seconds, args)


def distributed_info(path: Path) -> tuple[int | None, int]:
    """The rank that the trace at `path` records, if any, and the number of ranks in its job."""
    with _open(path) as file:
        found = _DISTRIBUTED.search(file.read(PIECE))
    numbers = dict(re.findall(r'"(rank|world_size)"\s*:\s*(\d{1,9})', found[1])) if found else {}
    return int(numbers["rank"]) if "rank" in numbers else None, int(numbers.get("world_size", 1))


class _NoTraceError(Exception):
    pass


def _open(path: Path) -> IO[str]:
    with path.open("rb") as file:
        packed = file.read(2) == b"\x1f\x8b"
    return (
        gzip.open(path, "rt", encoding="utf-8-sig", errors="replace")
        if packed
        else path.open(encoding="utf-8-sig", errors="replace")
    )


def _begins_like_one(path: Path) -> bool:
    """Whether the file is a list of events, or an object with such a list near its beginning."""
    try:
        with _open(path) as file:
            head = file.read(PIECE).lstrip()
    except OSError, EOFError, zlib.error:
        return True  # so that reading it names the problem, instead of a rank being left out
    return bool('"ph"' in head[:2000] if _BARE_LIST.match(head) else head.startswith("{") and _LIST.search(head))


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
            if text.count('"ph"', at) > 2:  # more events follow, so this one is not merely incomplete
                raise
            more = file.read(PIECE) if len(text) - at < LONGEST else ""
            if not more:
                return
            text, at = text[at:] + more, 0
            continue
        if isinstance(event, dict):
            yield event
