"""Seeds derived from keys, identical in every world and process, and seeding of torch's default generators.

Python's `hash` is salted per process, so keys are encoded and hashed here (BLAKE2b). A key holds ints, strings and
tuples of them.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from hashlib import blake2b

import torch

from shoal.core.world import Key
from shoal.devices.gpu import generators_restored, seed_generators


def derive(seed: int, *key: Hashable) -> int:
    """A 63-bit seed that depends on `seed` and on every element of `key`, and on how they are nested.

    Raises:
        TypeError: the key holds anything but ints, strings and tuples of them.
    """
    return int.from_bytes(blake2b(_encode((seed, *key)), digest_size=8).digest(), "big") >> 1


def generator(seed: int, *key: Hashable) -> torch.Generator:
    """A CPU generator seeded with `derive(seed, *key)`."""
    return torch.Generator().manual_seed(derive(seed, *key))


def _encode(value: Hashable) -> bytes:
    """Prefix-free, so that different keys never have the same bytes."""
    if isinstance(value, int):
        text = b"%d" % value
        return b"i%d:%b" % (len(text), text)
    if isinstance(value, str):
        text = value.encode()
        return b"s%d:%b" % (len(text), text)
    if isinstance(value, tuple):
        return b"t%d:%b" % (len(value), b"".join(map(_encode, value)))
    raise TypeError(f"a seed's key holds ints, strings and tuples of them, not {value!r}")


@contextmanager
def seeded(seed: int, key: Key, device: torch.device) -> Iterator[None]:
    """Seed the default generators of CPU and `device` inside, and restore them afterwards.

    An empty key leaves them alone.
    """
    if not key:
        yield
        return
    with generators_restored(device):
        seed_generators(derive(seed, *key), device)
        yield
