"""What segments move between their devices and the level below, in a world with a model of that way."""

from __future__ import annotations

from collections.abc import Sequence

from shoal import memory
from shoal.cluster import Device
from shoal.core.plan import Page, Plan, Segment
from shoal.errors import UserError
from shoal.job import Job
from shoal.memory import Below, Move, Part
from shoal.utils.registry import Chosen

FORWARD, BACKWARD = 1, 2
"""What a forward pass takes beside a backward pass that does not make it again."""


def below(device: Device) -> Below:
    """The level below `device`, as fast as the cluster file says."""
    way = device.below_bandwidth_bytes_per_s
    return Below(load=way, store=way, update=device.update_bandwidth_bytes_per_s)


def blocks_below(plan: Plan) -> frozenset[str]:
    """The devices whose blocks are one level below them."""
    chosen = {repr(s.memory): s.memory for route in plan.routes for s in route.segments}
    there = {name: memory.make(each).updates_below for name, each in chosen.items()}
    return frozenset(s.device for route in plan.routes for s in route.segments if there[repr(s.memory)])


def refusal(job: Job, chosen: Chosen, kind: str) -> UserError | None:
    """What a worker on a device of this kind says to `chosen`, if it cannot keep tensors so. Planners ask, too."""
    if kind == "cuda" and job.run.collective == "engine" and memory.make(chosen).updates_below:
        problem = "an engine sums on GPUs, and blocks are in their host's memory"
        return job.error("run.collective", problem, hint='write "ring", or memory.name = "offload"')
    return None


def parts_of(pages: Sequence[Page], samples: int, *, recompute: bool, state_bytes: float = 0.0) -> list[Part]:
    """Pages as a strategy of the seam ``memory`` sees them, for a micro-batch. Seconds are shares of a pass.

    Args:
        recompute: as of their segment.
        state_bytes: of all pages; they have parts of it in proportion to their parameters.
    """
    total = sum(page.nbytes for page in pages) or 1.0
    return [
        Part(
            parameters=page.nbytes,
            gradients=page.gradient_bytes,
            state=state_bytes * page.nbytes / total,
            saved=samples * page.saved_bytes,
            forward_s=page.share,
            backward_s=page.share,
            unit=page.unit if recompute else None,
        )
        for page in pages
    ]


class Passes:
    """The passes of a device's segments, in the order in which it makes them.

    Args:
        segments: those of one device; what is below it is said of all in the same way.
        micro: samples of a full micro-batch.
    """

    def __init__(self, segments: Sequence[Segment], micro: int) -> None:
        self._micro, self._step = micro, -1
        self._of, self._streams, parts = dict[str, range](), None, list[Part]()
        for segment in segments:
            self._of[segment.name] = range(len(parts), len(parts) + len(segment.pages))
            parts += parts_of(segment.pages, micro, recompute=segment.recompute)
        if parts:
            self._streams = memory.make(segments[0].memory).streams(parts)

    def moves(self, segment: Segment, kind: str, samples: int, t: int) -> Sequence[Move]:
        """Beside an action of step `t` on so many samples: F, B, I, W, or FB, which is F and B in one."""
        if self._streams is None or kind == "W" or not self._of[segment.name]:
            return ()
        if t != self._step:
            self._step = t
            self._streams.begin()
        size = samples / self._micro
        if kind == "FB":
            return self._streams.both(FORWARD / (FORWARD + BACKWARD + segment.recompute * FORWARD), size)
        passing = self._streams.forward if kind == "F" else self._streams.backward
        return passing(size, self._of[segment.name])
