"""Divides a batch among workers in proportion to their measured speeds."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from shoal.core.world import Peer

DEAD_BAND = 0.2
"""Speeds that differ by less than this fraction count as equal. It is not tuned, and exceeds the usual noise of a
step's time."""


class BatchController:
    """Adjusts each worker's share of the batch from measured compute times.

    Args:
        shares: samples of each worker, at least one; their sum is kept.
        dead_band: changes below this fraction of the target are ignored.
    """

    def __init__(self, shares: Sequence[int], *, dead_band: float = DEAD_BAND) -> None:
        self.shares = list(shares)
        self._band = dead_band

    def update(self, times: Sequence[float]) -> list[int]:
        """The new shares, from the seconds that each worker took for its old one."""
        mean = sum(times) / len(times)
        wanted = [b * mean / t if t > 0 else float(b) for b, t in zip(self.shares, times, strict=True)]
        kept = [abs(w - b) < self._band * w for b, w in zip(self.shares, wanted, strict=True)]
        if not all(kept):
            near = [float(b) if keep else w for b, w, keep in zip(self.shares, wanted, kept, strict=True)]
            self.shares = self._whole(self._bounded(near))
        return self.shares

    def _bounded(self, wanted: Sequence[float]) -> list[float]:
        """Scale `wanted` to the total of the shares. A share below one is raised to one, at the others' expense."""
        raised = set[int]()
        while True:
            free = [k for k in range(len(wanted)) if k not in raised]
            scale = (sum(self.shares) - len(raised)) / sum(wanted[k] for k in free) if free else 0.0
            too_small = {k for k in free if wanted[k] * scale < 1}
            if not too_small:
                return [1.0 if k in raised else share * scale for k, share in enumerate(wanted)]
            raised |= too_small

    def _whole(self, shares: Sequence[float]) -> list[int]:
        """Rounded by largest remainders."""
        down = [int(x) for x in shares]
        left = sum(self.shares) - sum(down)
        order = sorted(range(len(shares)), key=lambda k: (down[k] - shares[k], k))
        for k in order[:left]:
            down[k] += 1
        return down


def by_speed(shares: Mapping[Peer, int], speeds: Mapping[Peer, float]) -> dict[Peer, int]:
    """Make equal `shares` proportional to the measured speeds, if those differ by more than the dead band. An
    unmeasured worker is assumed to be average."""
    known = [speeds[peer] for peer in shares if speeds.get(peer, 0.0) > 0]
    if not known or min(known) >= (1 - DEAD_BAND) * max(known) or sum(shares.values()) < len(shares):
        return dict(shares)
    usual = sum(known) / len(known)
    times = [share / (speeds.get(peer, 0.0) or usual) for peer, share in shares.items()]
    return dict(zip(shares, BatchController([*shares.values()], dead_band=0.0).update(times), strict=True))
