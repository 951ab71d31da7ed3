"""Links as the members of an elastic run have measured them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

MeasuredLinks = Mapping[str, Mapping[str, tuple[float, float]]]
"""Sender → receiver → (latency in seconds, bytes per second)."""
Matrix = NDArray[np.float64]


class LinkTable:
    """The `links` among `peers` as matrices, so that many groups of them can be priced quickly."""

    def __init__(self, links: MeasuredLinks, peers: Sequence[str]) -> None:
        self._index = {peer: k for k, peer in enumerate(peers)}
        pairs = [[(0.0, np.inf) if one == other else links[one][other] for other in peers] for one in peers]
        table = np.array(pairs, dtype=np.float64)
        self._latency_s = table[:, :, 0]
        self._byte_s = 1 / table[:, :, 1]

    def longest_latency_s(self, peers: Sequence[str]) -> float:
        return float(self._cut(self._latency_s, peers, peers).max(initial=0.0))

    def byte_s(self, senders: Sequence[str], receivers: Sequence[str]) -> Matrix:
        """The seconds per byte, with a row for each sender; 0 from a peer to itself."""
        return self._cut(self._byte_s, senders, receivers)

    def all_to_all_byte_s(self, senders: Sequence[str], receivers: Sequence[str]) -> float:
        """Seconds in which each sender sends one byte to each receiver."""
        return self.transfer_s(senders, receivers, 1.0) if senders and receivers else 0.0

    def transfer_s(self, senders: Sequence[str], receivers: Sequence[str], nbytes: Matrix | float) -> float:
        """Seconds in which the sender of each row sends these `nbytes` to the receiver of each column."""
        return busiest_s(self.byte_s(senders, receivers) * nbytes)

    def _cut(self, matrix: Matrix, rows: Sequence[str], columns: Sequence[str]) -> Matrix:
        index = self._index
        return matrix.take([index[peer] for peer in rows], 0).take([index[peer] for peer in columns], 1)


def busiest_s(seconds: Matrix) -> float:
    """The time for transfers that take these `seconds` by themselves, from the peer of a row to that of a column.

    A peer's uplink and downlink are shared by all its transfers, as they are behind a home router.
    """
    return float(max(seconds.sum(0).max(), seconds.sum(1).max()))
