"""The interface of what answers prompts: a model in this process, or the workers of a run."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Generator, Sequence
from contextlib import closing

from shoal.models.generation.decoding import BATCH, Prompt
from shoal.runtime.loop.chat_session import Reply

Replies = Generator[Reply | None]
"""The replies to a request, up to the last token; None while there is no new one. Closing it cancels the answers."""


class Answerer(ABC):
    """Answers any number of requests at once, for one thread.

    Attributes:
        most_answers: that it writes at a time. Further ones wait.
    """

    most_answers: int = BATCH

    @abstractmethod
    def submit(self, prompts: Sequence[Prompt]) -> Replies:
        """A request, which begins when it is first read. Reading never waits, and raises what has ended it."""

    @abstractmethod
    def advance(self) -> None:
        """Compute further tokens, or wait a moment for them."""

    def __call__(self, prompts: Sequence[Prompt]) -> Generator[Reply]:
        """As `submit`, but reading waits for the next reply."""
        with closing(self.submit(prompts)) as replies:
            for reply in replies:
                if reply is None:
                    self.advance()
                else:
                    yield reply
