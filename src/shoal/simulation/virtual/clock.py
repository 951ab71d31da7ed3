"""An asyncio event loop on a virtual clock.

Nothing waits: when no callback is ready, the clock jumps to the next event. All timers are in one agenda here and
asyncio's own timer queue stays empty, so its clock resolution (which drops or spins on timers closer than it) never
matters, however large the clock. Simultaneous events run in the order in which they were scheduled or, given a seed, in
a reproducible random order: a protocol must not depend on it.

`VirtualLoop.at` schedules a world's own events cheaply: no handle, no context and no cancellation. *Idle* events
(deadlines) do not keep the loop running: if only they remain, the workers are deadlocked.
"""

from __future__ import annotations

import asyncio
import heapq
import math
from collections import deque
from collections.abc import Callable
from random import Random
from typing import Any, Protocol

from shoal.errors import Deadlock

_PURGE_ABOVE = 256  # cancelled timers in the agenda, if they are also most of it


def tell(future: asyncio.Future[Any], result: object = None, error: Exception | None = None) -> None:
    """Resolve `future` with `result` or `error`, unless it is done."""
    if not future.done():
        if error is None:
            future.set_result(result)
        else:
            future.set_exception(error)


class Source(Protocol):
    """An external source of events, such as a network."""

    def next_time(self) -> float:
        """The time of the next event, or infinity. Called whenever the clock is about to move."""
        ...

    def happen(self, now: float) -> None:
        """Process the events that are due at `now`."""
        ...


class _IdleHandle(asyncio.TimerHandle):
    """A timer that does not keep the loop running."""

    __slots__ = ()


class VirtualLoop(asyncio.BaseEventLoop):
    """An event loop whose clock jumps to the next event.

    Args:
        tie_seed: shuffles simultaneous events; None keeps the order of scheduling.
    """

    _ready: deque[asyncio.Handle]  # asyncio's own

    def __init__(self, *, tie_seed: int | None = None) -> None:
        super().__init__()
        self._selector = self
        self.source: Source | None = None
        """At equal times, its events come before the agenda's."""
        self._tie: Callable[[], float] = float if tie_seed is None else Random(tie_seed).random
        self._virtual_now = 0.0
        self._count = 0
        self._idle = 0
        self._cancelled = 0
        self._agenda: list[tuple[float, float, int, Callable[..., Any] | None, Any]] = []
        self.events = 0
        """Events handled so far, from the agenda and the source."""
        self.on_stuck: Callable[[], None] | None = None
        """Called when no event is pending; must make a callback ready, or `Deadlock` ends the loop."""

    def time(self) -> float:
        return self._virtual_now

    @property
    def due(self) -> float:
        """When the next entry of the agenda is due, or infinity. Until then nothing but the source changes anything."""
        return self._agenda[0][0] if self._agenda else math.inf

    def at(self, when: float, callback: Callable[[Any], Any], argument: Any) -> None:
        """Call ``callback(argument)`` at time `when` (now, if that has passed) from outside any task."""
        self._count += 1
        heapq.heappush(self._agenda, (max(when, self._virtual_now), self._tie(), self._count, callback, argument))

    def call_soon(self, callback: Callable[..., object], *args: Any, context: Any = None) -> asyncio.Handle:
        """Skips asyncio's own checks, which take longer than the rest of the call."""
        handle = asyncio.Handle(callback, args, self, context)
        self._ready.append(handle)
        return handle

    def call_at(
        self, when: float, callback: Callable[..., object], *args: Any, context: Any = None
    ) -> asyncio.TimerHandle:
        return self._add(asyncio.TimerHandle(when, callback, args, self, context))

    def call_idle(self, delay: float, callback: Callable[..., object], *args: Any) -> asyncio.TimerHandle:
        """Like `call_later`, for deadlines: the timer does not count as a pending event."""
        self._idle += 1
        return self._add(_IdleHandle(self._virtual_now + delay, callback, args, self))

    def _add(self, timer: asyncio.TimerHandle) -> asyncio.TimerHandle:
        timer._scheduled = True  # so that its cancellation is reported to `_timer_handle_cancelled`
        self._count += 1
        heapq.heappush(self._agenda, (max(timer.when(), self._virtual_now), self._tie(), self._count, None, timer))
        return timer

    def _advance(self) -> None:
        """Jump to the next event time and process its events."""
        agenda = self._agenda
        when = math.inf if self.source is None else self.source.next_time()
        if when == math.inf and len(agenda) - self._idle - self._cancelled <= 0:
            self._stuck()
            return
        if agenda and agenda[0][0] < when:
            when = self._virtual_now = agenda[0][0]
            while agenda and agenda[0][0] == when:
                _, _, _, callback, argument = heapq.heappop(agenda)
                self.events += 1
                if callback is not None:
                    callback(argument)
                elif argument.cancelled():
                    self._cancelled -= 1
                else:
                    argument._scheduled = False
                    self._idle -= isinstance(argument, _IdleHandle)
                    self._ready.append(argument)
        elif self.source is not None:
            self._virtual_now = when
            self.events += 1
            self.source.happen(when)

    def _stuck(self) -> None:
        if self.on_stuck is not None:
            self.on_stuck()
        if not self._ready:
            raise Deadlock(f"at {self._virtual_now:g} s nothing is ready and no event is pending")

    # The loop and selector methods that asyncio's base class requires.

    def select(self, timeout: float | None) -> list[Any]:
        if timeout != 0:
            self._advance()
        return []

    def _process_events(self, event_list: list[Any]) -> None:
        pass

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """`handle` is about to be marked as cancelled; its entry stays until its time or the next purge."""
        if not handle._scheduled:
            return
        self._cancelled += 1
        self._idle -= isinstance(handle, _IdleHandle)
        if self._cancelled > _PURGE_ABOVE and 2 * self._cancelled > len(self._agenda):
            live = [e for e in self._agenda if e[3] is not None or not (e[4].cancelled() or e[4] is handle)]
            self._agenda[:] = live
            heapq.heapify(self._agenda)
            self._cancelled = 0

    def _write_to_self(self) -> None:
        """Reject `call_soon_threadsafe`: a simulation has no other threads."""
        raise RuntimeError("a virtual world has no threads; run computations with World.run")
