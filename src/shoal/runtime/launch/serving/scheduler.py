"""The queue of a server. One thread answers the prompts that wait, a batch at a time."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field

from shoal.errors import ShoalError
from shoal.models.decoding import BATCH, Prompt
from shoal.runtime.launch.answering import Answerer
from shoal.runtime.launch.serving.api import Refusal
from shoal.runtime.loop.chat import Reply

PLACES = 64
"""Requests that wait or are being answered."""
CLOSE_S = 10.0
"""The time that the pass under way gets when the server stops."""


@dataclass(slots=True, eq=False)
class _Place:
    prompt: Prompt
    loop: asyncio.AbstractEventLoop = field(default_factory=asyncio.get_running_loop)
    replies: asyncio.Queue[Reply] = field(default_factory=asyncio.Queue[Reply])
    is_open: bool = True
    """Its client still waits for tokens."""

    def deliver(self, reply: Reply) -> None:
        if self.is_open:
            self.is_open = not (reply.ending or reply.error)
            with suppress(RuntimeError):  # the server has stopped
                self.loop.call_soon_threadsafe(self.replies.put_nowait, reply)


class Scheduler:
    """A context in which `answerer` works through the queue."""

    def __init__(self, answerer: Answerer) -> None:
        self._answerer = answerer
        self._places = set[_Place]()
        self._waiting = list[_Place]()
        self._change = threading.Condition()
        self._is_closed = False
        self._thread = threading.Thread(target=self._work, name="answers", daemon=True)

    def __enter__(self) -> Scheduler:
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        with self._change:
            self._is_closed = True
            self._change.notify()
        self._thread.join(CLOSE_S)

    def check_room(self) -> None:
        """Raise `Refusal` if the queue is full."""
        if len(self._places) >= PLACES:
            raise Refusal(429, f"the server is busy with {PLACES} requests; try again later")

    @contextmanager
    def place(self, prompt: Prompt) -> Iterator[asyncio.Queue[Reply]]:
        """The replies to `prompt`. Leaving the context gives the place up. Call it on the event loop.

        Raises:
            Refusal: the queue is full.
        """
        self.check_room()
        place = _Place(prompt)
        with self._change:
            self._places.add(place)
            self._waiting.append(place)
            self._change.notify()
        try:
            yield place.replies
        finally:
            with self._change:
                place.is_open = False
                self._places.remove(place)
                self._waiting = [other for other in self._waiting if other is not place]

    def _work(self) -> None:
        while batch := self._next_batch():
            try:
                self._answer(batch)
            except Exception as error:  # the model's own code may raise anything, and the next batch may work
                text = str(error) if isinstance(error, ShoalError) else f"{type(error).__name__}: {error}"
                for place in batch:
                    place.deliver(Reply(error=" ".join(text.split())))

    def _next_batch(self) -> list[_Place]:
        """Empty once the scheduler is closed."""
        with self._change:
            self._change.wait_for(lambda: self._waiting or self._is_closed)
            batch = self._waiting[:BATCH]
            del self._waiting[:BATCH]
            return [] if self._is_closed else batch

    def _answer(self, batch: Sequence[_Place]) -> None:
        """Generation ends as soon as no client of the batch waits."""
        with closing(self._answerer([place.prompt for place in batch])) as replies:
            for reply in replies:
                if not reply.waiting:
                    batch[reply.index].deliver(reply)
                if self._is_closed or not any(place.is_open for place in batch):
                    return
