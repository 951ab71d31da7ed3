"""The members' shares of an elastic run's work."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

from shoal.utils.text import MOST_NAMES


@dataclass(slots=True)
class Contributions:
    """Sums over progress reports; see `shoal.runtime.loop.contributions`."""

    flops: dict[str, float] = field(default_factory=dict[str, float])
    machines: Mapping[str, str] = field(default_factory=dict[str, str])
    """Worker → the name of its machine, where that is known."""

    def add(self, fields: Mapping[str, Any]) -> None:
        for peer, flops in fields.get("flops", {}).items():
            self.flops[peer] = self.flops.get(peer, 0.0) + flops

    @property
    def shares(self) -> dict[str, float]:
        """Member → its fraction of the work; empty unless there are several."""
        total = sum(self.flops.values())
        by_member: dict[str, float] = {}
        for peer, flops in self.flops.items():
            member = self.machines.get(peer, peer)
            by_member[member] = by_member.get(member, 0.0) + flops
        return {member: flops / total for member, flops in sorted(by_member.items())} if len(by_member) > 1 else {}


def shares_text(shares: Mapping[str, float], local: Collection[str] = ()) -> str:
    """The shares in a line; of many members, only the extremes and that of this machine, whose workers are `local`."""
    if len(shares) <= MOST_NAMES:
        return ", ".join(f"{member} {share:.0%}" for member, share in sorted(shares.items()))
    least, *_, most = sorted(shares, key=lambda member: shares[member])
    lowest = f"{shares[least]:.1%}"
    highest = f"{shares[most]:.1%}"
    spread = f"{lowest} each" if lowest == highest else f"from {least} {lowest} to {most} {highest}"
    own = [share for member, share in shares.items() if member in local]
    return f"{len(shares):,} members, {spread}" + (f"; this machine {own[0]:.1%}" if len(own) == 1 else "")
