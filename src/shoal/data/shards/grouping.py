"""The two ways in which parts are grouped into shards. Under both, a small new file changes about one shard."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from shoal.data.shards.parts import hash_of
from shoal.data.shards.scanning import Scanned

_SIGNIFICANT_BITS = 5


def scattered(parts: Sequence[Scanned], size: int) -> list[list[Scanned]]:
    """Parts from all over the corpus in groups of about `size` bytes, chosen by their hashes.

    The number of groups is rounded, since all of them change with it.
    """
    count = max(1, round(sum(each.bytes for each in parts) / size))
    count -= count % (1 << max(0, count.bit_length() - _SIGNIFICANT_BITS))
    groups = [list[Scanned]() for _ in range(count)]
    for each in parts:
        groups[int(hash_of(each.part.identity), 16) % count].append(each)
    return [group for group in groups if group]


def neighbouring(parts: Sequence[Scanned], size: int) -> Iterator[list[Scanned]]:
    """Neighbouring parts in groups of about `size` bytes.

    A part's hash decides whether a group ends with it, so that a new file changes only the groups near it.
    """
    group = list[Scanned]()
    nbytes = 0
    for each in parts:
        if group and each.bytes >= size // 2:
            yield group
            group = []
            nbytes = 0
        group.append(each)
        nbytes += each.bytes
        is_end = int(hash_of(each.part.identity)[:8], 16) / 16**8 < 2 * each.bytes / size
        if nbytes >= 2 * size or (nbytes >= size // 2 and is_end):
            yield group
            group = []
            nbytes = 0
    if group:
        yield group
