"""Makes a tiny model as slow as a real one, by sleeping in torch's hooks. The product does not know of it."""

from __future__ import annotations

import math
import mmap
import os
import struct
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import peft
import torch
from torch.nn.modules.module import register_module_forward_hook
from torch.optim.optimizer import register_optimizer_step_pre_hook

from .materials import LAYERS, RECORD_POSITIONS

STALL_S = 5.0
"""Longer than the peer deadline of an elastic run."""
BETWEEN_STALLS_S = 12.0
UPDATE_S = 0.08
"""The time that an optimizer takes for one bucket, on a member whose slowness is 1."""
SLICE_S = 0.1
MEASURING_STEP_S = 0.5
"""The longest step before a worker's first update. A joiner times several, while the run's steps would run out."""


class Pace:
    """How long a step takes, in memory that the tester shares with all processes that it forks. 0 is full speed."""

    def __init__(self, step_s: float) -> None:
        self._memory = mmap.mmap(-1, 8)
        self.step_s = step_s

    @property
    def step_s(self) -> float:
        return struct.unpack_from("d", self._memory)[0]

    @step_s.setter
    def step_s(self, seconds: float) -> None:
        struct.pack_into("d", self._memory, 0, seconds)

    def sleep(self, seconds: Callable[[], float]) -> None:
        """Sleep for a time that may change meanwhile, or until the pace is full speed."""
        began = time.monotonic()
        while self.step_s and (left := began + seconds() - time.monotonic()) > 0:
            time.sleep(min(left, SLICE_S))


@dataclass
class Brake:
    """Slows down the workers of one command.

    Args:
        slowness: multiplies the time of a step.
        batch: the samples of a step.
        stalls: loading the model, and a forward pass now and then, take `STALL_S`.
        joined_rows: the samples of a micro-batch are joined into one row, as by ``shoal finetune``.
    """

    pace: Pace
    slowness: float
    batch: int
    stalls: bool
    joined_rows: bool = False
    _launcher: int = 0
    _loaded: bool = False
    _has_updated: bool = False
    _next_stall: float = 0.0

    def apply(self) -> None:
        """Call this in the command's process. It acts on the processes forked from it."""
        self._launcher = os.getpid()
        register_module_forward_hook(self._after_forward)
        register_optimizer_step_pre_hook(self._before_update)
        get_peft_model = peft.get_peft_model

        def load(*args: Any, **kwargs: Any) -> Any:
            self._before_loading()
            return get_peft_model(*args, **kwargs)

        peft.get_peft_model = load

    def _is_worker(self) -> bool:
        return os.getpid() != self._launcher

    def _before_loading(self) -> None:
        if self.stalls and self._is_worker() and not self._loaded:
            self._loaded = True
            self.pace.sleep(lambda: STALL_S)

    def _after_forward(self, module: torch.nn.Module, inputs: object, output: Any) -> None:
        if type(module).__name__ != "LlamaMLP" or not self._is_worker():
            return
        if type(output) is not torch.Tensor or output.is_meta or not output.requires_grad:  # planning or evaluating
            return
        samples = output.shape[:2].numel() / RECORD_POSITIONS if self.joined_rows else len(output)
        share = samples / self.batch / LAYERS
        longest_s = math.inf if self._has_updated else MEASURING_STEP_S
        self.pace.sleep(lambda: min(self.pace.step_s, longest_s) * self.slowness * share)
        if self.stalls and time.monotonic() > self._next_stall:
            self.pace.sleep(lambda: STALL_S)
            self._next_stall = time.monotonic() + BETWEEN_STALLS_S

    def _before_update(self, *_: object) -> None:
        if self._is_worker():
            self._has_updated = True
            self.pace.sleep(lambda: UPDATE_S * self.slowness)
