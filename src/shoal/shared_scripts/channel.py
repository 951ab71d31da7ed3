"""The connection between a script and its worker, on one machine.

Orders and answers travel over a socket. Everything larger is in a folder, so that no send waits for a stopped process.
"""

from __future__ import annotations

import json
import os
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from multiprocessing.connection import Client, Connection
from pathlib import Path
from typing import Protocol

import numpy as np
import torch

from shoal.core.world import Work, World
from shoal.shared_scripts.messages import Answer, Greeting, Order, Vectors
from shoal.utils.files import write_whole

ADDRESS = "SHOAL_SCRIPT"
"""The environment variable that tells a launcher's workers where their script is."""
KEPT_STEPS = 16
"""The members' reports are kept for so many steps."""


class Channel(Protocol):
    """A worker's end of the connection. `is_closed` says that the script has left."""

    greeting: Greeting
    vectors: Vectors
    is_closed: bool

    def send(self, order: Order) -> None: ...

    def receive(self) -> Answer | None:
        """The next answer, if it has arrived. Each call also shows the script that its worker is alive."""
        ...

    async def wait(self, world: World, within: float) -> None:
        """Wait until an answer has arrived, for up to `within` seconds."""
        ...

    def own_report(self) -> bytes:
        """The script's report of the step that it has just answered."""
        ...

    def deliver(self, step: int, member: str, report: bytes) -> None:
        """Give the script another member's report of `step`."""
        ...


class ChannelFolder:
    """The files that both processes use."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.own_report = root / "report"
        self._greeting = root / "greeting.json"
        self._pulse = root / "pulse"
        self._reports = root / "reports"

    def vectors(self, size: int, *, create: bool = False) -> Vectors:
        mapped = np.memmap(self.root / "vectors", np.float32, "w+" if create else "r+", shape=(3, size))
        return Vectors(*torch.from_numpy(mapped))

    def begin(self, greeting: Greeting) -> None:
        self._greeting.write_text(json.dumps(asdict(greeting)), encoding="utf-8")
        self._pulse.touch()
        self._reports.mkdir()

    def greeting(self) -> Greeting:
        fields = json.loads(self._greeting.read_text(encoding="utf-8"))
        matrices = [(start, rows, columns) for start, rows, columns in fields["matrices"]]
        return Greeting(answer=Answer(**fields["answer"]), is_adaptive=fields["is_adaptive"], matrices=matrices)

    def beat(self) -> None:
        with suppress(OSError):
            self._pulse.touch()

    def last_beat(self) -> int:
        """A number that `beat` changes."""
        with suppress(OSError):
            return self._pulse.stat().st_mtime_ns
        return 0

    def add_report(self, step: int, member: str, report: bytes) -> None:
        """Store it, unless the disk is full, and delete those of old steps."""
        with suppress(OSError):
            write_whole(self._reports / f"{step}-{member.encode().hex()}.report", report)
            for file in self._reports.glob("[0-9]*.report"):
                if int(file.stem.partition("-")[0]) < step - KEPT_STEPS:
                    file.unlink()

    def reports(self, step: int) -> dict[str, bytes]:
        """Member → its report of `step`."""
        reports: dict[str, bytes] = {}
        with suppress(OSError):
            for file in sorted(self._reports.glob(f"{step}-*.report")):
                reports[bytes.fromhex(file.stem.partition("-")[2]).decode()] = file.read_bytes()
        return reports


def send(connection: Connection, message: Order | Answer) -> None:
    connection.send_bytes(json.dumps(asdict(message)).encode())


class ProcessChannel:
    """The `Channel` to the script that has started this worker's launcher. Its vectors have `size` elements."""

    def __init__(self, size: int) -> None:
        address, key, folder = json.loads(os.environ[ADDRESS])
        self._connection = Client(address, authkey=key.encode())
        self._folder = ChannelFolder(Path(folder))
        self.greeting = self._folder.greeting()
        self.vectors = self._folder.vectors(size)
        self.is_closed = False

    def send(self, order: Order) -> None:
        with suppress(OSError):  # `receive` notices that, after the answers that have arrived
            send(self._connection, order)

    def receive(self) -> Answer | None:
        self._folder.beat()
        try:
            if not self.is_closed and self._connection.poll():
                return Answer(**json.loads(self._connection.recv_bytes()))
        except EOFError, OSError:
            self.is_closed = True
        return None

    async def wait(self, world: World, within: float) -> None:
        if self.is_closed:
            await world.sleep(within)
        else:
            await world.run(partial(self._poll, within), Work("script", slow=True))

    def own_report(self) -> bytes:
        with suppress(OSError):
            return self._folder.own_report.read_bytes()
        return b""

    def deliver(self, step: int, member: str, report: bytes) -> None:
        self._folder.add_report(step, member, report)

    def _poll(self, within: float) -> None:
        with suppress(EOFError, OSError):
            self._connection.poll(within)
