"""The speed-up of a whole elastic run over this machine alone.

It is the time that this machine's workers would need for the run's steps and evaluations, times the progress of a step
relative to an exact one, over the time that the run took. Everything else, including loading, samples and checkpoints,
counts only against the run, and so do steps that are repeated after a rollback.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from statistics import fmean
from typing import Any

from shoal.mixing.pricing.loss_costs import worth_range


@dataclass(slots=True)
class _Computed:
    flops: float = 0.0
    seconds: float = 0.0


@dataclass(slots=True)
class SpeedUp:
    """Sums over progress reports; see `shoal.runtime.loop.contributions`.

    Args:
        machine: this machine's workers.
        simulated_flops_per_s: the speeds of simulated workers. Their passes may have no fixed cost, and then the work
            that a pipeline is credited for its further passes would make them seem faster.
    """

    machine: Collection[str] = ()
    simulated_flops_per_s: Mapping[str, float] = field(default_factory=dict[str, float])
    unmeasured: list[str] = field(default_factory=list[str], init=False)
    """The respects in which the progress of any step was extrapolated."""
    _has_company: bool = field(default=False, init=False)
    _computed: dict[tuple[str, bool], _Computed] = field(default_factory=dict[tuple[str, bool], _Computed], init=False)
    """By worker of this machine, and by whether other machines computed meanwhile."""
    _workload: Mapping[str, float] | None = field(default=None, init=False)
    _evaluated: set[int] = field(default_factory=set[int], init=False)
    _last_step: int = field(default=0, init=False)
    _steps: int = field(default=0, init=False)
    _exact_steps: float = field(default=0.0, init=False)

    def start(self, step: int) -> None:
        """The steps up to this one were done before this machine took part."""
        self._last_step = max(self._last_step, step)

    def add_members(self, peers: Collection[str]) -> None:
        self._has_company = self._has_company or any(peer not in self.machine for peer in peers)

    def add_evaluation(self, step: int) -> None:
        self._evaluated.add(step)

    def add_steps(self, fields: Mapping[str, Any]) -> None:
        """Count the fields of a ``step`` report."""
        steps = max(0, fields["step"] - self._last_step)
        self._last_step += steps
        self._steps += steps
        self._exact_steps += steps * fields.get("progress", 1.0)
        self.unmeasured += [each for each in fields.get("unmeasured", ()) if each not in self.unmeasured]
        self._workload = fields.get("workload", self._workload)
        flops: Mapping[str, float] = fields.get("flops", {})
        self.add_members(flops)
        is_helped = any(amount and peer not in self.machine for peer, amount in flops.items())
        for peer in self.machine:
            if flops.get(peer):
                computed = self._computed.setdefault((peer, is_helped), _Computed())
                computed.flops += flops[peer] + fields.get("extra_flops", {}).get(peer, 0.0)
                computed.seconds += fields["computing_s"][peer]

    def over(self, seconds: float, *, step: int) -> float | None:
        """The speed-up of a run that took `seconds` to reach `step`.

        None if no other machine has been a member, or if the speed of this one is unknown.
        """
        flops_per_s = self._flops_per_s()
        if not (self._has_company and self._workload and self._steps and flops_per_s and seconds > 0):
            return None
        steps = self._steps + max(0, step - self._last_step)  # those since the last report count like the earlier ones
        flops = steps * self._workload["step"] + len(self._evaluated) * self._workload["evaluation"]
        progress = self._exact_steps / self._steps
        return progress * flops / flops_per_s / seconds

    def range_of(self, speed_up: float) -> tuple[float, float]:
        """The lowest and the highest likely value of a result of `over`, whose progress is only an estimate."""
        return worth_range(speed_up, self._steps / self._exact_steps)

    def _flops_per_s(self) -> float | None:
        """Traffic and smaller batches slow a worker, so its speed without help counts if that is higher. A worker that
        has never computed is taken for an average one of this machine."""
        speeds: dict[str, float] = {}
        for (peer, _), computed in self._computed.items():
            if computed.seconds > 0:
                speed = min(computed.flops / computed.seconds, self.simulated_flops_per_s.get(peer, math.inf))
                speeds[peer] = max(speeds.get(peer, 0.0), speed)
        return fmean(speeds.values()) * len(self.machine) if speeds else None


def range_text(bounds: Iterable[float], show: Callable[[float], str] = "{:.2f}".format) -> str:
    """Such as "1.52 to 1.87"; a single figure if the bounds look equal."""
    return " to ".join(dict.fromkeys(map(show, bounds)))


def speed_up_text(bounds: Iterable[float]) -> str:
    return f"about {range_text(bounds)} times as fast as this machine alone, counting all waits and lost progress"


def unmeasured_text(respects: Sequence[str]) -> str:
    """The warning below a worth that lies outside the measured costs in loss."""
    return f"extrapolated: the cost in loss was not measured with {', or '.join(respects)}"
