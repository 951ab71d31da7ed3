"""A member's machine: its clock, its disk, its sleep, and the account of its time."""

from __future__ import annotations

import heapq
import json
import math
from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from elastic.weeks.accounts import Model, Seconds, Stretch, Use, no_seconds
from shoal.core.world import Peer
from shoal.runtime.loop.checkpointing import OnSaved
from shoal.runtime.worker import RunFolder
from shoal.simulation.virtual.faults import Freeze

WINDOW_TURNS = 6
"""The turns from which a steady stretch is extrapolated."""
FAR_S = 1e7
"""A sleep ends at a multiple of this time until `Machine.wake` knows better. No simulation gets that far."""


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """Everything of one but the tensors."""

    model: Model
    shard_meta: Mapping[str, Any]
    manifest_meta: Mapping[str, Any]


@dataclass(eq=False, kw_only=True)
class Machine:
    """Args:
    worker: the simulator's record of its process.
    skipped_s: how far its clock is ahead of the simulator's.
    model: that of its process, as `checkpoint` has that of its disk.
    use: of its time since `booked_at`; None while it is absent.
    in_turn: its computations in the turn under way.
    turns: the accounts of its latest turns.
    asleep_in: the use with which it goes on after the sleep that is its `freeze`.
    """

    peer: Peer
    folder: RunFolder
    worker: Any = None
    skipped_s: float = 0.0
    is_stopped: bool = False
    has_trained: bool = False
    model: Model = field(default_factory=Model)
    stretch: Stretch | None = None
    checkpoint: Checkpoint | None = None
    use: Use | None = None
    booked_at: float = 0.0
    seconds: Seconds = field(default_factory=no_seconds)
    in_turn: Seconds = field(default_factory=no_seconds)
    turns: deque[Seconds] = field(default_factory=lambda: deque(maxlen=WINDOW_TURNS))
    freeze: Freeze | None = None
    asleep_in: Use | None = None

    @property
    def is_running(self) -> bool:
        """Whether it has a process that is awake."""
        return self.worker is not None and self.worker.running and not self.worker.crashed and self.freeze is None

    def switch(self, use: Use | None, now: float) -> None:
        """Book the time until `now`, and go on with `use`."""
        if self.use is not None:
            self.seconds[self.use] += now - self.booked_at
        self.use = use
        self.booked_at = now
        self.in_turn = no_seconds()

    def book_turn(self, now: float) -> float:
        """Book the turn that has just ended. Returns its time in passes."""
        turn = no_seconds()
        left_s = now - self.booked_at
        for use in (Use.PASSES, Use.UPDATES) if self.use is Use.STEPS else ():
            turn[use] = min(left_s, self.in_turn[use])
            left_s -= turn[use]
        if self.use is not None:
            turn[self.use] = left_s
        self.turns.append(turn)
        self.in_turn = no_seconds()
        return self._book(turn, now)

    def book_skip(self, steps_s: float, saving_s: float) -> float:
        """Book a checkpoint, and steps like the latest ones. Returns their time in passes."""
        skip = no_seconds()
        skip[Use.CHECKPOINTS if self.use is Use.STEPS else Use.STANDBY] = saving_s
        recent_s = sum(sum(turn.values()) for turn in self.turns)
        for turn in self.turns:
            for use, amount in turn.items():
                skip[use] += steps_s * amount / recent_s
        self.skipped_s += steps_s + saving_s
        return self._book(skip, self.booked_at + steps_s + saving_s)

    def _book(self, seconds: Seconds, until: float) -> float:
        for use, amount in seconds.items():
            self.seconds[use] += amount
        self.booked_at = until
        return seconds[Use.PASSES]

    def fall_asleep(self, run: Any, number: int) -> None:
        """Suspend the process until `wake`. `number` is this machine's alone, from 1."""
        now = run.loop.time()
        freeze = self.freeze = Freeze(self.peer, now, number * FAR_S - now)
        self.worker.sleep._windows = [(now, freeze.at + freeze.seconds)]
        run.after_silence(now, math.inf, lambda why: run._fall_silent(freeze, why))
        run._membership._redial_s[self.peer] = 0.1  # a member that starts cannot call it

    def wake(self, run: Any) -> None:
        """End the sleep now, by moving what was put off until its end."""
        assert self.freeze is not None
        end = self.freeze.at + self.freeze.seconds
        now = run.loop.time()
        agenda = run.loop._agenda
        agenda[:] = [(now + (at - end) if end <= at < end + FAR_S / 2 else at, *rest) for at, *rest in agenda]
        heapq.heapify(agenda)
        self.worker.sleep._windows = []
        self.freeze = None
        del run._membership._redial_s[self.peer]


class TimedSaver:
    """A `Saver` for timing mode, which keeps a machine's last `Checkpoint`.

    Args:
        shard_meta: as `Saver.extra_meta`.
        write: takes the time of writing.
    """

    all_or_nothing = False
    interrupted = False
    problem = ""

    def __init__(self, machine: Machine, shard_meta: Any, write: Any, on_saved: OnSaved) -> None:
        self._machine = machine
        self._shard_meta = shard_meta
        self._write = write
        self._on_saved = on_saved

    async def save(self, step: int, progress: Mapping[str, Any], **_: object) -> None:
        await self._write()
        self.keep(step, progress)

    def keep(self, step: int, progress: Mapping[str, Any]) -> None:
        """`save`, without its time."""
        machine = self._machine
        shard_meta = json.loads(json.dumps(self._shard_meta(step)))
        machine.checkpoint = Checkpoint(Model(machine.model.stretch, step), shard_meta, progress)
        self._on_saved(step, Path(machine.folder.checkpoints))

    def load_alone(self, mark: str) -> tuple[int, Mapping[str, Any]] | None:
        checkpoint = self._machine.checkpoint
        if checkpoint is None:
            return None
        self._machine.model = checkpoint.model
        return checkpoint.model.step, checkpoint.shard_meta

    def meta_at(self, step: int) -> Mapping[str, Any]:
        assert self._machine.checkpoint is not None
        return self._machine.checkpoint.manifest_meta

    async def flush(self) -> None:
        pass

    def go_solo(self) -> None:
        pass
