"""Interleaved 1F1B (Megatron's virtual stages): v stages per device shrink the bubble, for v times the traffic.

Stage c·K + r is on device r of K. Micro-batches run in groups of K: a device runs a group's forward passes at its first
stage, then at its second, and so on, and the backward passes likewise from its last stage. Device r starts with
(v-1)·K + 2·(K-r-1) forward passes and then alternates, so its stages together hold at most one micro-batch more than
that. With equal stages and M >= K micro-batches, the bubble is (K-1)/(vM+K-1) of a step.

    a 0  0>1>    2>      3>      0<<<  1<<<4>    5>      2<<<  3<<<            4<<<5<<<
      2      0>1>    0<<<  1<<<2>    3>      2<<<  3<<<4>    5>      4<<<  5<<<
    b 1    0>1>            2>0<<<3>1<<<            4>2<<<5>3<<<            4<<<5<<<
      3        0>0<<<1>1<<<            2>2<<<3>3<<<            4>4<<<5>5<<<

M need not be a multiple of K: there are max(1, M // K) nearly equal groups, and the first group's size replaces K in
the counts. Other placements, or M < K, still give a valid order, but not these figures. With one stage per device this
is ``1f1b``. The planner ``op-fence`` tries up to four stages per device, ``manual`` lets you place them, and the
baselines give each device one.

Source: Narayanan et al., "Efficient Large-Scale Language Model Training on GPU Clusters Using Megatron-LM", SC 2021.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from shoal.schedule._list import Line, Rules, list_schedule
from shoal.schedule._protocol import Action, Schedule


class _Rules(Rules):
    def __init__(self, line: Line) -> None:
        super().__init__(line)
        devices = line.devices
        self._round = _rounds(devices)
        self._group = _groups(line.microbatches, len(set(devices)))
        width = self._group.count(0)
        # With any placement: (v-1)·K + 2·(stages after the device's last) forward passes come first.
        behind = dict(zip(devices, line.behind, strict=True))  # of its last stage
        turns = 2 if len(behind) < len(devices) else 1  # forward passes per stage behind
        self._limit = {
            device: (devices.count(device) - 1) * width + turns * hops + 1 for device, hops in behind.items()
        }

    def allows(self, action: Action) -> bool:
        """A device below its limit waits for its next forward pass; at the limit, for a backward pass."""
        line, device = self.line, self.line.devices[action.stage]
        mine = line.stages[device]
        left = [stage for stage in mine if line.forwards[stage] < line.microbatches]
        held = sum(line.forwards[stage] - line.backwards[stage] for stage in mine)
        if action.kind == "B":
            return not left or held >= self._limit[device]
        turn = min(self.rank(Action("F", stage, line.forwards[stage])) for stage in left)
        return held < self._limit[device] and self.rank(action) == turn

    def rank(self, action: Action) -> tuple[int, ...]:
        """Forward passes rank first, since `allows` limits them. The order of rounds follows the pipeline's."""
        turn = self._round[action.stage]
        if action.kind == "B":
            turn = self._round[-1] - turn
        return (action.kind == "B", self._group[action.microbatch], turn, action.microbatch)


def _rounds(devices: Sequence[str]) -> list[int]:
    """The round of each stage: no device comes twice in one round."""
    rounds: list[int] = []
    met: set[str] = set()
    number = 0
    for device in devices:
        if device in met:
            number += 1
            met.clear()
        met.add(device)
        rounds.append(number)
    return rounds


def _groups(microbatches: int, width: int) -> list[int]:
    """The group of each micro-batch: at least `width` per group if there are enough, larger groups first."""
    count = max(1, microbatches // width)
    base, rest = divmod(microbatches, count)
    return [group for group in range(count) for _ in range(base + (group < rest))]


strategy: Schedule = partial(list_schedule, rules=_Rules)
"""Device r of K holds at most (v-1)·K + 2·(K-r-1) + 1 micro-batches over its v stages, if these are placed round-robin
and K divides `microbatches`."""
