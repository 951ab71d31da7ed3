"""Gradient offloading: each gradient leaves the device as soon as autograd produces it."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor

from shoal.devices.gpu import to_host
from shoal.memory._types import Beside

AHEAD = 4
"""Gradient transfers that may be pending before the backward pass waits."""


class Gradients:
    def __init__(self, beside: Beside) -> None:
        self._beside = beside
        self._leaving: deque[tuple[Callable[[], None], Callable[[], None]]] = deque()

    def add(self, total: Tensor, found: Tensor, then: Callable[[], None]) -> None:
        """Add `found` to the offloaded `total` in the background, then call `then`; both in call order."""
        wait = self._beside(partial(_add, total, found), "store", "to_host", found.nbytes)
        self._leaving.append((wait, then))
        while len(self._leaving) > AHEAD:
            self._finish()

    def settle(self) -> None:
        """Wait for all pending transfers."""
        while self._leaving:
            self._finish()

    def _finish(self) -> None:
        wait, then = self._leaving.popleft()
        wait()
        then()


@torch.no_grad()
def _add(total: Tensor, found: Tensor) -> None:
    total.add_(to_host(found))
