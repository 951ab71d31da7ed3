"""A timing model of the transfers between a device and its offload storage."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from heapq import heappop, heappush
from itertools import accumulate, groupby
from typing import Literal, NamedTuple

from shoal.memory._order import Order
from shoal.memory._types import Below, Part

Direction = Literal["to_device", "to_host"]

RECOMPUTE_SHARE = 1 / 3
"""Share of a backward pass with activation checkpointing that is spent on recomputation."""


class Move(NamedTuple):
    """A transfer that overlaps a computation.

    Args:
        start: fraction of the computation after which the transfer may start.
        needed: fraction of the computation at which it must have finished.
    """

    lane: Direction
    nbytes: float
    start: float
    needed: float


class Transfer(NamedTuple):
    """A scheduled `Move`, with `start` and `stop` in seconds."""

    lane: Direction
    start: float
    stop: float


@dataclass(slots=True)
class Bus:
    """The link between a device and its offload storage; each direction carries one transfer at a time, in order."""

    below: Below
    free: dict[Direction, float] = field(default_factory=lambda: {"to_device": 0.0, "to_host": 0.0})

    def carry(self, moves: Iterable[Move], began: float, seconds: float) -> tuple[float, list[Transfer]]:
        """Schedule `moves` around `seconds` of computation starting at `began`; return its end and the transfers.

        With double buffering, compute time c(l) and load time w(l) of layer l: T = w(1) + Σ max(c(l), w(l+1)).

        Args:
            moves: sorted by `start`.
        """
        rates, made = {"to_device": self.below.load, "to_host": self.below.store}, list[Transfer]()
        arriving = list[tuple[float, float]]()  # (share that waits, time of arrival)

        def reach(share: float) -> float:
            """The time at which the computation reaches `share`, including stalls."""
            nonlocal began
            while arriving and arriving[0][0] <= share:
                needed, arrival = heappop(arriving)
                began += max(0.0, arrival - (began + needed * seconds))
            return began + share * seconds

        for move in moves:
            start = max(self.free[move.lane], reach(move.start))
            stop = self.free[move.lane] = start + move.nbytes / rates[move.lane]
            heappush(arriving, (move.needed, stop))
            made.append(Transfer(move.lane, start, stop))
        return reach(1.0), made


class Streams:
    """Generates a device's transfers, pass after pass. A pass covers the parts in `of`, by default all.

    Args:
        room: bytes of parameters on the device, fetched on demand; None if all are resident.
        saved: bytes of the newest activations that stay on the device; None if all stay.
    """

    def __init__(self, parts: Sequence[Part], *, room: float | None = None, saved: float | None = None) -> None:
        self._parts, self._all = parts, range(len(parts))
        sizes = {k: round(part.parameters) for k, part in enumerate(parts)}
        self._order = None if room is None else Order(sizes, room)
        self._saved = saved

    @property
    def most(self) -> int:
        """Peak bytes of fetched parameters on the device."""
        return 0 if self._order is None else self._order.most

    def begin(self) -> None:
        """Start a step. The update has made all parameters on the device stale."""
        if self._order is not None:
            self._order.drop()

    def forward(self, size: float = 1.0, of: range | None = None) -> tuple[Move, ...]:
        """Transfers of the next forward pass. `size` is the micro-batch size relative to that of the parts."""
        of = self._all if of is None else of
        shares = _shares([self._parts[k].forward_s for k in of])
        return _by_start([*self._parameter_loads([*of], shares), *_stores(self._offloaded(size, of), shares)])

    def backward(self, size: float = 1.0, of: range | None = None) -> tuple[Move, ...]:
        """Transfers of the next backward pass."""
        of = self._all if of is None else of
        uses = self._backward_uses(of)
        pieces, shares = [k for k, _ in uses], _shares([seconds for _, seconds in uses])
        saved = dict(zip(of, self._offloaded(size, of), strict=True))
        returning = [saved.pop(k, 0.0) for k in pieces]  # before its first use; gradients leave after the last one
        left = {} if self._order is None else {k: self._parts[k].gradients for k in of}
        gradients = [left.pop(k, 0.0) for k in pieces[::-1]][::-1]
        return _by_start(
            [*self._parameter_loads(pieces, shares), *_activation_loads(returning, shares), *_stores(gradients, shares)]
        )

    def both(self, forward: float, size: float = 1.0) -> tuple[Move, ...]:
        """Transfers of a forward and a backward pass as one computation, the fraction `forward` of it being forward."""
        there = [move._replace(start=move.start * forward, needed=move.needed * forward) for move in self.forward(size)]
        back = 1.0 - forward
        return (
            *there,
            *(
                m._replace(start=forward + m.start * back, needed=forward + m.needed * back)
                for m in self.backward(size)
            ),
        )

    def _backward_uses(self, of: range) -> list[tuple[int, float]]:
        """(part, seconds) for each use of a part in the backward pass, including recomputation."""
        found = list[tuple[int, float]]()
        for unit, some in groupby(of[::-1], key=lambda k: self._parts[k].unit):
            back, again = [(k, self._parts[k].backward_s) for k in some], 0.0 if unit is None else RECOMPUTE_SHARE
            if again:
                found += [(k, again * seconds) for k, seconds in back[:0:-1]]
            (last, seconds), *others = back
            found += [(last, seconds), *((k, (1.0 - again) * seconds) for k, seconds in others)]
        return found

    def _offloaded(self, size: float, of: range) -> Sequence[float]:
        """Activation bytes offloaded per part. The newest stay while they fit, and the last part's always stay,
        because the backward pass starts with them."""
        if self._saved is None:
            return [0.0] * len(of)
        *others, last = (size * self._parts[k].saved for k in of)
        left, found = self._saved - last, [0.0]
        for nbytes in others[::-1]:
            left -= nbytes
            found.append(0.0 if left >= 0.0 else nbytes)
        return found[::-1]

    def _parameter_loads(self, pieces: list[int], starts: Sequence[float]) -> list[Move]:
        """Parameter loads, prefetched where they fit."""
        order, found = self._order, list[Move]()
        if order is None:
            return found
        order.begin(pieces)
        for place, piece in enumerate(pieces):
            at = starts[place]
            found += [Move("to_device", order.sizes[missing], at, at) for missing in order.need((piece,))[1]]
            while (coming := order.ahead()) is not None:
                found.append(Move("to_device", order.sizes[coming[1]], at, starts[pieces.index(coming[1], place)]))
        return found


@dataclass(frozen=True, slots=True, kw_only=True)
class Times:
    """Seconds per micro-batch in each of a device's stages, including stalls.

    Args:
        first_s: extra time for a step's first micro-batch, which finds no parameters on the device.
    """

    forward: tuple[float, ...]
    backward: tuple[float, ...]
    first_s: float = 0.0


def times(streams: Streams, stages: Sequence[Sequence[Part]], below: Below) -> Times:
    """The `Times` of a device that runs `stages` forward and then backward. `streams` covers their parts."""
    bus, now, found, place = Bus(below), 0.0, list[tuple[list[float], list[float]]](), 0
    places = list[range]()
    for parts in stages:
        places.append(range(place, place := place + len(parts)))
    for _ in range(2):
        forward, backward = [0.0] * len(stages), [0.0] * len(stages)
        for at, parts in enumerate(stages):
            end, _ = bus.carry(streams.forward(1.0, places[at]), now, sum(part.forward_s for part in parts))
            forward[at], now = end - now, end
        for at, parts in reversed(list(enumerate(stages))):
            end, _ = bus.carry(streams.backward(1.0, places[at]), now, sum(part.backward_s for part in parts))
            backward[at], now = end - now, end
        found.append((forward, backward))
    first, (forward, backward) = sum(map(sum, found[0])), found[1]
    return Times(forward=tuple(forward), backward=tuple(backward), first_s=first - sum(forward) - sum(backward))


def _shares(seconds: Sequence[float]) -> list[float]:
    """The start of each part as a fraction of the total time, followed by 1."""
    total = sum(seconds)
    return [min(1.0, before / total) if total else 0.0 for before in accumulate(seconds[:-1], initial=0.0)] + [1.0]


def _stores(sizes: Sequence[float], starts: Sequence[float]) -> list[Move]:
    """A part's output is stored during the next part, which waits for it before ending."""
    ends = [*starts[2:], 1.0]
    return [Move("to_host", size, start, end) for size, start, end in zip(sizes, starts[1:], ends, strict=True)]


def _activation_loads(sizes: Sequence[float], starts: Sequence[float]) -> list[Move]:
    """A part's input is loaded during the previous part."""
    before = [0.0, *starts]
    return [Move("to_device", size, at, start) for size, at, start in zip(sizes, before, starts, strict=False)]


def _by_start(moves: Iterable[Move]) -> tuple[Move, ...]:
    return tuple(sorted((move for move in moves if move.nbytes), key=lambda move: move.start))
