"""One partner per step, at distance 1, 2, 4, …: the exact average after log2(n) steps if n is a power of two.

At step t a worker averages, with weight 1/2, with the worker at distance 2^k, k = t mod ceil(log2 n). If n is a power
of two, i pairs with i XOR 2^k and W(t) is symmetric. Otherwise i receives from (i - 2^k) mod n and sends to (i + 2^k)
mod n: W(t) is directed, and consensus is reached only in the limit.

Sources: Assran et al., Stochastic Gradient Push (ICML 2019); Ying et al., Exponential Graph is Provably Efficient for
Decentralized Deep Training (NeurIPS 2021).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from shoal.topology._partition import place
from shoal.topology._protocol import Peer


class OnePeerExponential:
    fixed = False
    directed = True  # whenever n is not a power of two

    def period(self, peers: Sequence[Peer], island: Mapping[Peer, int]) -> int:
        return max(1, (len(peers) - 1).bit_length())

    def takes(self, peers: Sequence[Peer], island: Mapping[Peer, int], t: int, me: Peer) -> Mapping[Peer, float]:
        n, i = len(peers), place(peers, me)
        if n == 1:
            return {me: 1.0}
        source = peers[_partner(n, i, t, -1)]
        return {me: 0.5, source: 0.5} if me < source else {source: 0.5, me: 0.5}

    def gives(self, peers: Sequence[Peer], island: Mapping[Peer, int], t: int, me: Peer) -> Sequence[Peer]:
        n, i = len(peers), place(peers, me)
        if n == 1:
            return ()
        return (peers[_partner(n, i, t, 1)],)

    def group(self, peers: Sequence[Peer], island: Mapping[Peer, int], t: int, me: Peer) -> Sequence[Peer] | None:
        if not _is_power_of_two(len(peers)):
            return None
        return tuple(self.takes(peers, island, t, me))


def _partner(n: int, i: int, t: int, direction: int) -> int:
    """Peer i's partner at step t. Unless n is a power of two, `direction` selects the receiver (1) or sender (-1)."""
    distance = 1 << t % (n - 1).bit_length()
    return i ^ distance if _is_power_of_two(n) else (i + direction * distance) % n


def _is_power_of_two(n: int) -> bool:
    return n & (n - 1) == 0


strategy = OnePeerExponential
