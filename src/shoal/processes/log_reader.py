"""Incremental reading of a run's logs: each line is parsed once, also while the run is in progress."""

from __future__ import annotations

import json
import math
import os
import re
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Any

from shoal.core.world import Peer
from shoal.preparation.prepare import Prepared, read
from shoal.processes.logs import SESSION, dropped_in, event_in, last_session, objects, read_events, span_in
from shoal.runtime.worker import RunFolder
from shoal.utils.trace import Event, Span

REPLAYED = frozenset({"take", "decision", "digest", "roles"})
"""Events that only a replay needs. There may be one for each message, or one with all members' reports."""

OF_A_STEP = frozenset({"step", "data"})
"""Events that are logged in every step."""

LASTING = frozenset({"returned", "revised"})
"""Events that are kept from earlier sessions too."""

LINE_BYTES = 160
"""Approximate size of a span in its file."""

SIMULATED = ("virtual", "timing")
UNKNOWN = "unknown"


class Tail:
    """A file of JSON lines that may grow or be replaced.

    Args:
        most_bytes: the first read takes only this much from the end of the file.
        select: takes the lines that have been read, and returns those worth parsing.
    """

    def __init__(self, path: Path, *, most_bytes: int | None = None, select: Callable[[bytes], bytes] = bytes) -> None:
        self._select = select
        self._path = path
        self._most = most_bytes
        self._file = 0
        self._place = 0
        self.whole = True
        """False if the beginning of the file was skipped."""

    def read(self, nbytes: int = -1) -> tuple[list[dict[str, Any]], bool]:
        """The objects on new lines, and whether the file has been replaced, which invalidates earlier results.

        Args:
            nbytes: stop at the end of the line that exceeds this size.
        """
        with suppress(FileNotFoundError), self._path.open("rb") as file:
            size = file.seek(0, os.SEEK_END)
            number = os.fstat(file.fileno()).st_ino
            replaced = number != self._file or size < self._place
            if replaced:
                self._file = number
                self._place = 0 if self._most is None else max(0, size - self._most)
                self.whole = self._place == 0
            elif size == self._place:
                return [], False
            file.seek(self._place)
            lines = file.read(nbytes) + file.readline()
            self._place += len(lines)
            if replaced and not self.whole:
                lines = lines.partition(b"\n")[2]
            if not lines.endswith((b"\n", b"}")):  # the last line is still being written
                torn = len(lines) - lines.rfind(b"\n") - 1
                self._place -= torn
                lines = lines[: len(lines) - torn]
            return [*objects(self._select(lines))], replaced
        return [], False


def _lines_of(*kinds: str) -> re.Pattern[bytes]:
    return re.compile(rb'\{"at":[^,\n]*,"kind":"(?:%s)".*\n' % "|".join(kinds).encode())


def _needed_events(lines: bytes) -> bytes:
    """Without what only a replay needs, and without most of the earlier sessions. Both are too much to parse."""
    newest = lines.rfind(b"\n", 0, max(0, lines.rfind(b'"kind":"session"'))) + 1
    earlier = _lines_of(SESSION, *LASTING).findall(lines, 0, newest)
    return b"".join(earlier) + _lines_of(*REPLAYED).sub(b"\n", lines[newest:])


