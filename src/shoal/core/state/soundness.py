"""Judges whether a run's model is sound, against the history of its own training loss.

The losses of all workers are averaged over *windows* of steps. A *spike* begins with a window far above the lowest
level so far, and passes with one that is near the recent level again. A spike that does not pass raises an alarm, upon
which the run returns to a checkpoint from before it. Checkpoints store the history, and joiners receive it.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from itertools import pairwise, takewhile
from statistics import median
from typing import Any, Literal

from pydantic import TypeAdapter

from shoal.data import Leases

KEY = "soundness"
FINISHED = "finished"
"""In the metadata of a checkpoint: its `Soundness`, and whether it is a run's result."""
WINDOW = 10
"""The least steps of a window."""
MARGIN = 5
"""A model is sound once these further steps have had a usual loss, and half a window if that is more."""
KEPT_ENTRIES = 8
"""The windows from which the noise is estimated, and the spikes that are remembered."""
LEVEL_WINDOWS = 3
"""The level is the median of so many windows."""
SAMPLE_NOISE = 1.0
"""The standard deviation of one sample's loss that is assumed at least, as a share of the level: a classifier's."""
FAR_DEVIATIONS = 4.0
FAR_SHARE = 0.1
"""A spike exceeds the lowest level by this share of the rise that ``run.divergence_limit`` names, beside the noise:
by a fifth of the level, with the default. On a miniature, a rise of a third has cost 7 % of the final loss."""
NEAR_DEVIATIONS = 2.0
NEAR_SHARE = 0.03
FAR_WINDOWS = 2
SPIKE_WINDOWS = 3
"""A spike does not pass if its second window is still far above the level, or its third is not yet near it."""
LEAST_TARGETS = 8
"""The loss of a run's first step is a level only if it has this many targets."""
RECURRENCE_STEPS = 100
"""A spike recurs unless the model was sound for these steps beyond the last one."""
MOST_TRIES = 4
"""The returns in a row after which a run gives up. Each but the first halves the learning rate."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Returns:
    """A run's returns to earlier checkpoints. The field names are a stored format.

    Args:
        targets: for each return, the last step that it has left valid.
        orders: how many of them a user has ordered.
        tries: how many spikes in a row have led to the last one.
        rate: the factor on the learning rate.
        reached: the step at which the last spike was given up.
        start: the checkpoint that it has led to, as far as those who decided on it knew.
        reason: why it was needed.
        offset: in a fixed order of samples, step t takes those of step t + `offset`.
        skipped: for replicas that draw their samples, those that are not drawn again.
    """

    targets: tuple[int, ...] = ()
    orders: int = 0
    tries: int = 0
    rate: float = 1.0
    reached: int = 0
    start: int = 0
    reason: str = ""
    offset: int = 0
    skipped: Leases = field(default_factory=Leases)

    @property
    def has_given_up(self) -> bool:
        return self.tries > MOST_TRIES

    def last_valid_step(self, other: Returns) -> float:
        """The last step that is valid under both these returns and the `other`; infinite if they are the same."""
        common = len([*takewhile(lambda pair: pair[0] == pair[1], zip(self.targets, other.targets, strict=False))])
        return min((*self.targets[common:], *other.targets[common:]), default=math.inf)

    def after_alarm(self, *, target: int, start: int, reached: int, reason: str, used: Leases) -> Returns:
        """These returns and a further one, which passes over the `used` samples."""
        tries = self.tries + 1 if target < self.reached + RECURRENCE_STEPS else 1
        return Returns(
            targets=(*self.targets, target),
            orders=self.orders,
            tries=tries,
            rate=self.rate / 2 if tries > 1 else self.rate,
            reached=reached,
            start=start,
            reason=reason,
            offset=self.offset + max(0, reached - start),
            skipped=self.skipped | used,
        )

    def after_order(self, step: int) -> Returns:
        """These returns and one that a user has ordered, who then also decides on the learning rate."""
        return Returns(
            targets=(*self.targets, step),
            orders=self.orders + 1,
            reached=step,
            start=step,
            reason="the organiser has resumed the run from an earlier checkpoint",
            offset=self.offset,
        )

    def resumed(self) -> Returns:
        """These returns, for a run that its user resumes. One that has given up begins its tries anew."""
        return replace(self, tries=0, rate=1.0) if self.has_given_up else self


@dataclass(frozen=True, slots=True, kw_only=True)
class Limit:
    """How a job's losses are judged.

    Args:
        factor: ``run.divergence_limit``; 0 leaves them unjudged.
        batch: the samples of a step.
        is_steady: their level depends only on the model. Otherwise a spike needs the whole `factor`.
    """

    factor: float
    batch: int
    is_steady: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class Soundness:
    """The history of a model's training loss. The field names are a stored format.

    Args:
        observed, judged: the steps at which the last losses and the last window have ended.
        sound: the last step after which the model is known to have been sound.
        start: the loss of the first step, until a window has been judged.
        losses: those of the recent windows outside spikes.
        lowest: the lowest level.
        spike: the losses of the windows of the present spike.
        is_alarmed: that spike has not passed.
        passed: for recent spikes that have, the sound steps before and after them.
        open_steps, open_sum: the steps of the unfinished window that have a loss, and the sum of those.
    """

    observed: int = 0
    judged: int = 0
    sound: int = 0
    start: float | None = None
    losses: tuple[float, ...] = ()
    lowest: float | None = None
    spike: tuple[float, ...] = ()
    is_alarmed: bool = False
    passed: tuple[tuple[int, int], ...] = ()
    open_steps: int = 0
    open_sum: float = 0.0
    returns: Returns = field(default_factory=Returns)

    @classmethod
    def trusted(cls, step: int) -> Soundness:
        """An empty history for the model after `step` steps."""
        return cls(observed=step, judged=step, sound=step)

    def is_sound(self, step: int) -> bool:
        """Whether the model after `step` steps is known to have been sound."""
        return step <= self.sound and not any(before < step < after for before, after in self.passed)

    @property
    def standing(self) -> tuple[int, ...]:
        """Orders the records of members that meet. A return counts as far as the spike that it has undone, so it
        prevails over the members that slept through that spike, but not over those that got past it."""
        returns = self.returns
        reach = max(self.sound, returns.reached)
        return returns.orders, reach, len(returns.targets), self.sound, self.observed, self.is_alarmed

    @property
    def alarm(self) -> str:
        """The present spike, for the user."""
        level = self.start if self.lowest is None else self.lowest
        return f"the loss rose from {level:.3g} to {max(self.spike):.3g}, and has not come back"

    def with_start(self, loss: float, targets: float) -> Soundness:
        """With the summed `loss` of a step as its first level, if it has none."""
        is_usable = targets >= LEAST_TARGETS and math.isfinite(loss)
        return replace(self, start=loss / targets) if is_usable and self.start is None and not self.losses else self

    def after(self, done: int, loss: float | None, limit: Limit, *, is_last: bool = False) -> Soundness:
        """This history with the mean `loss` of the further steps up to `done`. None says nothing about the model.

        Args:
            is_last: no step follows, in which a spike could pass.
        """
        steps = done - self.observed
        if self.is_alarmed or steps <= 0:
            return self
        history = replace(self, observed=done)
        if loss is not None and math.isfinite(loss) and limit.factor:
            history = replace(history, open_steps=self.open_steps + steps, open_sum=self.open_sum + steps * loss)
        if done - self.judged < WINDOW and not is_last:
            return history
        closed = replace(history, judged=done, open_steps=0, open_sum=0.0)
        verified = max(self.sound, done - max(MARGIN, (done - self.judged) // 2))
        if not history.open_steps:
            return closed if self.spike else replace(closed, sound=verified)
        mean = float(f"{history.open_sum / history.open_steps:.5g}")
        near, far = self._bounds(history.open_steps * limit.batch, limit)
        if mean > (near if self.spike else far):
            spike = (*self.spike, mean)
            is_lasting = len(spike) >= SPIKE_WINDOWS or (mean > far and (len(spike) >= FAR_WINDOWS or is_last))
            return replace(closed, spike=spike, is_alarmed=is_lasting)
        closed = closed._with_usual(mean)
        is_rising = self.lowest is not None and mean > min(near, (self.lowest + far) / 2)
        if self.spike:
            closed = replace(closed, passed=(*self.passed, (self.sound, verified))[-KEPT_ENTRIES:])
        return closed if is_rising else replace(closed, sound=verified)

    def _with_usual(self, loss: float) -> Soundness:
        """With the `loss` of a window outside a spike."""
        losses = (*self.losses, loss)[-KEPT_ENTRIES:]
        level = median(losses[-LEVEL_WINDOWS:])
        lowest = level if self.lowest is None or len(losses) <= LEVEL_WINDOWS else min(level, self.lowest)
        return replace(self, start=None, losses=losses, lowest=lowest, spike=())

    def _bounds(self, samples: int, limit: Limit) -> tuple[float, float]:
        """The highest loss of a window of `samples` that ends a spike, and the highest that begins none."""
        if self.lowest is None:
            bound = math.inf if self.start is None else self.start + (limit.factor - 1) * max(1.0, abs(self.start))
            return bound, bound
        scale = max(1.0, abs(self.lowest))
        changes = [abs(after - before) for before, after in pairwise(self.losses)]
        least_noise = SAMPLE_NOISE * max(1.0, abs(median(self.losses))) / math.sqrt(samples)
        noise = max(median(changes or [0.0]), least_noise)
        is_steady = limit.is_steady and len(self.losses) >= LEVEL_WINDOWS
        rise = (limit.factor - 1) * scale * (FAR_SHARE if is_steady else 1.0)
        far = self.lowest + rise + FAR_DEVIATIONS * noise
        near = median(self.losses[-LEVEL_WINDOWS:]) + NEAR_SHARE * scale + NEAR_DEVIATIONS * noise
        return min(near, far) if is_steady else far, far

    def at(self, step: int) -> Soundness:
        """This history for a run that goes on after `step` steps. Much later losses say nothing about that model."""
        if step >= self.observed:
            return self
        kept = self if step >= self.observed - 2 * WINDOW else Soundness(passed=self.passed, returns=self.returns)
        spike = kept.spike if step > self.sound else ()
        sound = min(step, self.sound)
        return replace(kept, observed=step, judged=step, sound=sound, spike=spike, open_steps=0, open_sum=0.0)


@dataclass(frozen=True, slots=True, kw_only=True)
class Verdict:
    """What a worker tells the others about the model, so that they can decide on a return.

    Args:
        done: its steps.
        gradients: whether its own are finite; empty if it has computed none in its last epoch. They have
            ``"diverged"`` after ``run.max_bad_steps``.
        failing_since: the first of the steps in a row that it has skipped for that reason.
        checkpoints: the steps of those that it has, if it has found a fault.
    """

    history: Soundness = field(default_factory=Soundness)
    done: int = 0
    gradients: Literal["", "finite", "failing", "diverged"] = ""
    failing_since: int | None = None
    checkpoints: tuple[int, ...] = ()


_SOUNDNESS = TypeAdapter(Soundness)


def as_meta(history: Soundness, *, finished_at: int | None = None) -> dict[str, Any]:
    """The metadata of a checkpoint. The model with which a run has `finished_at` a step is sound."""
    if finished_at is None:
        return {KEY: asdict(history)}
    return {KEY: asdict(replace(history, sound=finished_at, spike=())), FINISHED: True}


def in_meta(meta: Mapping[str, Any]) -> Soundness | None:
    """The inverse of `as_meta`; None if the checkpoint has no such record."""
    return _SOUNDNESS.validate_python(meta[KEY]) if KEY in meta else None


def may_be_result(meta: Mapping[str, Any]) -> bool:
    """Whether a checkpoint is a finished model, or has no record that would say so."""
    return bool(meta.get(FINISHED)) or KEY not in meta
