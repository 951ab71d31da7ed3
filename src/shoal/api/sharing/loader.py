"""A loader that stands in for a plain loop's own, so that the loop needs no change."""

from __future__ import annotations

import atexit
import sys
from collections.abc import Iterator
from typing import Any, ClassVar

import torch

from shoal.api.sharing.loop import SharedLoop


class SharedLoader:
    """Gives this member's batches of one epoch each time that it is iterated. It has the length and the attributes of
    `loader`, and gives the batches of that under ``torch.no_grad()`` and after the run.

    The script leaves the run with its last step, at its exit, or when it shares a loader again, as a notebook may.
    """

    _latest: ClassVar[SharedLoop | None] = None

    def __init__(self, run: SharedLoop, loader: Any) -> None:
        if SharedLoader._latest is None:
            atexit.register(SharedLoader._leave_at_exit)
        else:
            SharedLoader._latest.leave(has_failed=True)
        SharedLoader._latest = self._run = run
        self._loader: Any = loader._loader if isinstance(loader, SharedLoader) else loader

    @property
    def step(self) -> int:
        """The number of the step in progress, from 0 on; afterwards, the steps that are done."""
        return self._run.step

    def __len__(self) -> int:
        return len(self._loader)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._loader, name)

    def __iter__(self) -> Iterator[Any]:
        if not torch.is_grad_enabled():
            return iter(self._loader)
        if self._run.is_done:
            return self._run.after_end(self._loader)
        return self._run.epoch(self._loader, ends_itself=True)

    @staticmethod
    def _leave_at_exit() -> None:
        if SharedLoader._latest is not None:
            SharedLoader._latest.leave(has_failed=hasattr(sys, "last_value"))  # an uncaught exception sets it
