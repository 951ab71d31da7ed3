"""The members' shares of an elastic run's work."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from shoal.analysis.report.members import MOST_LISTED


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


def shares_text(shares: Mapping[str, float]) -> str:
    """The shares in a line; of many members, only the largest."""
    listed = sorted(sorted(shares, key=lambda peer: -shares[peer])[:MOST_LISTED])
    more = f" and {len(shares) - len(listed):,} more" if len(shares) > len(listed) else ""
    return ", ".join(f"{peer} {shares[peer]:.0%}" for peer in listed) + more
