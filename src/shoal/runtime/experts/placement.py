"""Where the experts of an open run live after somebody has come or gone.

All say which experts they have, and of which others they keep a copy; each computes the same from it. An expert stays
where it is. One that was lost goes on from its newest copy, at who has kept it, and without any it begins anew. Then
those who have most give some away, until all have about as many.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from shoal.core.world import Peer

Name = tuple[int, int]
"""A layer's number and an expert's in it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Lodging:
    """What one member says: the experts that live with it, after so many steps as it has `done`, and those of which it
    keeps a copy, with its step."""

    done: int = 0
    lives: tuple[Name, ...] = ()
    copies: tuple[tuple[Name, int], ...] = ()


@dataclass(frozen=True, slots=True)
class Home:
    """Where an expert lives, and who has its state; None: nobody."""

    peer: Peer
    source: Peer | None
    copied: bool = field(default=False, kw_only=True)
    """Is that state a copy?"""


def homes(experts: Collection[Name], said: Mapping[Peer, Lodging]) -> dict[Name, Home]:
    """Of all `experts`, among those who have `said` something."""
    lives: dict[Name, Peer] = {}
    copies: dict[Name, tuple[int, Peer]] = {}
    for peer, one in sorted(said.items(), key=lambda each: each[1].done):  # where two halves meet, the further one's
        lives |= dict.fromkeys(one.lives, peer)
        for name, step in one.copies:
            copies[name] = max(copies.get(name, (-1, peer)), (step, peer))
    held: dict[Peer, list[Name]] = {peer: [] for peer in sorted(said)}
    source: dict[Name, Peer | None] = {}
    for name in sorted(experts):
        source[name] = lives[name] if name in lives else copies[name][1] if name in copies else None
        held[source[name] or min(held, key=lambda peer: len(held[peer]))].append(name)
    while True:
        most, least = max(held, key=lambda peer: len(held[peer])), min(held, key=lambda peer: len(held[peer]))
        if len(held[most]) - len(held[least]) < 2:
            break
        held[least].append(held[most].pop())
    return {name: Home(peer, source[name], copied=name not in lives) for peer, names in held.items() for name in names}
