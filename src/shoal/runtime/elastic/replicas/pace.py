"""How fast a member of an elastic run computes, and when that calls for new shares.

Shares are fixed for a membership epoch. A member whose speed has changed asks the world for a new epoch with the same
members: at once if one step takes several times too long, and otherwise when the rest of the run repays it. A member
without samples computes a few now and then, to notice that it has become faster.

The fixed cost of a pass is measured once, on passes of several sizes in a row. Later timings only scale all its parts
alike, so a core whose speed varies does not change their proportions.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from statistics import median
from typing import NamedTuple

from shoal.cluster.pass_cost import PassCost, Timing
from shoal.core.world import World
from shoal.mixing._spares import window_of
from shoal.runtime.elastic.replicas.tuning import Choice, Tuner
from shoal.runtime.hooks.omnilearn import DEAD_BAND
from shoal.runtime.step.pipeline import Pipeline
from shoal.runtime.step.trainer import StepHook, Trainer

RECENT = 9
"""Steps whose median time counts."""
SUDDEN = 3.0
"""A step that takes this many times too long triggers a new epoch at once."""
GAIN = 1.1
"""The minimum speed-up that justifies a new epoch."""
PATIENCE = 50
"""An epoch lasts this many times as long as a change takes, unless a member slows down suddenly."""
CHANGE_S = 0.15
CHANGE_LATENCIES = 6
"""An epoch change takes about `CHANGE_S` seconds plus this many link latencies."""
PROBE_EVERY = 20
PROBE_STEPS = 1.5
"""A spare spends 1 / `PROBE_EVERY` of its time on probes, each about `PROBE_STEPS` steps long."""
MEASURED = 2
"""Full micro-batches of `SpeedMonitor.measure_alone`. Only the last is timed; the other warms up memory and kernels."""
CPU_PROBE_FLOPS = 1e11
GPU_PROBE_FLOPS = 5e13
"""A few seconds of computing at most. A micro-batch with more is measured on fewer samples, after a single warm-up."""
NOTABLE = 1.25
"""Passes have a fixed cost if one sample alone takes this many times as long as in a larger pass."""
GROWTH = 3
"""Each pass that measures the fixed cost has this many times the samples of the last, until one takes this many times
as long as a single sample."""


class _Record(NamedTuple):
    """A timing of `passes` with these samples in all."""

    samples: float
    seconds: float
    passes: int = 1


class SpeedMonitor(StepHook):
    """Tracks this member's compute speed over all its epochs.

    Args:
        steps: the length of the run.
    """

    def __init__(self, world: World, steps: int) -> None:
        self._world = world
        self._steps = steps
        self._recent = deque[_Record](maxlen=RECENT)
        self.pass_cost: PassCost | None = None
        """None if a pass has no notable fixed cost, or if that has not been measured."""
        self._has_compared_sizes = False
        self._pipeline: Pipeline | None = None
        self._epoch: tuple[Tuner, Choice] | None = None
        self._began = self._probe_at = self._change_s = 0.0
        self._alarmed = False
        self._is_provisional = False
        self._caution = 1.0
        """Doubles with each false alarm."""

    @property
    def speed(self) -> float:
        """Samples per second in full passes; 0.0 before the first measurement."""
        if not self._recent:
            return 0.0
        times = self._sample_times()
        return 1 / (times[-1] if self._slowed else median(times))

    @property
    def _slowed(self) -> bool:
        times = self._sample_times()
        return self._alarmed and times[-1] > median(times) * SUDDEN / 2

    def _sample_times(self) -> list[float]:
        """For each recent timing, the seconds per sample in full passes."""
        return [each.seconds / self._in_full_passes(each.samples, each.passes) for each in self._recent]

    def _in_full_passes(self, samples: float, passes: int | None = None) -> float:
        """The samples that full passes compute in the time that these take."""
        cost = self.pass_cost
        return samples if cost is None else cost.seconds(samples, passes) * cost.speed

    async def measure(self, trainer: Trainer, sizes: Sequence[int]) -> None:
        """Between steps, replace all earlier timings by that of `Trainer.probe`."""
        micros = [_probe_batch(trainer.pipeline, size) for size in sizes]
        seconds = await trainer.probe(micros)
        self._recent.clear()
        self._probe_at = self._world.now() + PROBE_EVERY * max(seconds, self._change_s)
        self._record(trainer.pipeline.amount(micros[-1]), seconds)

    async def measure_alone(self, trainer: Trainer) -> None:
        """The first measurement, if no other member waits for it."""
        if trainer.pipeline.generates:
            return
        micro = trainer.pipeline.micro
        size = self._quick_size(trainer, micro)
        await self._measure_first(trainer, [micro] * MEASURED if size == micro else [max(1, size)])

    async def measure_briefly(self, trainer: Trainer) -> None:
        """What is still unknown, while the others wait. The speed is left to the first step if it would take long, and
        that step can be divided by cost."""
        pipeline = trainer.pipeline
        if pipeline.generates:
            return
        half_share = -(-pipeline.job.batch.size // (2 * len(self._world.members.peers)))
        size = min(pipeline.micro, half_share)
        quick_size = self._quick_size(trainer, size)
        if self._recent:
            await self._measure_fixed_cost(trainer)
        elif pipeline.costs is None or quick_size == size:
            await self._measure_first(trainer, [max(1, quick_size)])

    async def _measure_first(self, trainer: Trainer, sizes: Sequence[int]) -> None:
        """Warm up on a single sample and `measure`. If even that cold pass shows no fixed cost, there is none."""
        cold = await _timed(trainer, _probe_batch(trainer.pipeline, 1))
        await self.measure(trainer, sizes)
        self._has_compared_sizes = self._is_larger_than(cold) and not self._shows_fixed_cost(cold)
        await self._measure_fixed_cost(trainer)

    async def _measure_fixed_cost(self, trainer: Trainer) -> None:
        """Time a single sample, unless that has been done. Only if it shows a fixed cost, time larger passes too."""
        if self._has_compared_sizes or not self._recent:
            return
        full = _full_pass(trainer.pipeline)
        if self._quick_size(trainer, len(full)) < 2:
            return
        single = await _timed(trainer, full[:1])
        if not self._is_larger_than(single):
            self._recent.clear()
            self._record(*await _timed(trainer, full[:GROWTH]))
        if self._shows_fixed_cost(single):
            timings = [single]
            size = 1
            while size < len(full) and timings[-1].seconds < GROWTH * single.seconds:
                size = min(len(full), GROWTH * size)
                timings.append(await _timed(trainer, full[:size]))
            self.pass_cost = PassCost.fitted(timings, len(full))
            self._record(*timings[-1])
        self._has_compared_sizes = True

    def _is_larger_than(self, single: Timing) -> bool:
        """Whether the last timing is of clearly more samples than `single`."""
        return bool(self._recent) and self._recent[-1].samples > NOTABLE**2 * single.samples

    def _shows_fixed_cost(self, single: Timing) -> bool:
        return single.seconds * self.speed >= NOTABLE * single.samples

    def _quick_size(self, trainer: Trainer, most: int) -> int:
        """The samples, up to `most`, that can be timed without a noticeable wait; possibly none."""
        costs = trainer.plan.costs
        budget = CPU_PROBE_FLOPS if self._world.device.type == "cpu" else GPU_PROBE_FLOPS
        return min(most, int(budget / max(1.0, costs.forward_flops + costs.backward_flops)))

    def _record(self, samples: float, seconds: float, passes: int = 1) -> None:
        if samples and seconds > 0:
            self._recent.append(_Record(samples, seconds, passes))

    def begin(self, tuner: Tuner, choice: Choice, *, learns: bool = False, provisional: bool = False) -> None:
        """An epoch begins, for which `tuner` has made `choice`. With `learns`, this member's speed may be unknown until
        its first step or probe. A `provisional` choice is made again once that speed is known."""
        self._is_provisional = provisional
        if self._recent and self._slowed:
            self._recent = deque([self._recent[-1]], maxlen=RECENT)
        elif self._alarmed:
            self._caution *= 2
        latency_s = max((link[0] for link in tuner.links[self._world.me].values()), default=0.0)
        self._change_s = CHANGE_S + CHANGE_LATENCIES * latency_s
        self._alarmed = False
        self._began = self._probe_at = self._world.now()
        is_compared = len(tuner.speeds) > 1 and self._world.me in tuner.speeds
        self._epoch = (tuner, choice) if is_compared and (self._recent or learns) else None

    async def admits(self, trainer: Trainer, t: int) -> bool:
        self._pipeline = trainer.pipeline
        traits = trainer.mixing.traits
        if traits.alone and traits.rests and t < self._excused_until():
            return False
        is_spare = not trainer.shares[trainer.pipeline.route.name]
        if is_spare and (size := self._probe_size(trainer.pipeline.micro)):
            await self.measure(trainer, [size])
        return True

    @contextmanager
    def computing(self, samples: float) -> Generator[None]:
        """Asks for a new epoch if the samples take far too long."""
        if self._epoch is None or not samples or self._alarmed or not self._recent:
            yield
            return
        expected_s = self._in_full_passes(samples) / self.speed
        allowed_s = max(SUDDEN * expected_s, self._epoch[1].step_s) + self._caution * self._change_s
        alarm = self._world.spawn(self._alarm(allowed_s), "pace")
        try:
            yield
        finally:
            alarm.cancel()

    async def after_passes(self, t: int, samples: float, clock: Sequence[float]) -> None:
        passes = max(1, len(clock) - 1)
        self._record(samples, clock[-1] - clock[0], passes)
        if samples and self.pass_cost is not None and self._pipeline is not None:
            _count_fixed_costs(self._pipeline, self.pass_cost, samples, passes)

    def _excused_until(self) -> int:
        """After a sudden slowdown, the first step of the next epoch, if the members have agreed on it; else 0."""
        return (self._world.renew() or 0) if self._alarmed and self._slowed else 0

    def _probe_size(self, micro: int) -> int:
        """The samples that a spare should compute now; mostly none."""
        if self._epoch is None or self._world.now() < self._probe_at:
            return 0
        tuner, choice = self._epoch
        if choice.options is None or choice.period:
            return 0
        received = tuner.step_bytes(choice.options["codec"]) * len(choice.shares)
        if not self._recent:
            return 1
        if window_of(received) * choice.step_s * self.speed < self._in_full_passes(1):  # the others would wait
            return 0
        return max(1, min(micro, int(PROBE_STEPS * choice.step_s * self.speed)))

    async def probe_on_standby(self, trainer: Trainer, t: int) -> None:
        """Call now and then instead of a step, when the others have done `t`."""
        if self._epoch is not None and self._world.now() >= self._probe_at:
            await self.measure(trainer, [max(1, self._quick_size(trainer, trainer.pipeline.micro))])
            self._renew_if_changed(t)

    async def after_step(self, t: int, clock: Sequence[float]) -> None:
        if self._epoch is not None and self._is_provisional and self._recent:
            self._epoch = None
            self._world.renew()
        if t % 3 == 0:
            self._renew_if_changed(t)

    def _renew_if_changed(self, t: int) -> None:
        """Ask for a new epoch if this worker's speed has changed enough."""
        if self._epoch is None or self._world.now() - self._began < PATIENCE * self._change_s:
            return
        (tuner, choice) = self._epoch
        me = self._world.me
        if not self._recent or abs(self.speed - tuner.speeds[me]) <= DEAD_BAND * tuner.speeds[me]:
            return
        gain = tuner.gain(choice, me, self.speed)
        if gain > GAIN and (self._steps - t) * choice.step_s * (1 - 1 / gain) > SUDDEN * self._change_s:
            self._epoch = None
            self._world.renew()

    async def _alarm(self, seconds: float) -> None:
        await self._world.sleep(seconds)
        self._alarmed = True
        self._world.renew()


async def _timed(trainer: Trainer, samples: Sequence[int]) -> Timing:
    return Timing(trainer.pipeline.amount(samples), await trainer.probe([samples]))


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
