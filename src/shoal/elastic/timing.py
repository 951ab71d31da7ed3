"""Times Shoal's own trainer: the parts of its steps, and probes whose gradients are discarded."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager

from shoal.cluster.pass_cost import PassCost, Timing
from shoal.elastic.monitor import Monitor
from shoal.elastic.pace import StepTime
from shoal.elastic.speed import SpeedMeter
from shoal.mixing.pricing.prices import LATE_UPDATES
from shoal.runtime.step.pipeline import Pipeline
from shoal.runtime.step.trainer import StepHook, Trainer

MEASURED = 2
"""The number of full micro-batches in `Probes.measure_alone`. Only the last is timed; the other warms up memory and
kernels."""
CPU_PROBE_FLOPS = 1e11
GPU_PROBE_FLOPS = 5e13
"""The FLOPs of a probe: a few seconds of computing at most. A larger micro-batch is measured on fewer samples, after a
single warm-up."""
LONG_PASS_S = 10.0
"""On a CPU, warming up is a small part of a pass that takes this long, unless modules are compiled."""
NOTABLE = 1.25
"""Passes have a fixed cost if one sample alone takes this many times as long as in a larger pass."""
GROWTH = 3
"""Each pass that measures the fixed cost has this many times the samples of the last, until one takes this many times
as long as a single sample."""


class StepBoundaries(StepHook):
    """Tells `monitor` of the steps of `trainer`."""

    def __init__(self, trainer: Trainer, monitor: Monitor) -> None:
        self._trainer = trainer
        self._pipeline = trainer.pipeline
        self._is_stage = trainer.plan.pipelined
        self._monitor = monitor
        self._ended_at = trainer.world.now()
        self._beside_s = self._spent_beside_passes()
        self._updating_s = 0.0
        """The world's totals at the end of the last step, and of the last passes."""

    async def admits(self, trainer: Trainer, t: int) -> bool:
        monitor = self._monitor
        traits = trainer.mixing.traits
        if traits.alone and traits.rests and t < monitor.excused_until():
            return False
        is_spare = not trainer.shares[trainer.pipeline.route.name]
        if is_spare and (samples := monitor.samples_to_probe()):
            size = min(samples, trainer.pipeline.micro)
            monitor.probed(await Probes(trainer, monitor.speed).measure([size]))
        return True

    def computing(self, samples: float) -> AbstractContextManager[object]:
        return self._monitor.computing(samples)

    async def after_passes(self, t: int, samples: float, clock: Sequence[float]) -> None:
        self._updating_s = self._trainer.world.spent_s("update", "update")
        speed = self._monitor.speed
        passes = max(1, len(clock) - 1)
        speed.record(samples, clock[-1] - clock[0], passes)
        if samples and speed.pass_cost is not None:
            _count_fixed_costs(self._pipeline, speed.pass_cost, samples, passes)

    async def after_step(self, t: int, clock: Sequence[float]) -> None:
        """Updates that have overlapped the passes count with those."""
        world = self._trainer.world
        now = world.now()
        update_s = max(0.0, min(now - clock[-1], world.spent_s("update", "update") - self._updating_s))
        if update_s:
            traits = self._trainer.mixing.traits
            self._monitor.updated(update_s / (LATE_UPDATES if traits.lags and traits.gradients else 1))
        beside_s = self._spent_beside_passes()
        other_s = max(0.0, beside_s - self._beside_s - update_s)
        time = StepTime(gap_s=max(0.0, clock[0] - self._ended_at), step_s=now - clock[0], other_s=other_s)
        self._ended_at = now
        self._beside_s = beside_s
        computing_s = self._pipeline.computed.computing_s if self._is_stage else clock[-1] - clock[0] + update_s
        self._monitor.after_step(self._trainer.drawn.after_turn(t), time, waiting_s=time.step_s - computing_s)

    def _spent_beside_passes(self) -> float:
        return self._trainer.world.spent_s("update") + self._trainer.world.spent_s("serve")


