"""The TCP congestion window: CUBIC with HyStart, as in Linux.

Sources: Ha, Rhee and Xu, "CUBIC: a new TCP-friendly high-speed TCP variant" (2008), and RFC 9438; Ha and Rhee, "Taming
the elephants: new TCP slow start" (2011), and RFC 9406.
"""

from __future__ import annotations

import math

FIRST = 10.0
"""The initial window, in packets (RFC 6928)."""

_SURE = 16.0  # packets below which HyStart never ends slow start
_TRAIN = 0.5  # round trips: a train of acknowledgements this long means that the path is full
_GAP = 0.25  # round trips between two acknowledgements that break the train
_LEFT = 0.7  # fraction of the window left after a loss (CUBIC's β)
_STEEP = 0.4  # packets/s³ (CUBIC's C)
_FRIENDLY = 3.0 * (1.0 - _LEFT) / (1.0 + _LEFT)  # growth in packets per round trip that matches Reno's mean window
_PATIENCE = 0.2  # seconds beyond a round trip after which an idle connection shrinks its window


class Window:
    """Slow start until the path is full or a packet is lost; then a cubic that is flat at the window of the last loss,
    and never slower than Reno. Several losses within one window count as one.

    Args:
        round_trip: seconds, without queues.
    """

    __slots__ = (
        "_answers",
        "_began",
        "_epoch",
        "_flat",
        "_last",
        "_peak",
        "_round",
        "_start",
        "_threshold",
        "_trip",
        "_used",
        "size",
    )

    def __init__(self, round_trip: float) -> None:
        self.size = FIRST
        self._threshold = math.inf  # slow start below it
        self._trip = max(round_trip, 1e-4)
        self._epoch = math.inf  # when growth along the cubic began
        self._start = self._peak = self._flat = 0.0  # the window then; the window to regain; the seconds to regain it
        self._answers = 0  # acknowledgements outstanding from before the last loss
        self._used = 0.0  # the most packets in flight since the last idle period or loss
        self._round = 0  # acknowledgements outstanding from before this round of slow start
        self._began = self._last = 0.0  # times of the first and the last acknowledgement of the round's train

    def acknowledged(self, now: float, flying: int) -> None:
        """Handle an acknowledgement; `flying` counts the packets in flight, including this one."""
        self._used = max(self._used, flying)
        if self._answers:
            self._answers -= 1
        elif self.size < self._threshold:
            if self.size < 2.0 * self._used:
                self.size += 1.0
            if not self._round:
                self._round, self._began, self._last = flying, now, now
            self._round -= 1
            if now - self._last <= _GAP * self._trip:
                self._last = now
                if now - self._began > _TRAIN * self._trip and self.size >= _SURE:
                    self._threshold = self.size
        elif flying + 1 > self.size:  # otherwise the window is not the bottleneck
            aim = self._aim(now)
            if aim > self.size:
                self.size += min(aim / self.size - 1.0, 0.5)

    def answered(self, now: float, packets: float, flying: float, rate: float, most: float) -> None:
        """As `acknowledged`, for `packets` that arrive one after another.

        Args:
            rate: packets/s.
            most: packets that fit into the path and its queues.
        """
        self._used = max(self._used, flying)
        if self.size < self._threshold:
            train = _TRAIN * self._trip * rate
            self.size = max(self.size, min(self.size + min(packets, train), 2.0 * self._used))
            if packets > train and self.size >= _SURE:
                self._threshold = self.size
        elif flying + 1.0 > self.size:
            self.size = max(self.size, self._aim(now))
            if self.size > most:
                self.size = most
                self.lost(now, 1)

    def lost(self, now: float, flying: int) -> None:
        """Handle a loss; `flying` counts the packets in flight, including this one."""
        if self._answers:
            self._answers -= 1
            return
        self._peak, self._epoch, self._answers, self._used = self.size, now, flying - 1, 0.0
        self.size = self._start = self._threshold = max(2.0, _LEFT * self.size)
        self._flat = ((self._peak - self.size) / _STEEP) ** (1.0 / 3.0)

    def rested(self, seconds: float) -> None:
        """Handle an idle period. The cubic pauses; a long period halves the window repeatedly, until slow start
        restores it."""
        self._used, self._round = 0.0, 0
        times = int(seconds / (self._trip + _PATIENCE))
        if times and self.size > FIRST:
            self._threshold = max(self._threshold, 0.75 * self.size)
            self.size = max(FIRST, self.size * 0.5 ** min(times, 60))
        self._epoch += seconds

    def _aim(self, now: float) -> float:
        """The target window one round trip from now."""
        if self._epoch == math.inf:
            self._epoch, self._start, self._peak, self._flat = now, self.size, self.size, 0.0
        passed = now - self._epoch
        cubic = self._peak + _STEEP * (passed + self._trip - self._flat) ** 3
        return max(cubic, self._start + _FRIENDLY * passed / self._trip)
