"""A key-value store that only the holders of a secret can read or write, on top of one that anybody can reach."""

from __future__ import annotations

import hmac
import os
from collections.abc import Sequence
from typing import Any, Protocol

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from shoal.errors import ShoalError

_KEY_BYTES = 32
_NONCE_BYTES = 12


class KeyValues(Protocol):
    """The part of torch's `Store` that a rendezvous uses."""

    def set(self, key: str, value: Any, /) -> None: ...
    def get(self, key: str, /) -> bytes: ...
    def multi_get(self, keys: list[str], /) -> list[bytes]: ...
    def compare_set(self, key: str, expected: Any, value: Any, /) -> bytes: ...
    def check(self, keys: list[str], /) -> bool: ...
    def add(self, key: str, amount: int, /) -> int: ...


class Forged(ShoalError):
    """A value was not sealed with this secret for its key."""

    def __init__(self) -> None:
        super().__init__("a process without this run's secret has changed the store at MASTER_PORT; start again")


class Seal:
    """Authenticated encryption under keys that are derived from `secret` for one `purpose`."""

    def __init__(self, secret: str, purpose: str) -> None:
        keys = HKDF(SHA256(), 2 * _KEY_BYTES, salt=None, info=purpose.encode()).derive(os.fsencode(secret))
        self._naming_key = keys[:_KEY_BYTES]
        self._cipher = ChaCha20Poly1305(keys[_KEY_BYTES:])

    def name(self, key: str) -> str:
        """A name for `key` that tells others nothing about it."""
        return hmac.digest(self._naming_key, key.encode(), "sha256").hex()

    def close(self, key: str, value: str) -> bytes:
        """`value`, encrypted and bound to `key`."""
        nonce = os.urandom(_NONCE_BYTES)
        return nonce + self._cipher.encrypt(nonce, value.encode(), key.encode())

    def open(self, key: str, sealed: bytes) -> bytes:
        """The value that `close` has sealed for `key`.

        Raises:
            Forged: `sealed` is anything else.
        """
        try:
            return self._cipher.decrypt(sealed[:_NONCE_BYTES], sealed[_NONCE_BYTES:], key.encode())
        except InvalidTag, ValueError:
            raise Forged from None


class SealedStore:
    """The `KeyValues` of one `space` in `store`, with hidden keys and sealed values.

    Others can delete or spoil a value, which makes its readers fail. They can also change a counter of `add`, so a
    counter must decide no more than who prints or waits.
    """

    def __init__(self, store: KeyValues, secret: str, space: str) -> None:
        self._store = store
        self._seal = Seal(secret, space)

    def set(self, key: str, value: str, /) -> None:
        self._store.set(self._seal.name(key), self._seal.close(key, value))

    def get(self, key: str, /) -> bytes:
        return self._seal.open(key, self._store.get(self._seal.name(key)))

    def multi_get(self, keys: Sequence[str], /) -> list[bytes]:
        sealed = self._store.multi_get([*map(self._seal.name, keys)])
        return [*map(self._seal.open, keys, sealed, strict=True)]

    def compare_set(self, key: str, expected: str, value: str, /) -> bytes:
        """Set `key` unless it is set, and return what it holds. Sealed values cannot be compared with others."""
        assert not expected
        return self._seal.open(key, self._store.compare_set(self._seal.name(key), "", self._seal.close(key, value)))

    def check(self, keys: Sequence[str], /) -> bool:
        return self._store.check([*map(self._seal.name, keys)])

    def add(self, key: str, amount: int, /) -> int:
        return self._store.add(self._seal.name(key), amount)
