"""Simulated members: the lobbies and network folders of real workers, on cables in this process. None trains."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from lobbies import CHARTER, Run
from shoal.club.status import StatusLobby
from shoal.club.totals_exchange import TotalsExchange
from shoal.roster.credentials import NetworkFolder
from shoal.roster.totals import WorkerRecord
from shoal.transport.peering._protocol import Traffic
from shoal.transport.peering.admission import AdmissionControl
from shoal.transport.peering.keys import key_part, peer_name, public_key

HOST = "host"


def secret(label: str) -> bytes:
    return label.encode().ljust(32)


def name(label: str) -> str:
    return peer_name(label, public_key(secret(label)))


def part(label: str) -> str:
    return key_part(name(label))


@dataclass
class Worker:
    """What a member's worker would report. `traffic` is that of its present session."""

    work: dict[str, float]
    doing: str = "training"
    traffic: Traffic = field(default_factory=Traffic)

    def to_dict(self) -> dict[str, Any]:
        return {"doing": self.doing}


@dataclass
class Club:
    """Members by their labels. Each has a run folder in `root`, unless `folders` has another."""

    root: Path
    folders: dict[str, Path] = field(default_factory=dict)
    run: Run = field(default_factory=Run)
    workers: dict[str, Worker] = field(default_factory=dict)
    work: dict[str, float] = field(default_factory=dict)

    async def add(self, *labels: str, names: dict[str, str] | None = None) -> None:
        for label in labels:
            network = self.folder(label)
            network.root.parent.mkdir(exist_ok=True)
            network.make(CHARTER).note_name((names or {}).get(label))
            worker = self.workers[label] = Worker(self.work)
            record = WorkerRecord(peer=name(label), name=network.name)
            lobby = partial(
                StatusLobby,
                network=network,
                doing=worker,
                secret=secret(label),
                hosts=[name(label)] if label == HOST else [],
                totals=TotalsExchange(network.root, record, partial(getattr, worker, "traffic")),
            )
            await self.run.peer(label, make=lobby)
        await self.settle()

    async def remove(self, label: str) -> None:
        del self.run.doors[name(label)]
        await self.run.lobbies.pop(name(label)).close(0)

    async def settle(self) -> None:
        """Let all read their folders, hear from each other, and write what they have heard."""
        for _ in range(2):
            for lobby in self.run.lobbies.values():
                lobby._write()
            for _ in range(30):
                await asyncio.sleep(0)

    def folder(self, label: str) -> NetworkFolder:
        return NetworkFolder(self.folders.get(label, self.root / label))

    def door(self, label: str) -> AdmissionControl:
        return self.run.doors[name(label)]
