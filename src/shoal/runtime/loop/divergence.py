"""Watches a run's losses and gradients, and decides when it returns to a sound checkpoint.

`shoal.core.state.soundness` has the rules for the losses. To return, every worker ends its run with `GoingBack`, and
resumes it in the same process.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from statistics import median_high, median_low
from typing import Any, NamedTuple

from shoal.core.plan import Plan
from shoal.core.state import Gate, soundness
from shoal.core.state.soundness import MARGIN, RECURRENCE_STEPS, Limit, Returns, Soundness, Verdict
from shoal.core.world import Peer
from shoal.data import Leases
from shoal.errors import Diverged
from shoal.job import Job
from shoal.runtime.loop import returns
from shoal.runtime.loop.folder import RunFolder
from shoal.runtime.step.meter import Tally
from shoal.utils.text import plural

EXACT_MIXINGS = ("all-reduce", "direct-all-reduce")
FAILING_STEPS = 2
"""A model is in doubt once so many steps in a row had gradients that are not finite."""
NOT_FINITE = "the gradients are no longer finite"
FAILED_ALONE = "only this machine's gradients are no longer finite: it drops its model, and takes that of the others"


class Losses(NamedTuple):
    """A worker's sums since its last progress report, those of its first step, and two counts of its watch."""

    loss: float
    weight: float
    first_loss: float
    first_weight: float
    failed_steps: float
    scored_steps: float

    @property
    def is_failing(self) -> bool:
        """One failure suffices if the worker does not know the loss of the step before."""
        return self.failed_steps >= min(FAILING_STEPS, max(1, self.scored_steps))


