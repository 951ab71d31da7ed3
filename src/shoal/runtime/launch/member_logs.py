"""Packs a member's recent events and spans for the other members, and stores theirs beside its own."""

from __future__ import annotations

import io
import zlib
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from shoal.core.world import Peer
from shoal.runtime.launch.log_reader import OF_A_STEP, REPLAYED
from shoal.runtime.launch.logs import event_line, last_session, read_events, write_spans
from shoal.runtime.worker import RunFolder
from shoal.utils.files import write_whole
from shoal.utils.trace import Trace

MOST_LINES = 20_000
"""Limit on spans, and on events: about 300 kB after compression."""
MOST_BYTES = 32_000_000
"""Limit on a received log after decompression."""
_SEPARATOR = "\0"


class MemberLogs:
    """A `shoal.runtime.loop.log_exchange.SharedLogs`.

    Args:
        trace: of the worker `me`.
        local: the workers that write their logs to `folder` themselves.
    """

    def __init__(self, folder: RunFolder, me: Peer, trace: Trace, *, local: Collection[Peer]) -> None:
        self._folder = folder
        self._me = me
        self._trace = trace
        self._local = local

    def pack(self) -> bytes:
        spans = self._trace.spans[-MOST_LINES:]
        text = io.StringIO()
        since = spans[0].stop if len(spans) == MOST_LINES else 0.0
        events = last_session({self._me: read_events(self._folder.events(self._me))})[self._me]
        kept = [e for e in events if e.kind not in REPLAYED and (e.at >= since or e.kind not in OF_A_STEP)]
        text.writelines([*map(event_line, kept[-MOST_LINES:]), _SEPARATOR])
        write_spans(text, spans)
        return zlib.compress(text.getvalue().encode())

    def store(self, peer: Peer, packed: bytes) -> None:
        if peer in self._local or Path(peer).name != peer:
            return
        with suppress(zlib.error, ValueError, OSError):  # the run has finished, and its result is saved
            stream = zlib.decompressobj()
            events, spans = stream.decompress(packed, MOST_BYTES).decode().split(_SEPARATOR)
            if stream.eof:
                write_whole(self._folder.events(peer), events)
                write_whole(self._folder.spans(peer), spans)
