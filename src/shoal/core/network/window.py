"""How many packets a connection may have on their way: CUBIC with HyStart, as Linux's TCP does it.

Sources: Ha, Rhee and Xu, "CUBIC: a new TCP-friendly high-speed TCP variant" (2008), and RFC 9438; Ha and Rhee, "Taming
the elephants: new TCP slow start" (2011), and RFC 9406.
"""

from __future__ import annotations

import math

FIRST = 10.0
"""Packets that a new connection sends before it has heard anything (RFC 6928)."""

_SURE = 16.0  # packets below which slow start goes on in any case
_TRAIN = 0.5  # of a round trip: answers that come one after another for so long fill the way
_GAP = 0.25  # of a round trip between two answers, after which they do not
_LEFT = 0.7  # of the window after a loss
_STEEP = 0.4  # packets/s³
_FRIENDLY = 3.0 * (1.0 - _LEFT) / (1.0 + _LEFT)  # packets a round trip, with which Reno would have the same mean
_PATIENCE = 0.2  # seconds beyond a round trip after which an idle connection trusts its window less


class Window:
    """Slow start until packets fill the way, or until a loss; then a cubic that is flat where the last loss was, and
    never slower than Reno. Several losses within one window are one.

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
        self._start = self._peak = self._flat = 0.0  # the window then; the one to come back to, and seconds until then
        self._answers = 0  # awaited for what was on its way at the last loss
        self._used = 0.0  # the most that was on its way since the last rest or loss
        self._round = 0  # answers awaited for what was on its way when this round of slow start began
        self._began = self._last = 0.0  # when its first answer came, and the last one without a gap

    def acknowledged(self, now: float, flying: int) -> None:
        """A packet has arrived; `flying` were on their way, this one among them."""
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
        elif flying + 1 > self.size:  # else something else than the window holds the connection up
            aim = self._aim(now)
            if aim > self.size:
                self.size += min(aim / self.size - 1.0, 0.5)

    def answered(self, now: float, packets: float, flying: float, rate: float, most: float) -> None:
        """As `acknowledged`, for `packets` that arrive one after another.

        Args:
            rate: packets/s.
            most: packets that fit into the way and its queues.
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
        """A packet has not arrived; `flying` were on their way, this one among them."""
        if self._answers:
            self._answers -= 1
            return
        self._peak, self._epoch, self._answers, self._used = self.size, now, flying - 1, 0.0
        self.size = self._start = self._threshold = max(2.0, _LEFT * self.size)
        self._flat = ((self._peak - self.size) / _STEEP) ** (1.0 / 3.0)

    def rested(self, seconds: float) -> None:
        """Nothing was on its way for this long: the curve stands still.

        After a long rest that is half, and half again, and slow start brings it back.
        """
        self._used, self._round = 0.0, 0
        times = int(seconds / (self._trip + _PATIENCE))
        if times and self.size > FIRST:
            self._threshold = max(self._threshold, 0.75 * self.size)
            self.size = max(FIRST, self.size * 0.5 ** min(times, 60))
        self._epoch += seconds

    def _aim(self, now: float) -> float:
        """Where the curve is, a round trip from now."""
        if self._epoch == math.inf:
            self._epoch, self._start, self._peak, self._flat = now, self.size, self.size, 0.0
        passed = now - self._epoch
        cubic = self._peak + _STEEP * (passed + self._trip - self._flat) ** 3
        return max(cubic, self._start + _FRIENDLY * passed / self._trip)
