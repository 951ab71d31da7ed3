"""1F1B for devices with several stages in turns (Megatron's virtual stages): the idle time divided by their number.

Devices 0 … K-1 have v stages each, stage c·K + r on device r. Micro-batches go in groups of K: a device does the
group's K forward passes at its first stage, then those at its second, and so on, and then takes the next group;
backward passes likewise, from the last stage. Device r starts with (v-1)·K + 2·(K-r-1) forward passes; then a forward
and a backward pass take turns. The pipeline fills and drains v times faster, for v times the traffic between devices
and more activations.

Here this also serves stages that are placed otherwise: the route is cut into rounds, each before the first device that
would come twice; and (v-1)·K + 2·(stages behind the device's last) forward passes come first. The number M of
micro-batches need not be a multiple of K: there are max(1, M // K) groups, as equal as possible, and the first group's
size stands for K in these counts. Where no device has two stages this is 1F1B, as in Megatron.

Source: Narayanan et al., "Efficient Large-Scale Language Model Training on GPU Clusters Using Megatron-LM", SC 2021.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from shoal.schedule._list import Line, Rules, list_schedule
from shoal.schedule._protocol import Action, Schedule
from shoal.utils.registry import NoOptions

Options = NoOptions


class _Rules(Rules):
    def __init__(self, line: Line) -> None:
        super().__init__(line)
        devices = line.devices
        self._round = _rounds(devices)
        self._group = _groups(line.microbatches, len(set(devices)))
        width = self._group.count(0)
        behind = dict(zip(devices, line.behind, strict=True))  # of its last stage
        turns = 2 if len(behind) < len(devices) else 1  # forward passes per stage behind
        self._limit = {
            device: (devices.count(device) - 1) * width + turns * hops + 1 for device, hops in behind.items()
        }

    def allows(self, action: Action) -> bool:
        """While the device holds less than its limit it waits for its next forward pass, else for a backward pass."""
        line, device = self.line, self.line.devices[action.stage]
        mine = line.stages[device]
        left = [stage for stage in mine if line.forwards[stage] < line.microbatches]
        held = sum(line.forwards[stage] - line.backwards[stage] for stage in mine)
        if action.kind == "B":
            return not left or held >= self._limit[device]
        turn = min(self.rank(Action("F", stage, line.forwards[stage])) for stage in left)
        return held < self._limit[device] and self.rank(action) == turn

    def rank(self, action: Action) -> tuple[int, ...]:
        """Forward passes first, since `allows` holds them back. The order of turns never contradicts the route's."""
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
    """The group of each micro-batch: at least `width` in a group if there are so many, the larger groups first."""
    count = max(1, microbatches // width)
    base, rest = divmod(microbatches, count)
    return [group for group in range(count) for _ in range(base + (group < rest))]


strategy: Schedule = partial(list_schedule, rules=_Rules)
"""Device r of K holds (v-1)·K + 2·(K-r-1) + 1 micro-batches at most, over its v stages together, if these are placed in
turns and K divides `microbatches`."""
