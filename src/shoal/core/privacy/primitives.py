"""The cryptography of secure aggregation, at 128 bits of security.

All of it is from ``cryptography``, except for Shamir's secret sharing, which only PyCryptodome has.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping

import numpy as np
from Crypto.Protocol.SecretSharing import Shamir
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from numpy.typing import NDArray

SEED_BYTES = 16
"""The size of every secret: that of one element of the field in which secrets are shared."""
PIECE = 1 << 16
"""The values of a mask that are in memory at a time."""
_NONCE_BYTES = 12


def new_seed() -> bytes:
    return secrets.token_bytes(SEED_BYTES)


class KeyPair:
    """The X25519 key pair that `seed` determines."""

    def __init__(self, seed: bytes) -> None:
        self.seed = seed
        self._private = X25519PrivateKey.from_private_bytes(_derive(seed, b"private key", 32))
        self.public = self._private.public_key().public_bytes_raw()

    def agree(self, public: bytes, purpose: bytes) -> bytes:
        """The secret that this pair shares with the owner of `public`, for one `purpose`.

        Raises:
            ValueError: `public` is not a valid key.
        """
        return _derive(self._private.exchange(X25519PublicKey.from_public_bytes(public)), purpose)


def _derive(secret: bytes, purpose: bytes, size: int = SEED_BYTES) -> bytes:
    return HKDF(SHA256(), size, salt=b"shoal secure aggregation", info=purpose).derive(secret)


def add_mask(vector: NDArray[np.uint32], seed: bytes, *, subtract: bool = False) -> None:
    """Add pseudo-random integers to `vector`, in place and modulo 2³²: the key stream of AES in counter mode."""
    stream = Cipher(algorithms.AES(seed), modes.CTR(bytes(16))).encryptor()
    zeros = bytes(4 * min(PIECE, vector.size))
    operation = np.subtract if subtract else np.add
    for start in range(0, vector.size, PIECE):
        piece = vector[start : start + PIECE]
        operation(piece, np.frombuffer(stream.update(zeros), "<u4", piece.size), out=piece)


def encrypt(key: bytes, content: bytes, context: bytes) -> bytes:
    """AES-GCM; `context` is authenticated but not sent."""
    nonce = secrets.token_bytes(_NONCE_BYTES)
    return nonce + AESGCM(key).encrypt(nonce, content, context)


def decrypt(key: bytes, message: bytes, context: bytes) -> bytes:
    """Raises: ValueError: it was changed, or encrypted with another key or context."""
    try:
        return AESGCM(key).decrypt(message[:_NONCE_BYTES], message[_NONCE_BYTES:], context)
    except InvalidTag:
        raise ValueError("the MAC check of a share has failed") from None


def share(secret: bytes, threshold: int, count: int) -> list[bytes]:
    """Shamir's shares number 1 to `count`. Any `threshold` of them give the secret; fewer reveal nothing."""
    return [part for _, part in Shamir.split(threshold, count, secret, False)]


def combine(shares: Mapping[int, bytes]) -> bytes:
    """The secret of as many numbered shares as the threshold."""
    return Shamir.combine(list(shares.items()), False)
