"""The members' shares of an elastic run's work, and their speed-up over this machine alone, as text."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from shoal.analysis.report.members import MOST_LISTED


@dataclass(slots=True)
class Contributions:
    """Sums over progress reports; see `shoal.runtime.loop.contributions`. The times are of the reports in which this
    machine has computed."""

    flops: dict[str, float] = field(default_factory=dict[str, float])
    together_s: float = 0.0
    alone_s: float = 0.0

    def add(self, fields: Mapping[str, Any]) -> None:
        for peer, flops in fields.get("flops", {}).items():
            self.flops[peer] = self.flops.get(peer, 0.0) + flops
        if fields.get("alone_s"):
            self.together_s += fields["together_s"]
            self.alone_s += fields["alone_s"]

    @property
    def shares(self) -> dict[str, float]:
        """Member → its fraction of the work; empty unless there are several."""
        total = sum(self.flops.values())
        return {peer: flops / total for peer, flops in sorted(self.flops.items())} if len(self.flops) > 1 else {}

    @property
    def speed_up(self) -> float | None:
        return self.alone_s / self.together_s if self.shares and self.together_s else None


def speed_up_text(speed_up: float) -> str:
    return f"{speed_up:.2f} times as fast as this worker alone"


def shares_text(shares: Mapping[str, float]) -> str:
    """The shares in a line; of many members, only the largest."""
    listed = sorted(sorted(shares, key=lambda peer: -shares[peer])[:MOST_LISTED])
    more = f" and {len(shares) - len(listed):,} more" if len(shares) > len(listed) else ""
    return ", ".join(f"{peer} {shares[peer]:.0%}" for peer in listed) + more
