"""The duration of computations on a simulated device, from the speeds in the cluster file."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from shoal.cluster import Device
from shoal.core.pass_times import computation_s
from shoal.core.streaming import below
from shoal.core.world import Work
from shoal.memory import Bus
from shoal.simulation.virtual.faults import Slowdown
from shoal.utils.trace import Span, Trace

Seconds = Callable[[Work, float], float]
"""The duration of a computation, given its start time."""
LABELS = {"to_device": "load", "to_host": "store"}


class Speed:
    """A roofline model with the fixed costs of a pass; see `Device.pass_cost`. Offloading overlaps the computation.

    Args:
        factor: draws each computation's ratio of actual to predicted duration.
        blocks_below: the buckets are offloaded, so all work outside the compute lane runs at the offload bandwidth.
    """

    def __init__(self, device: Device, trace: Trace, factor: Callable[[], float], *, blocks_below: bool) -> None:
        self._device, self._trace, self._factor = device, trace, factor
        self._bus = Bus(below(device))
        self._update = device.update_bandwidth_bytes_per_s if blocks_below else device.memory_bandwidth_bytes_per_s

    def __call__(self, work: Work, start: float) -> float:
        if work.lane != "compute":
            return max(work.flops / self._device.flops, work.touched_bytes / self._update) * self._factor()
        seconds = computation_s(self._device, work) * self._factor()
        if not work.moves:
            return seconds
        end, made = self._bus.carry(work.moves, start, seconds)
        for lane, began, ended in made:
            self._trace.span(Span(self._device.name, lane, LABELS[lane], began, ended))
        return end - start


def slowed(seconds: Seconds, slowdowns: Sequence[Slowdown]) -> Seconds:
    """`seconds` for a peer with these `slowdowns`."""

    def longer(work: Work, start: float) -> float:
        present = (each for each in slowdowns if each.label == work.label and 0 <= start - each.at < each.seconds)
        return seconds(work, start) + work.touched_bytes * sum(each.byte_s for each in present)

    return longer if slowdowns else seconds
