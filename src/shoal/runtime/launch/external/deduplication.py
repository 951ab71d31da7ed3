"""Prints an error only once when several processes share a terminal and fail in the same way."""

from __future__ import annotations

import json

from torch.distributed import DistError

from shoal.runtime.worlds.rounds import heard
from shoal.transport.engines import Store

WAIT_SECONDS = 3.0
"""How long a failed process waits for rank 0's error message."""


class ErrorDeduplicator:
    """Decides which process prints an error.

    Args:
        store: a key space for this launch only.
        terminal: equal for processes that write to one terminal.
        leads: this is rank 0, which always prints: its summary gives the reason for its failure.
    """

    def __init__(self, store: Store, terminal: str, *, leads: bool) -> None:
        self._store = store
        self._terminal = terminal
        self._leads = leads

    def should_print(self, text: str, *, consequence: bool = False) -> bool:
        """Whether this process should print `text`, because no other process on its terminal does.

        Args:
            consequence: the error follows from another process's failure, which rank 0 reports if it has also failed.
        """
        try:
            if self._leads:
                self._store.set("failed", json.dumps([self._terminal, text]))
                return True
            terminal, error = self._leader_error()
            if terminal == self._terminal and (error == text or consequence):
                return False
            return self._store.add(f"said/{self._terminal}/{text}", 1) == 1
        except DistError:  # the store is gone, and rank 0 with it
            return True

    def _leader_error(self) -> tuple[str, str]:
        """Rank 0's terminal and error message, if it has failed."""
        terminal, error = json.loads(heard(self._store, "failed", WAIT_SECONDS) or '["nobody\'s", ""]')
        return terminal, error