class SoundnessWatch:
    """One worker's knowledge of whether the run's model is sound. It outlasts returns.

    Args:
        can_return: False for a shared script, whose model is its user's own.
    """

    def __init__(self, folder: RunFolder | None, *, can_return: bool = True) -> None:
        self._folder = folder
        self._can_return = can_return
        self.history = Soundness(returns=Returns() if folder is None else returns.stored(folder).resumed())
        self.has_returned = False
        """Whether this process has gone back."""
        self._probation_steps = 0
        """The finite steps that this worker owes since it has last failed alone."""
        self._forget_gradients()

    def _forget_gradients(self) -> None:
        self.failure: Diverged | None = None
        """This worker's gradients have not been finite for ``run.max_bad_steps``."""
        self.is_failure_common = False
        """The same holds for most workers, all of which know that."""
        self.pending: Soundness | None = None
        """The history with which this worker is about to go back."""
        self._failing_since: int | None = None
        self.failed_steps = 0
        """The latest steps in a row whose loss or gradient was not finite at this worker."""
        self.scored_steps = 0
        """The latest steps in a row of the present epoch in which it had a loss."""
        self._has_computed = False
        """Whether it has had samples in the present epoch."""

    @property
    def returns(self) -> Returns:
        return self.history.returns

    @property
    def is_alarmed(self) -> bool:
        return self.history.is_alarmed or self.failure is not None

    def restore(self, step: int, meta: Mapping[str, Any]) -> None:
        """The checkpoint of `step` has been loaded. One that a return has led to is sound."""
        history = soundness.in_meta(meta) or Soundness.trusted(step)
        if history.returns.targets != self.returns.targets:
            history = replace(history.at(step), sound=step, spike=(), is_alarmed=False)
        self.history = replace(history, returns=self.returns)

    def adopt(self, history: Soundness) -> None:
        """Take another member's history, whose returns have undone nothing of this one's model."""
        if history.returns != self.returns and self._folder is not None:
            returns.record(self._folder, history.returns)
        self.history = history

    def begin_epoch(self, step: int) -> None:
        self.history = self.history.at(step)
        self.scored_steps = 0
        self._has_computed = False

    # ------------------------------------------------------------------------------------------------- while training

    def defers(self, error: Diverged) -> bool:
        """For `Gate.defers`. No return can help a model that has failed from step 0 on."""
        if self._can_return and self._failing_since != 0:
            self.failure = self.failure or error
        return self.failure is not None

    def observe_step(self, t: int, tally: Tally, gate: Gate, *, has_samples: bool) -> None:
        """Count step `t`. An algorithm may leave a gradient out before the `gate` sees it, so the loss counts too."""
        has_failed = gate.failed_steps > 0 or not (math.isfinite(tally.loss) or gate.expects_overflow)
        self.scored_steps = self.scored_steps + 1 if tally.weight else 0
        self.failed_steps = self.failed_steps + 1 if has_failed else 0
        self._has_computed = self._has_computed or has_samples
        if has_samples and not has_failed:
            self._probation_steps = max(0, self._probation_steps - 1)
        if self._probation_steps and self.failed_steps >= FAILING_STEPS:  # the others may be skipping these steps too
            self.failure = self.failure or Diverged(f"at step {t}: {NOT_FINITE}, for the second time")
        is_skipped = gate.decided is not None and not gate.decided[1]
        if not (has_failed or is_skipped):
            self._failing_since = None
        elif self._failing_since is None:
            self._failing_since = t

    def observe_losses(self, done: int, rows: Sequence[Losses], job: Job, *, is_judged: bool, is_elastic: bool) -> None:
        """Count all workers' losses up to step `done`. In an elastic run their median counts, so that neither a faulty
        member nor one member's data decides. It leaves out members whose losses are from before their present role.
        A tie raises an alarm only at the last step, since no later one can settle it, and never between two members.

        Args:
            is_judged: False if the task's loss says nothing about the model.
        """
        active = [row for row in rows if row.weight]
        if not active or not self._can_return:
            return
        total = Losses(*map(sum, zip(*active, strict=True)))
        losses = [total.loss / total.weight]
        if is_elastic:
            active = [row for row in active if row.scored_steps] or active
            losses = [_ordered(row.loss / row.weight) for row in active]
        failed_steps = median_low(row.failed_steps for row in active)
        limit = Limit(
            factor=job.run.divergence_limit if is_judged else 0.0, batch=job.batch.size, is_steady=not job.data.private
        )
        is_last = done >= job.run.steps
        before = self.history.with_start(total.first_loss, total.first_weight)
        optimistic = before.after(done, median_low(losses), limit, is_last=is_last)
        pessimistic = before.after(done, median_high(losses), limit, is_last=is_last)
        self.history = pessimistic if is_last and len(losses) > 2 else optimistic
        if pessimistic.spike:  # a joiner may have older weights
            self.history = replace(self.history, sound=before.sound)
        if median_low(row.is_failing for row in active):
            self.history = replace(self.history, sound=before.sound)
            if is_last or failed_steps >= job.run.max_bad_steps:
                self.failure = self.failure or Diverged(f"at step {done}: {NOT_FINITE}")
                self.is_failure_common = True

    # -------------------------------------------------------------------------------------------------------- deciding

    def verdict(self, done: int) -> Verdict:
        verdict = Verdict(history=self.history, done=done, gradients="finite" if self._has_computed else "")
        if self.failure is not None:
            verdict = replace(verdict, gradients="diverged", failing_since=self._failing_since)
        elif self._has_computed and self.failed_steps >= FAILING_STEPS:
            verdict = replace(verdict, gradients="failing", failing_since=self._failing_since)
        if self._folder is not None and (self.is_alarmed or verdict.gradients == "failing"):
            verdict = replace(verdict, checkpoints=returns.checkpoint_steps(self._folder))
        return verdict

    def fail_alone(self, *, has_own_folder: bool, can_retry: bool) -> None:
        """The others go on, so this worker's failure, if any, is its own. It keeps no checkpoint that the failure has
        spoilt. Local steps can spoil a single replica, so it first goes back alone, and then takes the others' model.

        Raises:
            Diverged: the failure has recurred, or there is no time for another try.
        """
        if self.is_failure_common and not self.failed_steps:  # of members that have left since
            self.failure = None
        self.is_failure_common = False
        if self.failure is None:
            return
        if has_own_folder and self._folder is not None and self._failing_since is not None:
            returns.remove_unsound(self._folder, Soundness.trusted(self._failing_since - MARGIN))
        if self._probation_steps or not can_retry:
            raise self.failure
        self._probation_steps = RECURRENCE_STEPS
        self.pending = self.history

    def go_back(self, job: Job, plan: Plan) -> None:
        """Carry out the `pending` return in the run folder.

        Raises:
            Diverged: the run gives up.
        """
        history = self.pending
        assert history is not None
        decided = history.returns
        if self._folder is not None:
            returns.record(self._folder, decided)
            if history.passed:
                returns.remove_unsound(self._folder, history)
        if decided.has_given_up:
            kept = f"the checkpoint of step {decided.start} is sound" if decided.start else "no checkpoint was sound"
            problem = f"{self.failure or decided.reason}, also after {plural(decided.tries - 1, 'return')}"
            raise Diverged(f"{problem}; {likely_cause(job, plan)}; {kept}")
        self.history = Soundness(returns=decided)
        self.has_returned = True
        self._forget_gradients()


