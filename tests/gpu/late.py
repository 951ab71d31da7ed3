"""A GPU that does what it is asked as late as it may, and in any order that it may.

It has the face of `shoal.devices.gpu.Gpu`, and its memory is the host's. Streams are queues; nothing in them happens
before
somebody waits for it, but for what chance lets happen before. So a copy that nobody waited for, or that was asked for
too soon, or a buffer that is used again too soon, shows as a wrong value.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Any

import torch
from torch import Tensor


@dataclass(eq=False)
class LateStream:
    asked: deque[Callable[[], bool]] = field(default_factory=deque)
    """What it is to do; each returns False if it cannot be done yet."""


@dataclass(eq=False)
class LateEvent:
    gpu: LateGpu
    stream: LateStream
    reached: bool = False

    def query(self) -> bool:
        self.gpu.chance()
        return self.reached

    def synchronize(self) -> None:
        self.gpu.waits.append(threading.current_thread().name)
        with self.gpu.lock:
            self.gpu.until(self)


class LateGpu:
    """`waits` names the thread of every wait."""

    device = torch.device("cpu")

    def __init__(self, seed: int) -> None:
        self.lock = threading.RLock()
        self.waits: list[str] = []
        self.buffers: list[int] = []  # bytes of each that was made
        self._random = Random(seed)
        self._here = threading.local()
        self._streams: list[LateStream] = []

    def ask(self, fn: Callable[[], object]) -> None:
        """Let `fn` happen here, later."""

        def do() -> bool:
            fn()
            return True

        with self.lock:
            self._current().asked.append(do)

    def chance(self) -> None:
        """Some of what has been asked for happens."""
        with self.lock:
            for _ in range(self._random.randrange(3)):
                stream = self._random.choice(self._streams) if self._streams else None
                if stream is not None and stream.asked and stream.asked[0]():
                    stream.asked.popleft()

    def until(self, event: LateEvent) -> None:
        while not event.reached:
            assert event.stream.asked[0](), "streams wait for one another"
            event.stream.asked.popleft()

    # The face.

    def holds(self, tensor: Tensor) -> bool:
        return True

    def select(self) -> None: ...

    def event(self) -> LateEvent:
        with self.lock:
            event = LateEvent(self, self._current())
            event.stream.asked.append(lambda: setattr(event, "reached", True) is None)
            return event

    def follow(self, event: LateEvent) -> None:
        def wait() -> bool:
            self.until(event)
            return True

        with self.lock:
            self._current().asked.append(wait)

    def take(self, tensors: Iterable[Tensor]) -> None: ...

    share = take

    def stream(self) -> LateStream:
        self._streams.append(LateStream())
        return self._streams[-1]

    def copy(self, pairs: Sequence[tuple[Tensor, Tensor]], stream: LateStream) -> LateEvent:
        asked, before = self.event(), self._current()
        self._here.stream = stream
        try:
            self.follow(asked)
            for source, target in pairs:
                self.ask(lambda source=source, target=target: target.copy_(source))
            return self.event()
        finally:
            self._here.stream = before

    def locked(self, nbytes: int) -> Tensor:
        self.buffers.append(nbytes)
        return torch.randint(256, (nbytes,), dtype=torch.uint8)

    def _current(self) -> Any:
        if not hasattr(self._here, "stream"):
            self._here.stream = self.stream()
        return self._here.stream
