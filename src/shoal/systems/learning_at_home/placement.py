"""The placement of experts after a membership change.

Every member reports its experts and its backup copies, and all compute the same placement from the reports. An expert
stays where it is. A lost one continues from its newest copy, on the peer that holds the copy, or is reinitialised if
there is none. Then experts move from the fullest peers until all hold about equally many.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from shoal.core.world import Peer

Name = tuple[int, int]
"""(layer number, expert number)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Inventory:
    """One member's report: the steps that it has `done`, its experts (`lives`), and its backup copies with their
    steps."""

    done: int = 0
    lives: tuple[Name, ...] = ()
    copies: tuple[tuple[Name, int], ...] = ()


@dataclass(frozen=True, slots=True)
class ExpertPlacement:
    """The `peer` that is to hold an expert, and the `source` of its state; None if the state is lost."""

    peer: Peer
    source: Peer | None
    copied: bool = field(default=False, kw_only=True)
    """Whether that state is a backup copy."""


def homes(experts: Collection[Name], inventories: Mapping[Peer, Inventory]) -> dict[Name, ExpertPlacement]:
    """Place all `experts` on the members that have reported."""
    lives: dict[Name, Peer] = {}
    copies: dict[Name, tuple[int, Peer]] = {}
    # After a partition, the side that is ahead wins.
    for peer, inventory in sorted(inventories.items(), key=lambda each: each[1].done):
        lives |= dict.fromkeys(inventory.lives, peer)
        for name, step in inventory.copies:
            copies[name] = max(copies.get(name, (-1, peer)), (step, peer))
    held: dict[Peer, list[Name]] = {peer: [] for peer in sorted(inventories)}
    source: dict[Name, Peer | None] = {}
    for name in sorted(experts):
        if name in lives:
            source[name] = lives[name]
        elif name in copies:
            source[name] = copies[name][1]
        else:
            source[name] = None
        held[source[name] or min(held, key=lambda peer: len(held[peer]))].append(name)
    while True:
        fullest = max(held, key=lambda peer: len(held[peer]))
        emptiest = min(held, key=lambda peer: len(held[peer]))
        if len(held[fullest]) - len(held[emptiest]) < 2:
            break
        held[emptiest].append(held[fullest].pop())
    return {
        name: ExpertPlacement(peer, source[name], copied=name not in lives)
        for peer, names in held.items()
        for name in names
    }
