"""Makes the loss of a simulated run spike, by multiplying the learning rate of some steps."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field

import pytest

from shoal.core.world import Peer
from shoal.runtime.step.trainer import Trainer


@dataclass
class Spike:
    """In these `steps`, the rate is so many `times` as high until the run has returned `repeats` times.

    Args:
        members: those whose rate it is; empty for all.
        taken: for each step that any worker has begun, its name, the step, the job's rate and its samples.
    """

    steps: range
    times: float
    repeats: int = 1
    members: Collection[Peer] = ()
    taken: list[tuple[Peer, int, float, tuple[int, ...]]] = field(default_factory=list)

    def inject(self, patch: pytest.MonkeyPatch) -> Spike:
        prepare = Trainer._prepare_step

        def prepared(trainer: Trainer, t: int) -> None:
            prepare(trainer, t)
            me = trainer.world.me
            self.taken.append((me, t, trainer._rate(t), tuple(trainer.samples(t))))
            is_due = len(trainer.returns.targets) < self.repeats and me in (self.members or [me])
            if is_due and t in self.steps:
                for block in trainer.blocks:
                    block.lr *= self.times

        patch.setattr(Trainer, "_prepare_step", prepared)
        return self

    def attempts(self, peer: Peer, t: int) -> list[tuple[float, tuple[int, ...]]]:
        """The rate and the samples of each time that `peer` has begun step `t`."""
        return [(rate, samples) for own, step, rate, samples in self.taken if (own, step) == (peer, t)]