class Probes:
    """Measures the `speed` of a trainer that holds the whole model, between its steps."""

    def __init__(self, trainer: Trainer, speed: SpeedMeter) -> None:
        self._trainer = trainer
        self._pipeline = trainer.pipeline
        self._speed = speed

    async def measure(self, sizes: Sequence[int]) -> float:
        """Replace all earlier timings by that of the last of these passes. Returns its seconds."""
        micros = [_probe_batch(self._pipeline, size) for size in sizes]
        seconds = await self._trainer.probe(micros)
        self._speed.forget()
        self._speed.record(self._pipeline.amount(micros[-1]), seconds)
        return seconds

    async def measure_again(self) -> float:
        """`measure` one pass that takes no more than a few seconds."""
        return await self.measure([max(1, self._quick_size(self._pipeline.micro))])

    async def measure_alone(self) -> None:
        """Take the first measurement, while no other member waits for it."""
        if self._pipeline.generates:
            return
        micro = self._pipeline.micro
        size = self._quick_size(micro)
        await self._measure_first([micro] * MEASURED if size == micro else [max(1, size)])

    async def measure_briefly(self, members: int) -> None:
        """Measure whatever is still unknown, briefly, since the other `members` wait. The speed is left to the first
        step if it would take long, and that step can be divided by cost."""
        pipeline = self._pipeline
        if pipeline.generates:
            return
        half_share = -(-pipeline.job.batch.size // (2 * members))
        size = min(pipeline.micro, half_share)
        quick_size = self._quick_size(size)
        if self._speed.samples_per_s:
            await self._measure_fixed_cost()
        elif pipeline.costs is None or quick_size == size:
            await self._measure_first([max(1, quick_size)])

    async def _measure_first(self, sizes: Sequence[int]) -> None:
        """Warm up on a single sample and `measure`. If even that cold pass shows no fixed cost, there is none."""
        cold = await self._timed(_probe_batch(self._pipeline, 1))
        if self._is_timing_enough(cold):
            self._speed.record(*cold)
            return
        await self.measure(sizes)
        self._speed.has_compared_sizes = self._is_larger_than(cold) and not self._shows_fixed_cost(cold)
        await self._measure_fixed_cost()

    async def _measure_fixed_cost(self) -> None:
        """Time a single sample, unless that has been done. Only if it shows a fixed cost, time larger passes too."""
        speed = self._speed
        if speed.has_compared_sizes or not speed.samples_per_s:
            return
        full = _full_pass(self._pipeline)
        if self._quick_size(len(full)) < 2:
            return
        single = await self._timed(full[:1])
        if not self._is_larger_than(single):
            speed.forget()
            speed.record(*await self._timed(full[:GROWTH]))
        if self._shows_fixed_cost(single):
            timings = [single]
            size = 1
            while size < len(full) and timings[-1].seconds < GROWTH * single.seconds:
                size = min(len(full), GROWTH * size)
                timings.append(await self._timed(full[:size]))
            speed.pass_cost = PassCost.fitted(timings, len(full))
            speed.record(*timings[-1])
        speed.has_compared_sizes = True

    def _is_timing_enough(self, cold: Timing) -> bool:
        """Whether a second pass would only keep the others waiting for a weak member. If the sample is cheap, it was
        the warming up that took long."""
        is_plain_cpu = self._trainer.world.device.type == "cpu" and not self._pipeline.job.plan.fuse
        return is_plain_cpu and cold.seconds >= LONG_PASS_S and not self._quick_size(1)

    def _is_larger_than(self, single: Timing) -> bool:
        """Whether the last timing is of clearly more samples than `single`."""
        return self._speed.last_samples > NOTABLE**2 * single.samples

    def _shows_fixed_cost(self, single: Timing) -> bool:
        return single.seconds * self._speed.samples_per_s >= NOTABLE * single.samples

    def _quick_size(self, most: int) -> int:
        """The samples, up to `most`, that can be timed without a noticeable wait; possibly none."""
        costs = self._trainer.plan.costs
        budget = CPU_PROBE_FLOPS if self._trainer.world.device.type == "cpu" else GPU_PROBE_FLOPS
        return min(most, int(budget / max(1.0, costs.forward_flops + costs.backward_flops)))

    async def _timed(self, samples: Sequence[int]) -> Timing:
        return Timing(self._pipeline.amount(samples), await self._trainer.probe([samples]))


def _count_fixed_costs(pipeline: Pipeline, cost: PassCost, samples: float, passes: int) -> None:
    """Count as extra work the time by which a step's `passes` are slower per sample than those of a whole batch."""
    batch = pipeline.job.batch.size
    slowdown = cost.seconds(samples, passes) / samples / (cost.seconds(batch) / batch)
    if len(pipeline.routes) > 1:
        pipeline.computed.extra_flops += max(0.0, slowdown - 1) * pipeline.computed.flops


def _full_pass(pipeline: Pipeline) -> Sequence[int]:
    """The largest micro-batch that a whole batch would have."""
    batch = pipeline.job.batch.size
    count = batch if pipeline.loaded is None else len(pipeline.loaded.corpus.train)
    return max(pipeline.micro_batches([k % count for k in range(batch)]), key=len)


def _probe_batch(pipeline: Pipeline, size: int) -> Sequence[int]:
    """The micro-batch by which `size` samples are timed."""
    if pipeline.costs is None or pipeline.loaded is None:
        return range(size)
    count = len(pipeline.loaded.corpus.train)
    return pipeline.micro_batches([k % count for k in range(size)])[-1]
