"""The rate of a download, and the time that it still needs."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

from shoal.utils.text import size, stopwatch

WINDOW_S = 10.0
"""The rate is the mean over about this time."""
SAMPLE_S = 0.5
STALLED_S = 15.0
"""After so long without progress, a download is shown as stalled."""
MOST_BYTES = 10**15


@dataclass(frozen=True, slots=True)
class DownloadStatus:
    """`done` of `total` bytes have arrived. `bytes_per_s` is 0 until it is known.

    `idle_s` have passed since the last of them. It is not sent to other members.
    """

    done: int
    total: int
    bytes_per_s: int = 0
    idle_s: float = 0.0

    @property
    def left_s(self) -> float | None:
        return (self.total - self.done) / self.bytes_per_s if self.bytes_per_s else None

    @property
    def amount(self) -> str:
        return f"{size(self.done)} of {size(self.total)}"

    def __str__(self) -> str:
        if self.idle_s >= STALLED_S:
            return f"{self.amount}, stalled for {stopwatch(self.idle_s)}; still trying"
        if not self.left_s:
            return self.amount
        return f"{self.amount}, {size(self.bytes_per_s)}/s, {stopwatch(self.left_s)} left"

    def encode(self) -> list[int]:
        return [self.done, self.total, self.bytes_per_s]

    @classmethod
    def decode(cls, raw: object) -> DownloadStatus | None:
        """The inverse of `encode`; None for anything else, which a peer may have sent."""
        match raw:
            case [int(done), int(total), int(rate)] if 0 <= done <= total < MOST_BYTES and 0 <= rate < MOST_BYTES:
                return cls(done, total, rate)
            case _:
                return None


class RateMeter:
    """Follows one download after another."""

    def __init__(self) -> None:
        self._total = -1
        self._done = 0
        self._advanced_at = 0.0
        self._samples = deque[tuple[float, int]]()

    def update(self, done: int, total: int, now: float) -> DownloadStatus:
        samples = self._samples
        if total != self._total or done < samples[-1][1]:
            self._total = total
            samples.clear()
        if not samples or done != self._done or done == total:
            self._done = done
            self._advanced_at = now
        if not samples or now >= samples[-1][0] + SAMPLE_S:
            samples.append((now, done))
        while len(samples) > 1 and now - samples[1][0] >= WINDOW_S:
            samples.popleft()
        began, done_before = samples[0]
        rate = (done - done_before) / (now - began) if len(samples) > 1 else 0.0
        return DownloadStatus(done, total, round(rate), now - self._advanced_at)