class Logs:
    """The events and spans of a run's workers, as far as they have been read. `refresh` reads new lines.

    Args:
        most_spans: approximate limit, over all workers, on the spans that are read at first and that `forget` keeps.
        peers: whose logs to read; by default the workers that write into this folder themselves.
    """

    def __init__(
        self, folder: RunFolder, *, most_spans: int | None = None, peers: Sequence[Peer] | None = None
    ) -> None:
        self.folder = folder
        self.peers = self._own_workers() if peers is None else tuple(peers)
        self._most = None if most_spans is None else 1 + most_spans // len(self.peers)
        self._event_files = {peer: Tail(folder.events(peer), select=_needed_events) for peer in self.peers}
        most_bytes = None if self._most is None else LINE_BYTES * self._most
        self._span_files = {peer: Tail(folder.spans(peer), most_bytes=most_bytes) for peer in self.peers}
        self._all: dict[Peer, list[Event]] = {peer: [] for peer in self.peers}
        self.events: Mapping[Peer, Sequence[Event]] = self._all
        """Of the newest session, without the events that only a replay needs."""
        self.spans: dict[Peer, list[Span]] = {peer: [] for peer in self.peers}
        self.dropped = dict.fromkeys(self.peers, 0)
        """Spans that the workers dropped to stay within their limit."""
        self.since = dict.fromkeys(self.peers, -math.inf)
        """From when `spans` contain everything that the files do."""
        self.refresh()

    @cached_property
    def prepared(self) -> Prepared:
        """Raises:
        UserError: the folder is not a run folder.
        """
        return read(self.folder)

    @cached_property
    def open(self) -> bool:
        """Whether the run was started by `shoal host` or `join`, so that each machine has its own folder."""
        return (self.folder.root / "network").is_dir()

    def summary(self) -> dict[str, Any]:
        """The contents of ``summary.json``; empty if it is missing or unreadable."""
        with suppress(OSError, ValueError):
            if isinstance(summary := json.loads(self.folder.summary.read_text(encoding="utf-8")), dict):
                return summary
        return {}

    def world(self) -> str:
        """The world that the run used: from its summary, or else from the folder's name (``runs/job-lab/3``)."""
        name = self.prepared.job.name
        named = {name: "processes"} | {f"{name}-{world}": world for world in ("lab", "virtual", "open")}
        return str(self.summary().get("world") or named.get(self.folder.root.resolve().parent.name, UNKNOWN))

    def lasting(self, kind: str) -> list[Event]:
        """The events of a `LASTING` kind in all sessions: one for each of their numbers, in that order."""
        events = (event for own in self._all.values() for event in own if event.kind == kind)
        numbered = {number: event for event in events if isinstance(number := event.fields.get("number"), int)}
        return [numbered[number] for number in sorted(numbered)]

    def refresh(self) -> list[Event]:
        """Read new lines and return the new events."""
        new_events = [event for peer in self.peers for event in self._more_events(peer)]
        for peer in self.peers:
            self._more_spans(peer)
        if new_events:
            self._select()
        return new_events

    def forget(self) -> None:
        """Drop all but the newest spans, and the per-step events that are older than those."""
        for peer, spans in self.spans.items():
            if self._most is not None and len(spans) > 2 * self._most:
                del spans[: -self._most]
                self.since[peer] = spans[0].stop
            since = self.since[peer]
            self._all[peer] = [event for event in self._all[peer] if event.at >= since or event.kind not in OF_A_STEP]
        self._select()

    def _own_workers(self) -> tuple[Peer, ...]:
        """The workers that were started together, and other devices of the cluster that joined the newest session."""
        first = self.prepared.workers
        folder = self.folder
        later = [peer for peer in self.prepared.cluster.peers if peer not in first and folder.events(peer).exists()]
        newest = last_session({peer: read_events(folder.events(peer)) for peer in (*first, *later)}) if later else {}
        return (*first, *(peer for peer in later if newest[peer]))

    def _select(self) -> None:
        """Select the newest session. Under `shoal host` and `join`, each worker has its own sessions."""
        if self.open:
            self.events = {peer: last_session({peer: events})[peer] for peer, events in self._all.items()}
        else:
            self.events = last_session(self._all)

    def _more_events(self, peer: Peer) -> list[Event]:
        lines, replaced = self._event_files[peer].read()
        if replaced:
            self._all[peer] = []
        parsed = (event for line in lines if (event := event_in(peer, line)))
        new = [event for event in parsed if event.kind not in REPLAYED]
        self._all[peer] += new
        return new

    def _more_spans(self, peer: Peer) -> None:
        lines, replaced = self._span_files[peer].read()
        if replaced:
            self.spans[peer] = []
            self.dropped[peer] = 0
            self.since[peer] = -math.inf
        self.spans[peer] += (span for line in lines if (span := span_in(peer, line)))
        self.dropped[peer] += sum(map(dropped_in, lines))
        if replaced and self.spans[peer] and not self._span_files[peer].whole:
            self.since[peer] = self.spans[peer][0].stop