def _ordered(loss: float) -> float:
    """`loss`, or infinity instead of NaN, which cannot be sorted."""
    return math.inf if math.isnan(loss) else loss


def prevailing(verdicts: Mapping[Peer, Verdict]) -> Soundness:
    """The history that all these workers go on with."""
    return max((verdict.history for verdict in verdicts.values()), key=lambda history: history.standing)


def after_alarm(verdicts: Mapping[Peer, Verdict], used: Callable[[], Leases], *, is_elastic: bool) -> Soundness | None:
    """The `prevailing` history with a further return, if one is needed. In an elastic run, gradients that are not
    finite need one only if they are those of most workers that have come as far.

    Args:
        used: gives the samples that have been drawn.
    """
    history = prevailing(verdicts)
    current = [each for each in verdicts.values() if each.history.returns.targets == history.returns.targets]
    failing = [each for each in current if each.gradients in ("failing", "diverged")]
    onset = min((each.done if each.failing_since is None else each.failing_since for each in failing), default=0)
    finite = [each for each in current if each.gradients == "finite" and each.done >= onset]
    is_common = not is_elastic or len(failing) > len(finite)
    has_failed = is_common and any(each.gradients == "diverged" for each in failing)
    if not history.is_alarmed and not has_failed:
        return None
    onsets = [each.failing_since for each in failing if has_failed and each.failing_since is not None]
    history = replace(history, sound=min([history.sound, *onsets]))
    sound = [step for each in current for step in each.checkpoints if history.is_sound(step)]
    decided = history.returns.after_alarm(
        target=history.sound,
        start=max(sound, default=0),
        reached=history.judged if history.is_alarmed else max(onsets, default=history.judged) + soundness.WINDOW,
        reason=history.alarm if history.is_alarmed else NOT_FINITE,
        used=used(),
    )
    return replace(history, returns=decided)


def return_text(decided: Returns) -> str:
    """Tells the user about the last of these returns."""
    place = f"the checkpoint of step {decided.start}" if decided.start else "step 0"
    text = f"{decided.reason}: going back to {place}"
    if decided.tries:
        text += ", and on with other samples"
    if decided.tries > 1:
        text += f" and {decided.rate:g} times the learning rate"
    return text


def likely_cause(job: Job, plan: Plan) -> str:
    """The settings that make a run diverge, the likeliest first."""
    options = job.mixing.extra
    rate = f"optimizer.lr = {job.optimizer.lr:g}, which may be too high"
    if options.get("privacy"):
        return f"the likely cause is the noise of mixing.privacy, or else {rate}"
    if plan.codecs and job.compress.name not in ("auto", "zstd"):
        return f'the likely cause is compress.name = "{job.compress.name}", or else {rate}'
    if options.get("codec", "none") != "none":
        return f'the likely cause is mixing.codec = "{options["codec"]}", or else {rate}'
    if job.mixing.name not in EXACT_MIXINGS and job.mixing.policy is None and len(plan.routes) > 1:
        return f'the likely cause is {rate} for mixing.name = "{job.mixing.name}"'
    return f"the likely cause is {rate}"
