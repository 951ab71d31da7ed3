"""The cryptography of secure aggregation, at 128 bits of security, all from PyCryptodome."""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from shoal.errors import UserError
from shoal.utils.installation import install_command

SEED_BYTES = 16
"""The size of every secret: that of one element of the field in which secrets are shared."""
_NONCE_BYTES, _TAG_BYTES = 12, 16

try:
    from Crypto.Cipher import AES
    from Crypto.Hash import SHA256
    from Crypto.Protocol import DH
    from Crypto.Protocol.KDF import HKDF
    from Crypto.Protocol.SecretSharing import Shamir
except ImportError as error:
    raise UserError(
        "secure aggregation needs PyCryptodome", key="mixing.secure", hint=install_command("privacy")
    ) from error


def new_seed() -> bytes:
    return secrets.token_bytes(SEED_BYTES)


class KeyPair:
    """The X25519 key pair that `seed` determines."""

    def __init__(self, seed: bytes) -> None:
        self.seed = seed
        self._private = DH.import_x25519_private_key(_derive(seed, b"private key", 32))
        self.public: bytes = self._private.public_key().export_key(format="raw")

    def agree(self, public: bytes, purpose: bytes) -> bytes:
        """The secret that this pair shares with the owner of `public`, for one `purpose`.

        Raises:
            ValueError: `public` is not a valid key.
        """
        theirs = DH.import_x25519_public_key(public)
        return DH.key_agreement(static_priv=self._private, static_pub=theirs, kdf=lambda z: _derive(z, purpose))


def _derive(secret: bytes, purpose: bytes, size: int = SEED_BYTES) -> Any:
    return HKDF(secret, size, b"shoal secure aggregation", SHA256, context=purpose)


def mask(seed: bytes, numel: int) -> NDArray[np.uint32]:
    """`numel` pseudo-random integers: the key stream of AES in counter mode."""
    return np.frombuffer(AES.new(seed, AES.MODE_CTR, nonce=b"").encrypt(bytes(4 * numel)), "<u4")


def encrypt(key: bytes, content: bytes, context: bytes) -> bytes:
    """AES-GCM; `context` is authenticated but not sent."""
    nonce = secrets.token_bytes(_NONCE_BYTES)
    encrypted, tag = AES.new(key, AES.MODE_GCM, nonce=nonce).update(context).encrypt_and_digest(content)
    return nonce + tag + encrypted


def decrypt(key: bytes, message: bytes, context: bytes) -> bytes:
    """Raises: ValueError: it was changed, or encrypted with another key or context."""
    nonce, tag = message[:_NONCE_BYTES], message[_NONCE_BYTES : _NONCE_BYTES + _TAG_BYTES]
    cipher = AES.new(key, AES.MODE_GCM, nonce=nonce).update(context)
    return cipher.decrypt_and_verify(message[_NONCE_BYTES + _TAG_BYTES :], tag)


def share(secret: bytes, threshold: int, count: int) -> list[bytes]:
    """Shamir's shares number 1 to `count`. Any `threshold` of them give the secret; fewer reveal nothing."""
    return [part for _, part in Shamir.split(threshold, count, secret, False)]


def combine(shares: Mapping[int, bytes]) -> bytes:
    """The secret of as many numbered shares as the threshold."""
    return Shamir.combine(list(shares.items()), False)
