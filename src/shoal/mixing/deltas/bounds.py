"""Bounds what each member adds to a round of streamed deltas by what most members add.

Any minority may be faulty. This is for broken hardware and wrong settings: an attacker can stay within the bounds.

A message's *size* is the root mean square of its signs' magnitudes. A delta that is r times its bound is multiplied by
1 / r²: a slight excess costs little, and a gross one nearly vanishes. Its sender subtracts all of it as usual, so the
rest is dropped instead of piling up. An update beyond its bound is skipped, since no mean would dilute it. The members
then keep their deltas for that chunk, and send them again.

Sizes are computed on the host, from the bytes of the messages and in a fixed order. All receivers therefore get the
same bits, and none waits for its device.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from statistics import median_low

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from shoal.core.world import Peer
from shoal.errors import BadMessage
from shoal.mixing._guard import EXPLODED, Guard
from shoal.mixing.deltas.group_rule import LONGEST_MEMORY
from shoal.mixing.deltas.suspicion import Suspicion

MULTIPLE = 3.0
"""A message may be this many times as large as those of the others."""


class Bounds:
    """One member's bounds in one membership epoch. Call `contributions` and `updates` in a computation.

    Both return a factor for each message. It is 0.0 for one that must be skipped, whose values may not be finite.

    Args:
        guard: names gross faults. If it is off, nothing is bounded.
        period: the rounds in which every parameter is sent once.
    """

    def __init__(self, guard: Guard, period: int) -> None:
        self._guard = guard
        self._decay = 1 - 1 / (LONGEST_MEMORY * period)
        self.suspicion = Suspicion(period)
        self.seniority: Sequence[Peer] = ()
        """The members, the longest-serving first. Of only two messages, the senior's is trusted. All members must have
        the same list."""
        self.is_judge = False
        """Whether this member has seen contributions, and not only their owners' updates."""
        self._latest: dict[Peer, tuple[float, float]] = {}
        """Owner → the size of its latest update, and the usual size of the deltas in it."""
        self._usual_delta = 0.0
        self._largest_delta = 0.0
        """The largest usual size of any chunk's deltas. It decays as slowly as momentum can."""

    def contributions(
        self, t: int, magnitudes: Mapping[Peer, Tensor], samples: Mapping[Peer, int], *, is_sparse: bool = False
    ) -> tuple[dict[Peer, float], float]:
        """The factors of the senders' deltas for the same elements, and their usual size: the mean once bounded.

        A delta of fewer samples has more noise, which SGD follows further; Adam follows the signal in a delta of more
        samples further. Both are allowed for. So are elements that few samples touch, such as rows of an embedding: a
        delta may always be as large as is usual in the other chunks.

        Args:
            magnitudes: on the host.
            is_sparse: they include an embedding or a head beside Muon. Their rows move several times as far as other
                parameters, even if only one member has seen their tokens.

        Raises:
            BadMessage: a delta is not finite, and the guard is off.
        """
        self.is_judge = True
        sizes = self._finite_sizes(t, "delta", magnitudes)
        counts = np.array([samples[peer] for peer in sizes], dtype=np.float64)
        roots = np.sqrt(counts[None, :] / counts[:, None])
        expected = self._of_others([*sizes], np.array([*sizes.values()]) * np.maximum(roots, 1 / np.sqrt(roots)))
        least = self._usual_delta * (MULTIPLE if is_sparse else 1 / MULTIPLE)
        factors = {
            peer: self._factor(t, peer, "delta", size, max(least, expected[peer])) for peer, size in sizes.items()
        }
        usual = math.fsum(samples[peer] * factors[peer] * size for peer, size in sizes.items())
        return dict.fromkeys(magnitudes, 0.0) | factors, usual / max(1, sum(samples.values()))

    def updates(self, t: int, magnitudes: Mapping[Peer, Tensor], usual: Mapping[Peer, float]) -> dict[Peer, float]:
        """The factors of the owners' updates. All members must call this for the same rounds, in their order.

        Each is compared with the latest update of every other owner. Some parameters move much further than others, so
        it is within its bound if its size is like theirs, or if its ratio to the deltas of its chunk is. Most
        owners may be faulty although most members are sound, so it is also compared with the most that momentum can
        make of the deltas.

        Args:
            magnitudes: on the host.
            usual: what `contributions` has returned to each owner.

        Raises:
            BadMessage: an update is not finite, and the guard is off.
        """
        sizes = self._finite_sizes(t, "update", magnitudes)
        self._latest |= {owner: (size, usual[owner]) for owner, size in sizes.items()}
        values, deltas = np.array([*self._latest.values()]).reshape(-1, 2).T
        gains = np.divide(values, deltas, out=np.zeros_like(values), where=deltas > 0)
        expected = self._of_others([*self._latest], np.maximum(values, deltas[:, None] * gains))
        if len(self._latest) > 2:
            self._usual_delta = median_low(deltas.tolist())
        self._largest_delta = max([self._decay * self._largest_delta, *(usual[owner] for owner in sizes)])
        most = LONGEST_MEMORY * self._largest_delta
        expected = {owner: min(expected[owner] or most, most) for owner in sizes}  # the others' chunks may not move
        sound = [owner for owner, size in sizes.items() if self._factor(t, owner, "update", size, expected[owner]) == 1]
        return {owner: float(owner in sound) for owner in magnitudes}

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
                self.suspicion.count(t, peer, kind, is_excessive=True)
            else:
                raise BadMessage(peer, t, "deltas: not finite")
        return sizes

    def _of_others(self, peers: Sequence[Peer], comparable: NDArray[np.float64]) -> dict[Peer, float]:
        """The size that is expected of each of `peers`; infinite if there is nothing to compare it with.

        It is the largest that the rest of a faulty minority cannot have raised.

        Args:
            comparable: at [i, j], the size that the message of member j suggests for that of member i.
        """
        count = len(peers)
        if count < 2:
            return dict.fromkeys(peers, math.inf)
        of_others = comparable[~np.eye(count, dtype=np.bool_)].reshape(count, count - 1)
        minority = max(1, (count - 1) // 2)
        expected = dict(zip(peers, np.sort(of_others)[:, -minority].tolist(), strict=True))
        if count == 2:
            expected[next((peer for peer in self.seniority if peer in peers), peers[0])] = math.inf
        return expected

    def _factor(self, t: int, peer: Peer, kind: str, size: float, expected: float) -> float:
        """Nothing is `expected` where the others have not moved yet."""
        ratio = size / expected if expected and self._guard.on else 0.0
        excess = max(1.0, ratio / MULTIPLE)
        self.suspicion.count(t, peer, kind, is_excessive=excess > 1)
        if ratio > EXPLODED:
            self._guard.refuse(peer, t, f"its {kind} is {ratio:,.0f} times as large as expected")
        return 1 / (excess * excess)


def size_of(magnitudes: Tensor) -> float:
    """Their root mean square; NaN if one is negative. A cumulative sum has the same order on every processor."""
    values = magnitudes.numpy().astype(np.float64).ravel()
    with np.errstate(over="ignore", invalid="ignore"):
        return math.sqrt(np.cumsum(values * values)[-1] / len(values)) if values.min() >= 0 else math.nan
