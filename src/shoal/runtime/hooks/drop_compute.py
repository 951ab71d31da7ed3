"""DropCompute: a slow worker skips the micro-batches that it would start after a time threshold.

A worker that has computed for longer than τ in a step starts no further micro-batch and synchronises what it has. Its
gradient is still divided by its full sample count, so skipped samples count as zero gradients. A step computes for at
most τ plus one micro-batch. Skipping depends on timing, so every decision is recorded in the event log.

"auto" first measures some steps, then picks the τ that would have maximised their throughput.

Source: Giladi et al., "DropCompute: simple and more robust distributed synchronous training via compute variance
reduction", NeurIPS 2023.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from shoal.core.decisions import decide_at_leader
from shoal.core.world import Tag, World

WARM_UP, MEASURED = 5, 50
"""Warm-up steps and measured steps before "auto" chooses."""
CHOICES = 200
"""Thresholds that "auto" tries."""
THRESHOLD, DROP = "drop-threshold", "drop"


def select_threshold(latencies: Tensor, communication: float) -> float:
    """The threshold with the best speed-up on what was measured; infinite if none has any.

    Args:
        latencies: seconds of each micro-batch, [workers, steps, micro-batches]; NaN where a worker has fewer.
        communication: seconds of a step that computing does not hide.
    """
    ends = latencies.double().cumsum(-1)  # NaN from a worker's last micro-batch on
    there = ~ends.isnan()
    whole = ends.nan_to_num(0.0).amax(-1)  # [N, I]: when each worker is done
    slowest = whole.amax(0)  # [I]
    best, found = 1.0, math.inf
    for tried in torch.linspace(float(ends[there].min()), float(whole.max()), CHOICES, dtype=torch.float64).tolist():
        begins = torch.cat([torch.zeros_like(ends[..., :1]), ends[..., :-1]], -1)
        kept = there & (begins <= tried)
        share = float(kept.sum() / there.sum())
        stopped = torch.where(kept, ends, 0.0).amax(-1).amax(0)  # [I]: the slowest worker under this threshold
        gain = share * float((slowest + communication).mean() / (stopped + communication).mean())
        if gain > best:
            best, found = gain, tried
    return found


class DropCompute:
    """One worker's threshold.

    Args:
        threshold: seconds; None: choose it together with all other workers.
    """

    def __init__(self, world: World, threshold: float | None) -> None:
        self._world = world
        self.threshold = math.inf if threshold is None else threshold
        self._rows: list[list[float]] | None = [] if threshold is None else None  # latencies, while measuring
        self._waits: list[float] = []

    def learned(self) -> float | None:
        """The threshold once it is known, for `keep` in a resumed run."""
        return self.threshold if self._rows is None else None

    def keep(self, threshold: float | None) -> None:
        """Restore a threshold that was chosen earlier; with None, keep measuring."""
        if self._rows is not None and threshold is not None:
            self.threshold, self._rows = threshold, None

    def drops(self, began: float) -> bool:
        """Whether to skip the remaining micro-batches of the step that started at `began`."""
        late = self._world.now() - began > self.threshold
        return bool(self._world.decide(DROP, int(late)))

    async def learn(self, t: int, latencies: Sequence[float], seconds: float) -> None:
        """Record the micro-batch `latencies` and total `seconds` of step `t`. All workers must call it."""
        if self._rows is None:
            return
        self._rows.append(list(latencies))
        self._waits.append(seconds)
        if len(self._rows) == WARM_UP + MEASURED:
            rows, waits = self._rows[WARM_UP:], self._waits[WARM_UP:]
            self._rows = None
            self.threshold = await self._agree(t, rows, waits)
            self._world.event("drop-threshold", step=t, seconds=self.threshold)

    async def _agree(self, t: int, rows: Sequence[Sequence[float]], waits: Sequence[float]) -> float:
        """Choose the threshold from all workers' latencies."""
        world = self._world
        if not world.numeric:  # messages have no content in timing mode
            return math.inf
        mine = torch.tensor([[*row, wait] for row, wait in zip(rows, waits, strict=True)], dtype=torch.float64)
        like = mine.new_zeros(1)
        return float(
            await decide_at_leader(
                world, world.peers, Tag(THRESHOLD, t), mine, _threshold_from, answer=like, ragged=True
            )
        )


def _threshold_from(found: Sequence[Tensor]) -> Tensor:
    """The threshold, from every worker's latencies with the total step time in the last column."""
    widest = max(rows.shape[1] for rows in found) - 1
    padded = [torch.nn.functional.pad(r[:, :-1], (0, widest - (r.shape[1] - 1)), value=math.nan) for r in found]
    latencies = torch.stack(padded)
    slowest = latencies.nansum(-1).amax(0)
    exposed = (torch.stack([r[:, -1] for r in found]).amax(0) - slowest).clamp(min=0.0)
    return latencies.new_tensor([select_threshold(latencies, float(exposed.median()))])
