"""The queue of a server. One thread passes its prompts on between two tokens, and the replies back."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace

from shoal.errors import LACKS_MEMBERS, ShoalError
from shoal.inference.serving.parameters import Refusal
from shoal.models.generation.decoding import Prompt
from shoal.processes.answerer import Answerer, Replies
from shoal.runtime.loop.chat_session import Reply

PLACES = 64
"""Prompts that wait or are being answered."""
CLOSE_S = 10.0
"""The time that the pass under way gets when the server stops."""


@dataclass(slots=True, eq=False)
class Place:
    """Of the prompt `index` of a request, all of whose `replies` go to one queue."""

    prompt: Prompt
    index: int
    replies: asyncio.Queue[Reply]
    loop: asyncio.AbstractEventLoop = field(default_factory=asyncio.get_running_loop)
    is_open: bool = True
    """Its client still waits for tokens."""

    def deliver(self, reply: Reply) -> None:
        if self.is_open:
            if reply.ending or reply.error:
                self.is_open = False
            with suppress(RuntimeError):  # the server has stopped
                self.loop.call_soon_threadsafe(self.replies.put_nowait, replace(reply, index=self.index))


class Scheduler:
    """A context in which `answerer` works through the queue."""

    def __init__(self, answerer: Answerer) -> None:
        self._answerer = answerer
        self._places = set[Place]()
        self._waiting = list[Place]()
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

    def check_room(self, prompts: int = 1) -> None:
        """Raise `Refusal` if the queue is too full."""
        if len(self._places) + prompts > PLACES:
            raise Refusal(429, f"the server is busy with {len(self._places)} prompts; try again later")

    @contextmanager
    def places(self, prompts: Sequence[Prompt]) -> Iterator[list[Place]]:
        """Leaving the context gives them up. Call it on the event loop.

        Raises:
            Refusal: the queue is full.
        """
        self.check_room(len(prompts))
        replies = asyncio.Queue[Reply]()
        places = [Place(prompt, index, replies) for index, prompt in enumerate(prompts)]
        with self._change:
            self._places.update(places)
            self._waiting += places
            self._change.notify()
        try:
            yield places
        finally:
            with self._change:
                for place in places:
                    place.is_open = False
                self._places.difference_update(places)
                self._waiting = [place for place in self._waiting if place.is_open]

    def _work(self) -> None:
        active = dict[Place, Replies]()
        while self._admit(active):
            for place, replies in list(active.items()):
                _pass_on(place, replies)
                if not place.is_open:
                    active.pop(place).close()
            if active:
                self._answerer.advance()
        for replies in active.values():
            replies.close()

    def _admit(self, active: dict[Place, Replies]) -> bool:
        """Wait for work, and fill `active` up. False once the scheduler is closed."""
        with self._change:
            self._change.wait_for(lambda: active or self._waiting or self._is_closed)
            while self._waiting and len(active) < self._answerer.most_answers:
                place = self._waiting.pop(0)
                active[place] = self._answerer.submit([place.prompt])
            return not self._is_closed


def _pass_on(place: Place, replies: Replies) -> None:
    """Deliver the replies that have arrived. A client does not wait for members that may never return."""
    try:
        while place.is_open and (reply := next(replies)) is not None:
            if reply.waiting.startswith(LACKS_MEMBERS):
                place.deliver(Reply(error=reply.waiting))
            elif not reply.waiting:
                place.deliver(reply)
    except Exception as error:  # the model's own code may raise anything, and other prompts may work
        text = str(error) if isinstance(error, ShoalError) else f"{type(error).__name__}: {error}"
        place.deliver(Reply(error=" ".join(text.split())))
