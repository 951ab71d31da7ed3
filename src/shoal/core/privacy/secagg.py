"""SecAgg+: a server learns the sum of its clients' integer vectors modulo 2³², and nothing else about any of them.

The two roles as state machines, without any transport. A round has four exchanges:

1. Each client publishes two fresh public keys. The server places the clients on a random Harary graph.
2. Each client splits two secrets among its neighbours and itself, encrypted for each: the seed of its own mask, and the
   key from which it derives one mask per neighbour.
3. Each client sends its vector plus its own mask, plus or minus each pairwise mask. Pairwise masks cancel in the sum.
4. The server names who has sent. For those, neighbours reveal their shares of the own mask; for the dropouts, their
   shares of the key. A client never reveals both, so a vector that merely arrives late stays hidden.

This is the protocol for a server that follows it, and that colludes with fewer than `threshold` of a client's
neighbours. A server that invents clients or keys is not detected.

Sources: Bonawitz et al., Practical Secure Aggregation for Privacy-Preserving Machine Learning (CCS 2017); Bell et al.,
Secure Single-Server Aggregation with (Poly)Logarithmic Overhead (CCS 2020).
"""

from __future__ import annotations

import math
import secrets
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from shoal.core.privacy import primitives
from shoal.core.privacy.primitives import SEED_BYTES, KeyPair

Vector = NDArray[np.uint32]
Keys = tuple[bytes, bytes]
"""A client's public keys: for encrypting shares, and for pairwise masks."""

_ENCRYPTING, _MASKING = b"shares", b"pairwise mask"


class TooFewClients(Exception):
    """So many clients have dropped out that the sum cannot be, or must not be, unmasked."""


def degree(clients: int) -> int:
    """The number of neighbours: all others in a small round, and about 4 log₂ n in a large one."""
    return min(clients - 1, 2 * max(8, math.ceil(2 * math.log2(clients))))


