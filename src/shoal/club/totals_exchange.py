"""A worker's part in keeping the members' `Totals`: it counts its own traffic, and passes the others' records on."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import astuple
from itertools import batched
from pathlib import Path

from pydantic import BaseModel

from shoal.core.world import Peer
from shoal.roster.totals import Totals, WorkerRecord
from shoal.transport.peering._protocol import Traffic
from shoal.transport.peering.keys import key_part

TOTALS = "lobby/totals"
PUBLISH_S = 10.0
GROWTH = 0.01
"""A record is sent this often, or sooner if its traffic has grown by this share: a member may go without a last one."""
RECORDS_PER_MESSAGE = 16
"""So many fit into the header of a frame."""


class TotalsMessage(BaseModel):
    records: list[WorkerRecord]


class TotalsExchange:
    """Makes and takes the texts of `TOTALS` messages.

    Args:
        folder: the run's network folder.
        own: this worker's record without its traffic.
        traffic: returns that of this process.
    """

    def __init__(self, folder: Path, own: WorkerRecord, traffic: Callable[[], Traffic]) -> None:
        self._folder = folder
        self._own = own
        self._traffic = traffic
        self._totals = Totals.read(folder)
        self._counted = Traffic()
        self._due = 0.0
        self._departed = set[str]()
        self._stored: Totals | None = None

    def take(self, text: str) -> None:
        """Raises `ValueError` if `text` is malformed."""
        self._totals.merge(TotalsMessage.model_validate_json(text).records)

    def all_records(self) -> list[str]:
        """For a member that has just connected."""
        return _messages(self._totals.records.values())

    def note_departure(self, peer: Peer) -> None:
        """Only some members may have the last record of `peer`, so the next `news` repeat it."""
        self._departed.add(key_part(peer))

    def news(self, *, is_last: bool = False) -> list[str]:
        """For all members, if it is due: this worker's record, which continues the latest that anybody has kept."""
        earlier = self._totals.records.get(key_part(self._own.peer), self._own)
        traffic = self._traffic()
        new_bytes = sum(astuple(traffic)) - sum(astuple(self._counted))
        if time.monotonic() < self._due and new_bytes <= GROWTH * earlier.traffic_bytes and not is_last:
            return []
        self._due = time.monotonic() + PUBLISH_S
        counts = {
            "uploaded_bytes": earlier.uploaded_bytes + traffic.sent_bytes - self._counted.sent_bytes,
            "downloaded_bytes": earlier.downloaded_bytes + traffic.received_bytes - self._counted.received_bytes,
        }
        self._counted = traffic
        self._totals.merge([self._own.model_copy(update=counts)])
        parts = {key_part(self._own.peer), *self._departed}
        self._departed.clear()
        return _messages(record for part, record in self._totals.records.items() if part in parts)

    def store(self, work: Mapping[Peer, float]) -> None:
        """Write the totals if they have changed. `work` is empty until this worker has met the others."""
        totals = self._totals
        totals.work = dict(work) or totals.work
        if totals != self._stored:
            with suppress(OSError):  # a full disk must not end the run
                totals.write(self._folder, self._own.peer)
                self._stored = totals.model_copy(update={"records": {**totals.records}})


def _messages(records: Iterable[WorkerRecord]) -> list[str]:
    batches = batched(records, RECORDS_PER_MESSAGE, strict=False)
    return [TotalsMessage(records=list(batch)).model_dump_json(exclude_defaults=True) for batch in batches]
