"""Tells a member's user about the others' downloads, and about its own in the background."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict
from typing import Any

from shoal.hub.transfer_rate import DownloadStatus
from shoal.roster.credentials import View
from shoal.utils.text import MOST_NAMES, names

SHORT_S = 2.0
"""A download that ends within this time is not mentioned."""
NOTE_S = 10.0
NOTE_SHARE = 0.1
LONGEST_SILENCE_S = 300.0
"""A further note needs `NOTE_S` and this share of the download, or else this time."""
CROWD_NOTE_S = 60.0
"""If many members download at once, they share one line this often."""


class DownloadNotes:
    """`note` is as `Recorder.note`."""

    def __init__(self, note: Callable[[str, Mapping[str, Any] | None], None]) -> None:
        self._note = note
        self._noted: dict[str, tuple[float, int]] = {}
        """Peer → the time of its last note, and the bytes that it had then."""
        self._others: dict[str, DownloadStatus] = {}
        self._crowd_noted_at = -CROWD_NOTE_S

    def update(self, views: Sequence[View], now: float) -> None:
        """Note what is due, according to the `views` of this machine's workers."""
        local = {view.me for view in views}
        others = {other.peer: other.doing for other in views[0].others if other.peer not in local}
        self._others = _downloads(others)
        own = _downloads({view.me: view.doing for view in views if view.doing.get("prefetching")})
        downloads = self._others | own
        self._noted = {peer: last for peer, last in self._noted.items() if peer in downloads}
        is_crowded = len(self._others) > MOST_NAMES
        if is_crowded:
            self._note_crowd(now)
        for peer, status in downloads.items():
            if self._is_due(peer, status, now):
                self._noted[peer] = now, status.done
                subject = "downloading layers in the background" if peer in own else f"{peer} is downloading"
                data = {"kind": "download", "peer": peer, **asdict(status), "left_s": status.left_s}
                self._note("" if is_crowded and peer not in own else f"{subject}: {status}", data)

    def finish(self) -> None:
        """This machine has left the run."""
        unfinished = {peer: status for peer, status in self._others.items() if status.done < status.total}
        if len(unfinished) > MOST_NAMES:
            self._note(f"{names(unfinished)} were still downloading, and keep what they have", None)
            return
        for peer, status in unfinished.items():
            self._note(f"{peer} was still downloading, and keeps the {status.amount} that it has", None)

    def _note_crowd(self, now: float) -> None:
        left_s = {peer: status.left_s for peer, status in self._others.items() if status.left_s is not None}
        if left_s and now >= self._crowd_noted_at + CROWD_NOTE_S:
            self._crowd_noted_at = now
            last = max(left_s, key=lambda peer: left_s[peer])
            slowest = f"the slowest is {last}: {self._others[last]}"
            self._note(f"{len(self._others)} members are downloading; {slowest}", None)

    def _is_due(self, peer: str, status: DownloadStatus, now: float) -> bool:
        if status.left_s is None or status.left_s < SHORT_S:
            return False
        if peer not in self._noted:
            return True
        noted_at, done_before = self._noted[peer]
        has_advanced = abs(status.done - done_before) >= NOTE_SHARE * status.total
        return now - noted_at >= (NOTE_S if has_advanced else LONGEST_SILENCE_S)


def _downloads(statuses: Mapping[str, Mapping[str, Any]]) -> dict[str, DownloadStatus]:
    decoded = {peer: DownloadStatus.decode(status.get("download")) for peer, status in statuses.items()}
    return {peer: download for peer, download in decoded.items() if download is not None}
