"""Immutable content that is named by its digests, and the parts that a member has received of it."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

import torch
from pydantic import NonNegativeInt
from torch import Tensor

from shoal.core.state.packing import ALIGNMENT, Packed, Spool, unpack
from shoal.core.state.transfer import State
from shoal.core.world import Peer
from shoal.models.weight_files import Stored

PARTS = 128
MIN_PART_BYTES = 1 << 12
MAX_PART_BYTES = 1 << 20
"""A download is cut into about `PARTS` parts, within these sizes. An interruption loses one part for each holder."""


@dataclass(frozen=True, slots=True)
class Item:
    """The digest and the size that identify a vector of bytes."""

    digest: str
    nbytes: NonNegativeInt


@dataclass(frozen=True, slots=True)
class Content:
    """The items that a holder offers. `read` returns the bytes of the item with an index, and is called inside a
    computation."""

    items: tuple[Item, ...]
    read: Callable[[int], Tensor | Stored]

    @classmethod
    def of(cls, count: int, packed: Callable[[int], Packed]) -> Content:
        """The content of `count` immutable states. It reads them all to digest them, so call it inside a
        computation."""
        items = tuple(Item(_digest(state), state.nbytes) for state in map(packed, range(count)))
        return cls(items, lambda index: packed(index).read())

    @classmethod
    def sized(cls, name: str, sizes: Sequence[int]) -> Content:
        """Content without values, for timing mode. `name` takes the place of the digests."""
        items = tuple(Item(f"{name}/{index}", nbytes) for index, nbytes in enumerate(sizes))
        return cls(items, lambda index: torch.empty(sizes[index], dtype=torch.uint8, device="meta"))

    def state(self, index: int) -> State:
        """The state that is packed in item `index`.

        Raises:
            ValueError: the item is not a packed state.
        """
        raw = self.read(index)
        return unpack(raw.read() if isinstance(raw, Stored) else raw)


class ContentPart(NamedTuple):
    """A range of the bytes of the `item` with this index."""

    item: int
    start: int
    stop: int


class Download:
    """The parts that a member has received of one content.

    Args:
        folder: where they are kept; see `Spool`.
        fits_memory: they are kept in memory if the disk is full. Otherwise they are dropped, and `error` says why.
        least_part_bytes: larger parts take fewer messages, but an interruption loses more.
    """

    def __init__(
        self, folder: Path | None, *, fits_memory: bool = True, least_part_bytes: int = MIN_PART_BYTES
    ) -> None:
        self._least_part_bytes = least_part_bytes
        self._folder = folder
        self._fits_memory = fits_memory
        self.clear()

    def clear(self) -> None:
        self.items: tuple[Item, ...] = ()
        self._spool = Spool(self._folder)
        self._arrived: dict[tuple[Item, int, int], Peer] = {}
        """An item and the range of a part → its sender."""
        self._kept: dict[tuple[Item, int, int], Packed] = {}
        self.done = 0
        """The bytes of `items` that have arrived."""
        self.error: OSError | None = None

    @property
    def total(self) -> int:
        return sum(item.nbytes for item in self.items)

    def bytes_of(self, items: Sequence[Item]) -> int:
        """The bytes of `items` that have arrived."""
        wanted = {*items}
        return sum(stop - start for item, start, stop in self._arrived if item in wanted)

    def begin(self, items: Sequence[Item]) -> None:
        """Download `items`. If none of them has begun, the parts of earlier ones are dropped.

        Raises:
            ValueError: they are not what this download is for.
        """
        if self.error is not None or not self.bytes_of(items):
            self.clear()
        self.items = tuple(items)
        self.done = self.total - sum(part.stop - part.start for part in self.missing())

    def missing(self) -> list[ContentPart]:
        """The parts that have not arrived, in order. The parts of equal items are listed only once."""
        return [*{self._key(part): part for part in self._parts() if not self.has(part)}.values()]

    def keep(self, part: ContentPart, raw: Tensor) -> None:
        """Store the bytes of a missing part. Call it inside a computation.

        Raises:
            ValueError: they are damaged.
        """
        try:
            if self.error is None:
                self._write(part, raw)
        except OSError as error:
            self.error = error

    def _write(self, part: ContentPart, raw: Tensor) -> None:
        keep = self._spool.keep_anyway if self._fits_memory else self._spool.keep
        self._kept[self._key(part)] = keep(Packed(len(raw), partial(iter, (raw,))))

    def has(self, part: ContentPart) -> bool:
        return self._key(part) in self._arrived

    def record(self, part: ContentPart, sender: Peer) -> None:
        """Record that `part` has arrived from `sender`."""
        if not self.has(part):
            self._arrived[self._key(part)] = sender
            self.done += part.stop - part.start

    def content(self) -> Content:
        """The complete download. It stays valid after `clear`."""
        packed = self._packed()
        return Content(self.items, lambda index: packed[index].read())

    def damaged_by(self) -> Peer | None:
        """A member that has sent part of an item whose bytes do not match its digest; None if all match. Call it inside
        a computation, once the download is complete."""
        for item, packed in zip(self.items, self._packed(), strict=True):
            if self.error is None and _digest(packed) != item.digest:
                return next((sender for key, sender in self._arrived.items() if key[0] == item), None)
        return None

    def _packed(self) -> list[Packed]:
        """Each item's bytes; there are none in timing mode."""
        parts: list[list[Packed]] = [[] for _ in self.items]
        for part in self._parts():
            if self._key(part) in self._kept:
                parts[part.item].append(self._kept[self._key(part)])
        return [_joined(each) for each in parts]

    def _key(self, part: ContentPart) -> tuple[Item, int, int]:
        return self.items[part.item], part.start, part.stop

    def _parts(self) -> list[ContentPart]:
        nbytes = min(MAX_PART_BYTES, max(self._least_part_bytes, self.total // PARTS // ALIGNMENT * ALIGNMENT))
        return [
            ContentPart(index, start, min(item.nbytes, start + nbytes))
            for index, item in enumerate(self.items)
            for start in range(0, item.nbytes, nbytes)
        ]


def _joined(parts: Sequence[Packed]) -> Packed:
    return Packed(sum(part.nbytes for part in parts), lambda: (each for part in parts for each in part.segments()))


def _digest(packed: Packed) -> str:
    digest = hashlib.sha256()
    for segment in packed.segments():
        digest.update(segment.numpy().data)
    return digest.hexdigest()[:16]
