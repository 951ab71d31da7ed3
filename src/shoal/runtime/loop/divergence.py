"""Stops a run whose loss stays far above its starting value. The `Gate` only notices what is not finite."""

from __future__ import annotations

import math
from collections import deque

from shoal.core.plan import Plan
from shoal.core.world import Peer
from shoal.errors import Diverged
from shoal.job import Job
from shoal.runtime.step.meter import Tally

WINDOW = 30
STEPS_ABOVE = 20
"""The loss must exceed the limit in this many of the last `WINDOW` steps, so that a run can recover from a spike."""
LEAST_TARGETS = 8
"""The starting value is the mean of the first steps that together have this many targets."""
EXACT_MIXINGS = ("all-reduce", "direct-all-reduce")


class DivergenceCheck:
    """Watches the losses of one worker's own samples."""

    def __init__(self) -> None:
        self._start = Tally()
        self._above = deque[bool](maxlen=WINDOW)

    def observe(self, tally: Tally, t: int, me: Peer, job: Job, plan: Plan) -> None:
        """Count step `t`.

        Raises:
            Diverged: the loss has been above ``run.divergence_limit`` for too long.
        """
        loss = tally.mean()
        factor = job.run.divergence_limit
        if not factor or loss is None or not math.isfinite(loss):
            return
        start = self._start.mean()
        if start is None or self._start.weight < LEAST_TARGETS:
            self._start.add(tally.loss, tally.weight)
            return
        limit = start + (factor - 1) * max(1.0, abs(start))
        self._above.append(loss > limit)
        if sum(self._above) >= STEPS_ABOVE:
            steps = f"{STEPS_ABOVE} of the last {len(self._above)} steps"
            problem = f"the loss began at {start:.3g} and was above {limit:.3g} in {steps} (now {loss:.3g})"
            raise Diverged(f"peer {me!r} at step {t}: {problem}; {likely_cause(job, plan)}")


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
