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
from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor

from shoal.core.decisions import decide_at_leader
from shoal.core.world import Tag, World
from shoal.runtime.step.trainer import StepHook

WARM_UP = 5
MEASURED = 50
"""Warm-up steps and measured steps before "auto" chooses."""
CHOICES = 200
"""Thresholds that "auto" tries."""
THRESHOLD = "drop-threshold"
DROP = "drop"


def select_threshold(latencies: Tensor, communication: float) -> float:
    """The threshold with the best speed-up on what was measured; infinite if none has any.

    Args:
        latencies: seconds of each micro-batch, [workers, steps, micro-batches]; NaN where a worker has fewer.
        communication: seconds of a step that computing does not hide.
    """
    ends = latencies.double().cumsum(-1)  # NaN from a worker's last micro-batch on
    present = ~ends.isnan()
    whole = ends.nan_to_num(0.0).amax(-1)  # [N, I]: when each worker is done
    slowest = whole.amax(0)  # [I]
    best_gain = 1.0
    threshold = math.inf
    for tried in torch.linspace(float(ends[present].min()), float(whole.max()), CHOICES, dtype=torch.float64).tolist():
        begins = torch.cat([torch.zeros_like(ends[..., :1]), ends[..., :-1]], -1)
        kept = present & (begins <= tried)
        share = float(kept.sum() / present.sum())
        stopped = torch.where(kept, ends, 0.0).amax(-1).amax(0)  # [I]: the slowest worker under this threshold
        gain = share * float((slowest + communication).mean() / (stopped + communication).mean())
        if gain > best_gain:
            best_gain = gain
            threshold = tried
    return threshold


class DropCompute(StepHook):
    """One worker's threshold.

    Args:
        threshold: seconds; None: choose it together with all other workers.
    """

    def __init__(self, world: World, threshold: float | None) -> None:
        self._world = world
        self.threshold = math.inf if threshold is None else threshold
        self._rows: list[list[float]] | None = [] if threshold is None else None  # latencies, while measuring
        self._waits: list[float] = []

    def tuned_state(self) -> dict[str, Any]:
        return {"threshold": self.threshold if self._rows is None else None}

    def restore_tuned_state(self, state: Mapping[str, Any]) -> None:
        """Restore a threshold that was chosen earlier; without one, keep measuring."""
        threshold = state.get("threshold")
        if self._rows is not None and threshold is not None:
            self.threshold = threshold
            self._rows = None

    def drops(self, began: float) -> bool:
        late = self._world.now() - began > self.threshold
        return bool(self._world.decide(DROP, int(late)))

    async def after_step(self, t: int, clock: Sequence[float]) -> None:
        """Record the latencies of the micro-batches, and the time of the whole step."""
        if self._rows is None:
            return
        self._rows.append([end - start for start, end in pairwise(clock)])
        self._waits.append(self._world.now() - clock[0])
        if len(self._rows) == WARM_UP + MEASURED:
            rows = self._rows[WARM_UP:]
            waits = self._waits[WARM_UP:]
            self._rows = None
            self.threshold = await self._agree(t, rows, waits)
            self._world.event("drop-threshold", step=t, seconds=self.threshold)

    async def _agree(self, t: int, rows: Sequence[Sequence[float]], waits: Sequence[float]) -> float:
        """Choose the threshold from all workers' latencies."""
        world = self._world
        if not world.numeric:  # messages have no content in timing mode
            return math.inf
        timings = torch.tensor([[*row, wait] for row, wait in zip(rows, waits, strict=True)], dtype=torch.float64)
        like = timings.new_zeros(1)
        return float(
            await decide_at_leader(
                world, world.peers, Tag(THRESHOLD, t), timings, _threshold_from, answer=like, ragged=True
            )
        )


def _threshold_from(timings: Sequence[Tensor]) -> Tensor:
    """The threshold, from every worker's latencies with the total step time in the last column."""
    widest = max(rows.shape[1] for rows in timings) - 1
    padded = [torch.nn.functional.pad(r[:, :-1], (0, widest - (r.shape[1] - 1)), value=math.nan) for r in timings]
    latencies = torch.stack(padded)
    slowest = latencies.nansum(-1).amax(0)
    exposed = (torch.stack([r[:, -1] for r in timings]).amax(0) - slowest).clamp(min=0.0)
    return latencies.new_tensor([select_threshold(latencies, float(exposed.median()))])


kind = "worker"
strategy = DropCompute
