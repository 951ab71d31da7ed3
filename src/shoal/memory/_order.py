"""Prefetch and eviction decisions for the `window` strategy; no tensors are involved.

The first pass fetches pieces on demand and records their order. Later passes expect that order: they prefetch while
there is space and evict the piece that is needed last. A pass that deviates still works, and its order becomes the
expected one.

Source: Hayakawa and Narihira, "Out-of-core Training for Extremely Large-Scale Neural Networks With Adaptive
Window-Based Scheduling", arXiv 2010.14109.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Hashable, Mapping, Sequence


class Order[Piece: Hashable]:
    """Call `begin` before a pass, `need` at every use, and then `ahead` until it returns None.

    `held` lists the pieces on the device, least recently used first; `most` is their peak size and `fetched` the total
    bytes loaded. Pieces that are needed together may exceed `room`.

    Args:
        sizes: bytes of each piece.
        room: device bytes available for pieces.
    """

    def __init__(self, sizes: Mapping[Piece, int], room: float) -> None:
        self.sizes, self.room = sizes, room
        self.held: dict[Piece, None] = {}
        self.bytes = self.most = 0
        self._needed: tuple[Piece, ...] = ()
        self._noted: list[Piece] = []
        self._next_use = defaultdict[Piece, float](lambda: math.inf)
        """Each piece's first place in the expected order from the current one on."""
        self._use_after: list[float] = []
        """For each place, the next one of the same piece."""
        self._expected: Sequence[Piece] = ()
        self._held_until = 0
        """All pieces that are expected from the current place up to this one are held."""

    def begin(self, expected: Sequence[Piece] = ()) -> None:
        """Start a pass. `expected` is the value of `noted` after an earlier pass of the same kind."""
        self._expected, self._noted, self._needed = expected, [], ()
        self._held_until = 0
        self._next_use.clear()
        self._use_after = [math.inf] * len(expected)
        for place in reversed(range(len(expected))):
            self._use_after[place] = self._next_use[expected[place]]
            self._next_use[expected[place]] = place

    @property
    def noted(self) -> Sequence[Piece]:
        """The pieces used by this pass so far, in order, without consecutive repeats."""
        return self._noted

    def need(self, pieces: Sequence[Piece]) -> tuple[list[Piece], list[Piece]]:
        """Use `pieces` together; return the pieces to evict first, and those to fetch."""
        self._needed, gone, missing = tuple(pieces), list[Piece](), list[Piece]()
        for piece in pieces:
            if not self._noted or self._noted[-1] != piece:
                self._note(piece)
            if piece in self.held:
                self.held[piece] = self.held.pop(piece)
                continue
            gone += self._make_room(self.sizes[piece], before=None) or ()
            self._admit(piece)
            missing.append(piece)
        return gone, missing

    def ahead(self) -> tuple[list[Piece], Piece] | None:
        """The next prefetch, as (pieces to evict, piece to fetch); None if nothing is expected or fits."""
        for place in range(max(self._place, self._held_until), len(self._expected)):
            piece = self._expected[place]
            self._held_until = place
            if piece not in self.held:
                gone = self._make_room(self.sizes[piece], before=place)
                if gone is None:
                    return None
                self._admit(piece)
                return gone, piece
        return None

    def drop(self, pieces: Collection[Piece] | None = None) -> list[Piece]:
        """Evict `pieces`, or all; return those that were on the device."""
        gone = [piece for piece in self.held if pieces is None or piece in pieces]
        for piece in gone:
            self._evict(piece)
        return gone

    @property
    def _place(self) -> int:
        """The current position in the expected order."""
        return len(self._noted)

    def _note(self, piece: Piece) -> None:
        """Pass the current place, where another piece may have been expected."""
        if (place := self._place) < len(self._expected):
            self._next_use[self._expected[place]] = self._use_after[place]
        self._noted.append(piece)

    def _make_room(self, size: int, *, before: int | None) -> list[Piece] | None:
        """Evict the pieces needed last; among those never needed again, the least recently used first.

        Args:
            before: keep pieces needed before this position; evict nothing if too little space would be freed.
        """
        free, gone = self.room - self.bytes, list[Piece]()
        if free < size:
            for piece in sorted(self.held, key=self._next_use.__getitem__, reverse=True):  # a stable order
                if piece in self._needed:
                    continue
                if free >= size or (before is not None and self._next_use[piece] <= before):
                    break
                gone.append(piece)
                free += self.sizes[piece]
        if before is not None and free < size:
            return None
        for piece in gone:
            self._evict(piece)
        return gone

    def _admit(self, piece: Piece) -> None:
        self.held[piece] = None
        self.bytes += self.sizes[piece]
        self.most = max(self.most, self.bytes)

    def _evict(self, piece: Piece) -> None:
        self._held_until = int(min(self._held_until, self._next_use[piece]))
        del self.held[piece]
        self.bytes -= self.sizes[piece]
