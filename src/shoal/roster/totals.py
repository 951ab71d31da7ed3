"""What every present or former member has done in an elastic run, over all its sessions.

Each worker counts its own traffic, and the members pass these records on, so that a newcomer learns of those who have
left. The work is counted with the model; see `shoal.runtime.loop.attendance`. A worker stores both in
``network/totals/PEER.json``.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Annotated

from pydantic import AfterValidator, BaseModel, ConfigDict, Field

from shoal.transport.peering.keys import key_part
from shoal.utils.files import write_whole
from shoal.utils.text import printable

NAME_LETTERS = 40
MOST_RECORDS = 2000
_Peer = Annotated[str, Field(pattern=r"^[a-z0-9-]{1,64}$")]
_Bytes = Annotated[int, Field(ge=0, lt=2**63)]


def plain_name(text: str) -> str:
    """A name that a user has given, as one short line of visible characters."""
    return printable(" ".join(text.split()))[:NAME_LETTERS]


class WorkerRecord(BaseModel):
    """What a worker says of itself.

    Args:
        name: its user's ``--name``; empty if none was given.
        machine: all workers of its machine, if there are several.
        came_with: the name of the invitation that it has joined with.
    """

    model_config = ConfigDict(frozen=True)
    peer: _Peer
    name: Annotated[str, AfterValidator(plain_name)] = ""
    machine: list[_Peer] = Field(default=[], max_length=64)
    came_with: str = Field(default="", pattern=r"^([a-z2-7]{8})?$")
    uploaded_bytes: _Bytes = 0
    downloaded_bytes: _Bytes = 0

    @property
    def traffic_bytes(self) -> int:
        """It only grows, so of two records of a worker, the one with more is the newer."""
        return self.uploaded_bytes + self.downloaded_bytes


class Totals(BaseModel):
    """What one worker, or one machine, knows.

    Args:
        records: by the key-derived part of each worker's name, which outlasts a change of its label.
        work: worker → its FLOPs in the model.
    """

    records: dict[str, WorkerRecord] = {}
    work: dict[str, float] = {}

    @classmethod
    def read(cls, folder: Path) -> Totals:
        """Of all local workers that have written to the network `folder`."""
        totals = cls()
        for path in sorted((folder / "totals").glob("[!.]*.json"), key=lambda path: path.stat().st_mtime_ns):
            with suppress(OSError, ValueError):
                stored = cls.model_validate_json(path.read_bytes())
                totals.merge(stored.records.values())
                totals.work = stored.work or totals.work
        return totals

    def write(self, folder: Path, me: str) -> None:
        (folder / "totals").mkdir(exist_ok=True)
        write_whole(folder / "totals" / f"{me}.json", self.model_dump_json(exclude_defaults=True))

    def merge(self, records: Iterable[WorkerRecord]) -> None:
        for record in records:
            known = self.records.get(key_part(record.peer))
            is_news = len(self.records) < MOST_RECORDS if known is None else record.traffic_bytes >= known.traffic_bytes
            if is_news:
                self.records[key_part(record.peer)] = record