def threshold(holders: int) -> int:
    """The shares that reconstruct a secret: a majority, so that no two disjoint groups can recover both secrets."""
    return max(2, holders // 2 + 1)


def harary(clients: Sequence[str]) -> dict[str, list[str]]:
    """Client → itself and its neighbours, sorted: the nearest on a randomly ordered circle."""
    circle, reach = secrets.SystemRandom().sample(clients, len(clients)), -(-degree(len(clients)) // 2)
    return {
        client: sorted({circle[(at + step) % len(circle)] for step in range(-reach, reach + 1)})
        for at, client in enumerate(circle)
    }


class Client:
    """One client in one round. Call its methods once each, in order. They raise `ValueError` on invalid input.

    Args:
        fewest: the client helps to unmask only a sum of at least this many vectors.
    """

    def __init__(self, name: str, *, fewest: int = 2) -> None:
        self._name, self._fewest = name, fewest
        self._encrypting, self._masking = KeyPair(primitives.new_seed()), KeyPair(primitives.new_seed())
        self._own_seed = primitives.new_seed()
        self._neighbours: Mapping[str, Keys] = {}
        self._channels: dict[str, bytes] = {}
        self._held: dict[str, bytes] = {}

    def public_keys(self) -> Keys:
        return self._encrypting.public, self._masking.public

    def share(self, neighbours: Mapping[str, Keys]) -> dict[str, bytes]:
        """The encrypted shares for each other client of `neighbours`, which include this one."""
        if neighbours.get(self._name) != self.public_keys() or len(neighbours) < 2:
            raise ValueError("the neighbours lack this client or any other")
        self._neighbours, holders = neighbours, sorted(neighbours)
        seeds, keys = (
            primitives.share(secret, threshold(len(holders)), len(holders))
            for secret in (self._own_seed, self._masking.seed)
        )
        shares = {holder: seed + key for holder, seed, key in zip(holders, seeds, keys, strict=True)}
        self._held[self._name] = shares.pop(self._name)
        self._channels = {other: self._encrypting.agree(neighbours[other][0], _ENCRYPTING) for other in shares}
        return {
            other: primitives.encrypt(self._channels[other], content, _route(self._name, other))
            for other, content in shares.items()
        }

    def mask(self, vector: Vector, received: Mapping[str, bytes]) -> Vector:
        """`vector` under the masks of this client, and of the neighbours whose shares it has `received`.

        Raises:
            TooFewClients: too few neighbours are left to hide it.
        """
        if not received.keys() <= self._channels.keys():
            raise ValueError("shares from a client that is no neighbour")
        if len(received) + 1 < threshold(len(self._neighbours)):
            raise TooFewClients(f"only {len(received)} of {len(self._channels)} neighbours have sent their shares")
        masked = vector.copy()
        primitives.add_mask(masked, self._own_seed)
        for other, message in received.items():
            self._held[other] = primitives.decrypt(self._channels[other], message, _route(other, self._name))
            pairwise = self._masking.agree(self._neighbours[other][1], _MASKING)
            primitives.add_mask(masked, pairwise, subtract=self._name > other)
        return masked

    def reveal(self, survivors: Collection[str]) -> dict[str, bytes]:
        """For each client whose shares this one holds: that of its own mask if it survives, else that of its key.

        The shares are then forgotten, so a second request reveals nothing.

        Raises:
            TooFewClients: the sum would say too much about this client.
        """
        held, self._held = self._held, {}
        near = sum(client in survivors for client in held)
        if self._name not in survivors or len(set(survivors)) < self._fewest or near < threshold(len(self._neighbours)):
            raise TooFewClients(f"only {len(survivors)} clients have sent their vectors")
        return {
            client: both[:SEED_BYTES] if client in survivors else both[SEED_BYTES:] for client, both in held.items()
        }


def _route(sender: str, receiver: str) -> bytes:
    return repr((sender, receiver)).encode()


@dataclass(frozen=True, slots=True)
class Sum:
    """The sum modulo 2³² of the vectors of `contributors`."""

    vector: Vector
    contributors: tuple[str, ...]


class Server:
    """The server of one round. Call its methods in order, each with the answers that have arrived.

    They raise `TooFewClients` if the round cannot be completed, and `ValueError` on invalid input.
    """

    def __init__(self, numel: int, *, fewest: int = 2) -> None:
        self._total, self._fewest = np.zeros(numel, np.uint32), max(2, fewest)
        self._keys: Mapping[str, Keys] = {}
        self._graph: Mapping[str, Sequence[str]] = {}
        self._sharing, self._survivors = set[str](), set[str]()

    def neighbours(self, keys: Mapping[str, Keys]) -> dict[str, dict[str, Keys]]:
        """The argument of each client's `Client.share`."""
        self._require(keys, "their keys")
        self._keys, self._graph = keys, harary(sorted(keys))
        return {client: {other: keys[other] for other in near} for client, near in self._graph.items()}

    def route(self, shares: Mapping[str, Mapping[str, bytes]]) -> dict[str, dict[str, bytes]]:
        """The shares for each client's `Client.mask`. A client whose own are incomplete has dropped out."""
        self._sharing = {client for client, sent in shares.items() if {client, *sent} == set(self._graph[client])}
        self._require(self._sharing, "their shares")
        return {
            client: {other: shares[other][client] for other in shares[client] if other in self._sharing}
            for client in sorted(self._sharing)
        }

    def add(self, client: str, masked: Vector) -> None:
        """Add one masked vector, so that the server never holds more than one."""
        if client not in self._sharing - self._survivors or masked.shape != self._total.shape:
            raise ValueError(f"a vector of {masked.size} integers is not expected from {client}")
        self._total += masked
        self._survivors.add(client)

    def survivors(self) -> list[str]:
        """The argument of `Client.reveal`."""
        self._require(self._survivors, "their vectors")
        return sorted(self._survivors)

    def unmask(self, revealed: Mapping[str, Mapping[str, bytes]]) -> Sum:
        for client in sorted(self._sharing):
            partners = [other for other in self._graph[client] if other in self._survivors]
            if client in self._survivors:
                primitives.add_mask(self._total, self._secret(client, revealed), subtract=True)
            elif partners:
                pair = KeyPair(self._secret(client, revealed))
                if pair.public != self._keys[client][1]:
                    raise ValueError(f"the shares of {client} do not give its key")
                for other in partners:
                    pairwise = pair.agree(self._keys[other][1], _MASKING)
                    primitives.add_mask(self._total, pairwise, subtract=client > other)
        return Sum(self._total, tuple(sorted(self._survivors)))

    def _secret(self, client: str, revealed: Mapping[str, Mapping[str, bytes]]) -> bytes:
        holders, needed = self._graph[client], threshold(len(self._graph[client]))
        shares = [(n, revealed[each][client]) for n, each in enumerate(holders, 1) if client in revealed.get(each, ())]
        if len(shares) < needed:
            raise TooFewClients(f"{len(shares)} of the {needed} shares that remove the masks of {client} have arrived")
        return primitives.combine(dict(shares[:needed]))

    def _require(self, clients: Collection[str], what: str) -> None:
        if len(clients) < self._fewest:
            raise TooFewClients(f"{len(clients)} of at least {self._fewest} clients have sent {what}")
