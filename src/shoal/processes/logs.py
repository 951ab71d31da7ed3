"""A peer's logs in the run folder: events, written unbuffered, and spans, flushed about once a second.

Both are JSON lines. A killed worker may leave a truncated last line; readers skip it, and a resumed run starts a new
line. The event log of a resumed run holds several *sessions*; each begins with a ``session`` event, and `last_session`
returns the events of the newest.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from shoal.job import migrations
from shoal.utils.files import LogFile, writing
from shoal.utils.installation import full_version
from shoal.utils.trace import Event, Span, Trace

SESSION = "session"
FLUSH_SECONDS = 1.0


class EventLog:
    """Appends events to a file, one unbuffered line each, so that kill -9 loses nothing.

    Args:
        path: created if absent.
        session: identifies this launch; the same for all peers.
    """

    def __init__(self, path: Path, *, session: str) -> None:
        torn = path.exists() and not path.read_bytes().endswith(b"\n") and path.stat().st_size > 0
        self._file = LogFile(path)
        if torn:
            self._file.write("\n")
        self(Event(path.stem, SESSION, 0.0, {"session": session, "version": full_version()}))

    def __call__(self, event: Event) -> None:
        self._file.write(event_line(event))

    def close(self) -> None:
        self._file.close()


@contextmanager
def span_file(path: Path, trace: Trace) -> Iterator[None]:
    """Stream the spans of `trace` to a file. It holds only the newest session, and is rewritten when the trace is
    thinned."""
    done = threading.Event()

    def follow(file: LogFile) -> None:
        kept = trace.spans
        written = 0
        last = False
        while not last:
            last = done.wait(FLUSH_SECONDS)
            if trace.spans is not kept:
                file.close()
                kept = trace.spans
                written = 0
                with suppress(OSError), writing(path) as aside:
                    file = LogFile(aside, "w", buffering=-1)
                    written = _append(file, kept, 0)
                    file.close()
                file = LogFile(path, buffering=-1)
            written = _append(file, kept, written)
            file.flush()
        write_spans(file, (), dropped=trace.dropped)
        file.close()

    thread = threading.Thread(target=follow, args=(LogFile(path, "w", buffering=-1),), name="spans", daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def _append(file: LogFile, spans: Sequence[Span], written: int) -> int:
    """Write the spans after the first `written`, and return the new total."""
    new = spans[written:]
    write_spans(file, new)
    return written + len(new)


def write_spans(file: Any, spans: Iterable[Span], *, dropped: int = 0) -> None:
    """Write `spans` to the open text file, and a last line with the number of dropped ones if there are any."""
    file.write("".join(map(_span_line, spans)))
    if dropped:
        file.write(_line({"dropped": dropped}))


def event_line(event: Event) -> str:
    return _line({"at": event.at, "kind": event.kind, **event.fields})


def _span_line(s: Span) -> str:
    fields = {"lane": s.lane, "name": s.name, "start": s.start, "stop": s.stop}
    return _line({**fields, "args": dict(s.args)} if s.args else fields)


def read_events(path: Path) -> list[Event]:
    """All events in a peer's log, skipping truncated and foreign lines. The file's stem names the peer."""
    return [event for raw in _objects(path) if (event := event_in(path.stem, raw))]


def event_in(peer: str, raw: Mapping[str, Any]) -> Event | None:
    """The event in a parsed log line, if any."""
    if isinstance(raw.get("kind"), str) and isinstance(raw.get("at"), int | float):
        fields = {key: value for key, value in raw.items() if key not in ("kind", "at")}
        return Event(peer, raw["kind"], float(raw["at"]), fields)
    return None


def read_spans(path: Path) -> tuple[list[Span], int]:
    """The spans in a peer's file, and the number dropped because the trace was full."""
    lines = [*_objects(path)]
    return [span for raw in lines if (span := span_in(path.stem, raw))], sum(map(dropped_in, lines))


def span_in(peer: str, raw: Mapping[str, Any]) -> Span | None:
    """The span in a parsed log line, if any."""
    if raw.keys() >= {"lane", "name", "start", "stop"}:
        return Span(
            peer, raw["lane"], migrations.message_kind(raw["name"]), raw["start"], raw["stop"], raw.get("args", {})
        )
    return None


def dropped_in(raw: Mapping[str, Any]) -> int:
    """The number of dropped spans that a parsed log line records."""
    return int(raw.get("dropped", 0))


def last_session(logs: Mapping[str, Sequence[Event]]) -> dict[str, list[Event]]:
    """Per peer the events of the newest session, without its header.

    A peer that died before it wrote the newest header has no events in it. Logs without headers are one session.
    """
    newest = None
    for events in logs.values():
        seen = [e.fields.get("session") for e in events if e.kind == SESSION]
        if newest is None or (seen and newest in seen[:-1]):
            newest = seen[-1] if seen else None
    return {peer: list(_from_session(events, newest)) for peer, events in logs.items()}


def last_versions(logs: Mapping[str, Sequence[Event]]) -> set[str]:
    """The `full_version` of each peer's last session; an empty string for a header that names none."""
    headers = ([event for event in events if event.kind == SESSION] for events in logs.values())
    return {str(own[-1].fields.get("version", "")) for own in headers if own}


def _from_session(events: Sequence[Event], session: object) -> Iterator[Event]:
    inside = session is None
    for event in events:
        if event.kind == SESSION:
            inside = event.fields.get("session") == session
        elif inside:
            yield event


def _objects(path: Path) -> Iterator[dict[str, Any]]:
    if path.exists():
        yield from objects(path.read_bytes())


def objects(lines: bytes) -> Iterator[dict[str, Any]]:
    """Parse JSON lines, skipping truncated ones."""
    for line in lines.splitlines():
        try:
            raw = json.loads(line.decode())  # given bytes, it would detect the encoding for every line
        except ValueError:
            continue
        if isinstance(raw, dict):
            yield raw


_ENCODER = json.JSONEncoder(default=str, separators=(",", ":"))
"""Shared, since creating an encoder takes longer than encoding a line."""


def _line(raw: Mapping[str, Any]) -> str:
    return _ENCODER.encode(raw) + "\n"
