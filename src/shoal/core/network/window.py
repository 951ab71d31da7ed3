"""The TCP congestion window: CUBIC with HyStart, as in Linux.

Sources: Ha, Rhee and Xu, "CUBIC: a new TCP-friendly high-speed TCP variant" (2008), and RFC 9438; Ha and Rhee, "Taming
the elephants: new TCP slow start" (2011), and RFC 9406.
"""

from __future__ import annotations

import math

INITIAL_WINDOW = 10.0
"""The initial window, in packets (RFC 6928)."""

_HYSTART_LOW_WINDOW = 16.0  # packets below which HyStart never ends slow start
_ACK_TRAIN = 0.5  # round trips: a train of acknowledgements this long means that the path is full
_ACK_GAP = 0.25  # round trips between two acknowledgements that break the train
_BETA = 0.7  # fraction of the window left after a loss
_CUBIC_C = 0.4  # packets/s³
_RENO_ALPHA = 3.0 * (1.0 - _BETA) / (1.0 + _BETA)  # growth in packets per round trip that matches Reno's mean window
_IDLE_S = 0.2  # seconds beyond a round trip after which an idle connection shrinks its window


class Window:
    """Slow start until the path is full or a packet is lost; then a cubic that is flat at the window of the last loss,
    and never slower than Reno. Several losses within one window count as one.

    Args:
        round_trip: seconds, without queues.
    """

    __slots__ = (
        "_began",
        "_epoch",
        "_k_s",
        "_last",
        "_peak",
        "_round",
        "_round_trip",
        "_stale_acks",
        "_start",
        "_threshold",
        "_used",
        "size",
    )

    def __init__(self, round_trip: float) -> None:
        self.size = INITIAL_WINDOW
        self._threshold = math.inf  # slow start below it
        self._round_trip = max(round_trip, 1e-4)
        self._epoch = math.inf  # when growth along the cubic began
        self._start = 0.0  # the window at that time
        self._peak = 0.0  # the window to regain (CUBIC's W_max)
        self._k_s = 0.0  # the seconds to regain it (CUBIC's K)
        self._stale_acks = 0  # acknowledgements outstanding from before the last loss
        self._used = 0.0  # the most packets in flight since the last idle period or loss
        self._round = 0  # acknowledgements outstanding from before this round of slow start
        self._began = self._last = 0.0  # times of the first and the last acknowledgement of the round's train

    def acknowledged(self, now: float, in_flight: int) -> None:
        """Handle an acknowledgement; `in_flight` counts the packets in flight, including this one."""
        self._used = max(self._used, in_flight)
        if self._stale_acks:
            self._stale_acks -= 1
        elif self.size < self._threshold:
            if self.size < 2.0 * self._used:
                self.size += 1.0
            if not self._round:
                self._round = in_flight
                self._began = now
                self._last = now
            self._round -= 1
            if now - self._last <= _ACK_GAP * self._round_trip:
                self._last = now
                if now - self._began > _ACK_TRAIN * self._round_trip and self.size >= _HYSTART_LOW_WINDOW:
                    self._threshold = self.size
        elif in_flight + 1 > self.size:  # otherwise the window is not the bottleneck
            target = self._target(now)
            if target > self.size:
                self.size += min(target / self.size - 1.0, 0.5)

    def answered(self, now: float, packets: float, in_flight: float, rate: float, most: float) -> None:
        """As `acknowledged`, for `packets` that arrive one after another.

        Args:
            rate: packets/s.
            most: packets that fit into the path and its queues.
        """
        self._used = max(self._used, in_flight)
        if self.size < self._threshold:
            train = _ACK_TRAIN * self._round_trip * rate
            self.size = max(self.size, min(self.size + min(packets, train), 2.0 * self._used))
            if packets > train and self.size >= _HYSTART_LOW_WINDOW:
                self._threshold = self.size
        elif in_flight + 1.0 > self.size:
            self.size = max(self.size, self._target(now))
            if self.size > most:
                self.size = most
                self.lost(now, 1)

    def lost(self, now: float, in_flight: int) -> None:
        """Handle a loss; `in_flight` counts the packets in flight, including this one."""
        if self._stale_acks:
            self._stale_acks -= 1
            return
        self._peak = self.size
        self._epoch = now
        self._stale_acks = in_flight - 1
        self._used = 0.0
        self.size = self._start = self._threshold = max(2.0, _BETA * self.size)
        self._k_s = ((self._peak - self.size) / _CUBIC_C) ** (1.0 / 3.0)

    def rested(self, seconds: float) -> None:
        """Handle an idle period. The cubic pauses; a long period halves the window repeatedly, until slow start
        restores it."""
        self._used = 0.0
        self._round = 0
        times = int(seconds / (self._round_trip + _IDLE_S))
        if times and self.size > INITIAL_WINDOW:
            self._threshold = max(self._threshold, 0.75 * self.size)
            self.size = max(INITIAL_WINDOW, self.size * 0.5 ** min(times, 60))
        self._epoch += seconds

    def _target(self, now: float) -> float:
        """The target window one round trip from now."""
        if self._epoch == math.inf:
            self._epoch = now
            self._start = self.size
            self._peak = self.size
            self._k_s = 0.0
        passed = now - self._epoch
        cubic = self._peak + _CUBIC_C * (passed + self._round_trip - self._k_s) ** 3
        return max(cubic, self._start + _RENO_ALPHA * passed / self._round_trip)
