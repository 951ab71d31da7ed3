"""Bounds what each member adds to a round of streamed deltas by what the others add.

This is for broken hardware and wrong settings. A determined attacker can stay within the bounds.

A message's *size* is the root mean square of its signs' magnitudes. One that is r times its bound is multiplied by
1 / r²: a slight excess costs little, and a gross one nearly vanishes. Nothing is scaled up. The sender subtracts what
it has sent as usual, so the rest is dropped instead of being sent again.

Sizes are computed on the host, from the bytes of the messages and in a fixed order. All receivers therefore get the
same bits, and none waits for its device.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from shoal.core.world import Peer
from shoal.errors import BadMessage
from shoal.mixing._guard import EXPLODED, Guard

MULTIPLE = 3.0
"""A message may be this many times as large as those of the others."""
TOLERATED = 4
"""One in this many members may be faulty without raising the bounds, and one always may."""
PATIENCE = 4
FEWEST_ROUNDS = 16
"""A fault persists after `PATIENCE` periods, but at least these rounds. Work that was held up is sent in less."""
FORGIVEN = 0.5
"""The rounds beyond the bound that one round within it makes up for."""
SUSPECT_SHARE = 0.75
"""By the time that one member finds a fault persistent, the others have counted at least this share of its rounds."""

Sizes = NDArray[np.float64]


class Bounds:
    """One member's bounds and verdicts in one membership epoch. Call `contributions` and `updates` in a computation.

    Both return a factor for each message. It is 0.0 for one that must be skipped, since its values are not finite.

    Args:
        guard: names gross faults. If it is off, nothing is bounded.
        period: the rounds in which every parameter is sent once.
    """

    def __init__(self, guard: Guard, period: int) -> None:
        self._guard = guard
        self._patience = max(FEWEST_ROUNDS, PATIENCE * period)
        self.seniority: Sequence[Peer] = ()
        """The members, the longest-serving first. Of only two messages, the senior's is trusted. All members must have
        the same list."""
        self.is_judge = False
        """Whether this member has seen contributions, and not only their owners' updates."""
        self._usual_update = 0.0
        self._excesses: dict[tuple[Peer, str], float] = {}
        """Member and kind of message → its rounds beyond the bound, less those that are `FORGIVEN`."""

    @property
    def suspects(self) -> tuple[Peer, ...]:
        """The members whose faults persist, or nearly do."""
        return self._beyond(SUSPECT_SHARE * self._patience)

    @property
    def faulty(self) -> tuple[Peer, ...]:
        """The members whose faults persist."""
        return self._beyond(self._patience)

    def contributions(
        self, t: int, magnitudes: Mapping[Peer, Tensor], samples: Mapping[Peer, int]
    ) -> tuple[dict[Peer, float], float]:
        """The factors of the senders' deltas for the same elements, and their usual size.

        A delta of fewer samples has more noise, which SGD follows further; Adam follows the signal in a delta of more
        samples further. Both are allowed for. So are elements that few samples touch, such as rows of an embedding: a
        delta may always be as large as the last updates.

        Args:
            magnitudes: on the host.

        Raises:
            BadMessage: a delta is not finite, and the guard is off.
        """
        self.is_judge = True
        sizes = self._finite_sizes(t, "delta", magnitudes)
        values = np.array([*sizes.values()])
        counts = np.array([samples[peer] for peer in sizes], dtype=np.float64)
        roots = np.sqrt(counts[None, :] / counts[:, None])
        expected = self._of_others([*sizes], values * np.maximum(roots, 1 / np.sqrt(roots)))
        expected = np.maximum(expected, self._usual_update / MULTIPLE)
        return dict.fromkeys(magnitudes, 0.0) | self._factors(t, "delta", sizes, expected), _median(values)

    def updates(self, t: int, magnitudes: Mapping[Peer, Tensor], usual: Mapping[Peer, float]) -> dict[Peer, float]:
        """The factors of the owners' updates.

        Some parameters move much further than others. An update is therefore within its bound if its size is like the
        others', or if its ratio to the deltas of its chunk is.

        Args:
            magnitudes: on the host.
            usual: what `contributions` has returned to each owner.

        Raises:
            BadMessage: an update is not finite, and the guard is off.
        """
        sizes = self._finite_sizes(t, "update", magnitudes)
        values = np.array([*sizes.values()])
        deltas = np.array([usual[peer] if 0 < usual[peer] < math.inf else 0.0 for peer in sizes])
        gains = np.divide(values, deltas, out=np.zeros_like(values), where=deltas > 0)
        expected = self._of_others([*sizes], np.maximum(values, deltas[:, None] * gains))
        self._usual_update = _median(values) if len(sizes) > 2 else 0.0
        return dict.fromkeys(magnitudes, 0.0) | self._factors(t, "update", sizes, expected)

    def _finite_sizes(self, t: int, kind: str, magnitudes: Mapping[Peer, Tensor]) -> dict[Peer, float]:
        """Those of the usable messages that have any elements, in the order of peers."""
        sizes: dict[Peer, float] = {}
        for peer in sorted(magnitudes):
            if not magnitudes[peer].numel():
                continue
            size = size_of(magnitudes[peer])
            if math.isfinite(size):
                sizes[peer] = size
            elif self._guard.on:
                self._guard.refuse(peer, t, "not finite")
                self._count(peer, kind, is_excessive=True)
            else:
                raise BadMessage(peer, t, "deltas: not finite")
        return sizes

    def _of_others(self, peers: Sequence[Peer], comparable: Sizes) -> Sizes:
        """The size that is expected of each of `peers`; infinite if there is nothing to compare it with.

        Args:
            comparable: at [i, j], the size that the message of member j suggests for that of member i.
        """
        count = len(peers)
        if count < 2 or not self._guard.on:
            return np.full(count, math.inf)
        of_others = comparable[~np.eye(count, dtype=np.bool_)].reshape(count, count - 1)
        expected = np.sort(of_others, axis=1)[:, -max(1, count // TOLERATED)]
        if count == 2:
            senior = next((peer for peer in self.seniority if peer in peers), peers[0])
            expected[peers.index(senior)] = math.inf
        return expected

    def _factors(self, t: int, kind: str, sizes: Mapping[Peer, float], expected: Sizes) -> dict[Peer, float]:
        factors: dict[Peer, float] = {}
        for (peer, size), usual in zip(sizes.items(), expected.tolist(), strict=True):
            ratio = size / usual if usual else 0.0  # the others have not moved yet
            excess = max(1.0, ratio / MULTIPLE)
            factors[peer] = 1 / (excess * excess)
            self._count(peer, kind, is_excessive=excess > 1)
            if ratio > EXPLODED:
                self._guard.refuse(peer, t, f"its {kind} is {ratio:,.0f} times as large as the others'")
        return factors

    def _count(self, peer: Peer, kind: str, *, is_excessive: bool) -> None:
        rounds = self._excesses.get((peer, kind), 0.0) + (1.0 if is_excessive else -FORGIVEN)
        self._excesses[peer, kind] = max(0.0, rounds)

    def _beyond(self, rounds: float) -> tuple[Peer, ...]:
        excesses = self._excesses.copy()  # a computation may be counting in another thread
        return tuple(sorted({peer for (peer, _), count in excesses.items() if count >= rounds}))


def size_of(magnitudes: Tensor) -> float:
    """Their root mean square; NaN if one is negative. A cumulative sum has the same order on every processor."""
    values = magnitudes.numpy().astype(np.float64).ravel()
    with np.errstate(over="ignore", invalid="ignore"):
        return math.sqrt(np.cumsum(values * values)[-1] / len(values)) if values.min() >= 0 else math.nan


def _median(sizes: Sizes) -> float:
    return float(np.sort(sizes)[(len(sizes) - 1) // 2]) if len(sizes) else 0.0
