"""The logs of a run as they are read: each line once, also while the run goes on."""

from __future__ import annotations

import math
import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path
from typing import Any

from shoal.core.world import Peer
from shoal.runtime.launch.logs import dropped_in, event_in, last_session, objects, span_in
from shoal.runtime.launch.prepare import Prepared, read
from shoal.runtime.worker import RunFolder
from shoal.utils.trace import Event, Span

REPLAYED = frozenset({"take", "decision", "digest"})
"""Events that only a replay needs. There may be one for each message."""

OF_A_STEP = frozenset({"step", "data"})
"""Events of every step."""

LINE_BYTES = 160
"""That a span takes in its file, about."""


class Tail:
    """A file of JSON lines that may grow, or be replaced.

    Args:
        most_bytes: of what it holds at first only the last ones are read.
    """

    def __init__(self, path: Path, *, most_bytes: int | None = None) -> None:
        self._path, self._most = path, most_bytes
        self._file, self._place = 0, 0
        self.whole = True
        """Have all of its lines been read?"""

    def read(self) -> tuple[list[dict[str, Any]], bool]:
        """What its new lines hold, and whether it is another file: then it has nothing of what was read before."""
        with suppress(FileNotFoundError), self._path.open("rb") as file:
            size, number = file.seek(0, os.SEEK_END), os.fstat(file.fileno()).st_ino
            anew = number != self._file or size < self._place
            if anew:
                self._file, self._place = number, 0 if self._most is None else max(0, size - self._most)
                self.whole = self._place == 0
            elif size == self._place:
                return [], False
            file.seek(self._place)
            lines = file.read()
            self._place += len(lines)
            if anew and not self.whole:
                lines = lines.partition(b"\n")[2]
            if not lines.endswith((b"\n", b"}")):  # somebody is writing the last one
                torn = len(lines) - lines.rfind(b"\n") - 1
                self._place -= torn
                lines = lines[: len(lines) - torn]
            return [*objects(lines)], anew
        return [], False


class Logs:
    """What the workers of a run have left, as far as it has been read. `refresh` reads what is new.

    Args:
        most_spans: only the newest ones are read at first, about so many of all workers together, and kept by `forget`.
    """

    def __init__(self, folder: RunFolder, *, most_spans: int | None = None) -> None:
        self.folder = folder
        self._most = None if most_spans is None else 1 + most_spans // len(self.peers)
        self._event_files = {peer: Tail(folder.events(peer)) for peer in self.peers}
        most_bytes = None if self._most is None else LINE_BYTES * self._most
        self._span_files = {peer: Tail(folder.spans(peer), most_bytes=most_bytes) for peer in self.peers}
        self._all: dict[Peer, list[Event]] = {peer: [] for peer in self.peers}
        self.events: Mapping[Peer, Sequence[Event]] = self._all
        """Those of the newest session, without those that only a replay needs."""
        self.spans: dict[Peer, list[Span]] = {peer: [] for peer in self.peers}
        self.dropped = dict.fromkeys(self.peers, 0)
        """Spans that there was no room for in the run's own files."""
        self.since = dict.fromkeys(self.peers, -math.inf)
        """From when on `spans` tell all that the files do."""
        self.refresh()

    @cached_property
    def prepared(self) -> Prepared:
        """Raises:
        UserError: this is not the folder of a run.
        """
        return read(self.folder)

    @cached_property
    def open(self) -> bool:
        """May members come and go? Then the logs here are those of this machine's workers."""
        return (self.folder.root / "network").is_dir()

    @property
    def peers(self) -> tuple[Peer, ...]:
        """Those whose logs are here."""
        return self.prepared.workers

    def refresh(self) -> list[Event]:
        """The events that are new."""
        news = [event for peer in self.peers for event in self._more_events(peer)]
        for peer in self.peers:
            self._more_spans(peer)
        if news:
            self._select()
        return news

    def forget(self) -> None:
        """Keep the newest spans, and of events about steps those of the same time."""
        for peer, spans in self.spans.items():
            if self._most is not None and len(spans) > 2 * self._most:
                del spans[: -self._most]
                self.since[peer] = spans[0].stop
            since = self.since[peer]
            self._all[peer] = [event for event in self._all[peer] if event.at >= since or event.kind not in OF_A_STEP]
        self._select()

    def _select(self) -> None:
        """Workers of an open run begin each for itself, the others together."""
        if self.open:
            self.events = {peer: last_session({peer: mine})[peer] for peer, mine in self._all.items()}
        else:
            self.events = last_session(self._all)

    def _more_events(self, peer: Peer) -> list[Event]:
        lines, anew = self._event_files[peer].read()
        if anew:
            self._all[peer] = []
        found = (event for line in lines if (event := event_in(peer, line)))
        new = [event for event in found if event.kind not in REPLAYED]
        self._all[peer] += new
        return new

    def _more_spans(self, peer: Peer) -> None:
        lines, anew = self._span_files[peer].read()
        if anew:
            self.spans[peer], self.dropped[peer], self.since[peer] = [], 0, -math.inf
        self.spans[peer] += (span for line in lines if (span := span_in(peer, line)))
        self.dropped[peer] += sum(map(dropped_in, lines))
        if anew and self.spans[peer] and not self._span_files[peer].whole:
            self.since[peer] = self.spans[peer][0].stop
