"""The connection between a script and its worker, on one machine: short messages, and three vectors in a shared file.

The worker sends an `Order`, and no further one until it has the `Answer`. It writes `Vectors.local` and `agreed` only
before an order, and the script writes `result` only before an answer, so neither needs a lock.
"""

from __future__ import annotations

import json
import os
from dataclasses import asdict, dataclass
from multiprocessing.connection import Client, Connection
from pathlib import Path
from typing import Literal, NamedTuple

import numpy as np
import torch
from torch import Tensor

ADDRESS = "SHOAL_SCRIPT"
"""The environment variable that tells a launcher's workers where their script is."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Order:
    """A step for the script.

    Args:
        spans: the positions of its rows in the run's order.
        batch: the positions that all members take in this step.
        lr_factor: for an adaptive optimizer.
        seed: as for `Mirror`.
        workers, members: the machines that train, and all that are in the run.
        is_changed: the run's weights are no longer only what this script has made of them.
    """

    step: int
    spans: list[list[int]]
    batch: int
    lr_factor: float
    seed: int
    workers: int
    members: int
    is_changed: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class Answer:
    """What the script has done.

    Args:
        step: its next.
        result: what `Vectors.result` holds: the old weights less the new ones, after the step that was ordered; or the
            weights, if it has trained by itself.
        loss, row_s: of its last step; the time is per row.
    """

    step: int
    result: Literal["change", "weights"]
    loss: float
    row_s: float


class Vectors(NamedTuple):
    """The weights from which this member goes on, those that all members share, and the script's `Answer.result`."""

    local: Tensor
    agreed: Tensor
    result: Tensor


def vectors_in(file: Path, size: int, *, create: bool = False) -> Vectors:
    mapped = np.memmap(file, np.float32, "w+" if create else "r+", shape=(len(Vectors._fields), size))
    return Vectors(*torch.from_numpy(mapped))


def send(connection: Connection, message: Order | Answer) -> None:
    connection.send_bytes(json.dumps(asdict(message)).encode())


class ScriptChannel:
    """The worker's end.

    Attributes:
        order: the one that has not been answered yet, if any.
        answer: the latest.
        is_closed: the script has left.
    """

    def __init__(self, size: int) -> None:
        address, key, file = json.loads(os.environ[ADDRESS])
        self._connection = Client(address, authkey=key.encode())
        self.vectors = vectors_in(Path(file), size)
        self.order: Order | None = None
        self.answer: Answer | None = None
        self.is_closed = False

    def send(self, order: Order) -> None:
        self.order = order
        try:
            send(self._connection, order)
        except OSError:
            self.is_closed = True

    def has_answer(self, within: float) -> bool:
        """Whether the answer to `order` can be taken, or the script has left. It blocks for up to `within` seconds."""
        return self.is_closed or self._connection.poll(within)

    def take_answer(self) -> Answer | None:
        """After `has_answer`; None if the script has left."""
        try:
            self.answer = Answer(**json.loads(self._connection.recv_bytes()))
        except (EOFError, OSError):
            self.is_closed = True
            return None
        self.order = None
        return self.answer
