"""One message, once: where several processes write to one terminal, and the same has gone wrong in all of them."""

from __future__ import annotations

import json

from torch.distributed import DistError

from shoal.runtime.worlds.rounds import heard
from shoal.transport.engines import Store

WORD_SECONDS = 3.0
"""How long a process that failed waits for the first one's word."""


class Voices:
    """Args:
    store: a corner for this start alone.
    terminal: equal for processes that write to one terminal.
    leads: this is the first process, which always speaks: its summary says why it failed.
    """

    def __init__(self, store: Store, terminal: str, *, leads: bool) -> None:
        self._store, self._terminal, self._leads = store, terminal, leads

    def may_say(self, text: str, *, consequence: bool = False) -> bool:
        """Whether nobody else at this terminal says it.

        Args:
            consequence: of another process's failure, which the first one names if it has failed, too.
        """
        try:
            if self._leads:
                self._store.set("failed", json.dumps([self._terminal, text]))
                return True
            terminal, word = self._first_word()
            if terminal == self._terminal and (word == text or consequence):
                return False
            return self._store.add(f"said/{self._terminal}/{text}", 1) == 1
        except DistError:  # the store has gone, and the first process with it
            return True

    def _first_word(self) -> tuple[str, str]:
        """The first process's terminal and why it failed, if it did."""
        terminal, word = json.loads(heard(self._store, "failed", WORD_SECONDS) or '["nobody\'s", ""]')
        return terminal, word
