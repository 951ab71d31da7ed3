"""Keeps a faulty member's losses out of the sums of a group that streams deltas.

Members train and evaluate on different samples, so their losses may differ widely. In each evaluation all workers
therefore also compute the *probe*: the loss of one common sample on the agreed weights. Only rounding separates the
probes of sound members.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from statistics import median_low
from typing import NamedTuple

from torch import nn

from shoal.core.plan import Plan
from shoal.core.world import Peer
from shoal.devices.gpu import Number, total
from shoal.mixing.capabilities import rounds_of
from shoal.mixing.deltas.group_rule import SMALLEST_GROUP
from shoal.runtime.step.pipeline import Pipeline
from shoal.runtime.step.setup import Parts

ROUNDING_SHARE = 0.05
ROUNDING_LOSS = 0.5
"""Probes agree within this share, plus this amount over the root of their targets. Devices compute in 16 or 32 bits."""
REPEATED_SHARE = 1e-3
"""A loss without randomness changes by less than this share when one device computes it again."""
HIGHEST_MULTIPLE = 3.0
"""A member's training loss counts up to this multiple of the others', or of 1 if that is more."""


class Probe(NamedTuple):
    """A member's mean `loss` for the common sample, on the agreed weights of this `version`. Without `targets` it says
    nothing. `is_random` is 1 if another pass gives another loss."""

    loss: float = 0.0
    targets: float = 0.0
    version: float = 0.0
    is_random: float = 0.0


def has_majority(plan: Plan, parts: Parts) -> bool:
    """Whether three or more machines of an elastic run stream deltas."""
    if not parts.trainer.world.open or rounds_of(parts.mixing) is None:
        return False
    return len({*_machines(plan).values()}) >= SMALLEST_GROUP


class CrossCheck:
    """One worker's probes in one membership epoch."""

    def __init__(self, plan: Plan, parts: Parts) -> None:
        self._machines = _machines(plan)
        self._parts = parts
        self._is_random: bool | None = None

    @classmethod
    def of(cls, plan: Plan, parts: Parts) -> CrossCheck | None:
        """None without a majority, or if the members evaluate generated answers or use each other's experts."""
        can_probe = parts.trainer.holds_whole_model and not parts.trainer.pipeline.generates
        return cls(plan, parts) if can_probe and has_majority(plan, parts) else None

    async def probe(self, done: int, model: nn.Module, *, own_loss: float) -> Probe:
        """This worker's probe in the evaluation after `done` steps. `own_loss` is its sum of losses in that."""
        pipeline = self._parts.trainer.pipeline
        if pipeline.world.me not in self._machines:
            return Probe()
        loss, targets = await _sample_loss(pipeline, model, done, attempt=0)
        if not targets or (math.isfinite(own_loss) and not math.isfinite(loss)):  # float16 may overflow on one sample
            return Probe()
        if self._is_random is None:
            again, _ = await _sample_loss(pipeline, model, done, attempt=1)
            self._is_random = not math.isclose(again, loss, rel_tol=REPEATED_SHARE)
        return Probe(loss / targets, targets, self._parts.blocks[0].shared_version, float(self._is_random))

    def judge(self, probes: Mapping[Peer, Probe]) -> dict[Peer, str]:
        """Member whose probe is wrong → a note for the user. It is also recorded as a suspect."""
        if (usual := majority_probe(probes, self._machines)) is None:
            return {}
        rounds = rounds_of(self._parts.mixing)
        assert rounds is not None
        notes: dict[Peer, str] = {}
        for peer, probe in probes.items():
            if not probe.targets or probe.version != usual.version:
                continue
            is_wrong = not _agrees(probe, usual)
            rounds.bounds.suspicion.count_loss(peer, is_wrong=is_wrong)
            if is_wrong:
                notes[peer] = (
                    f"{peer} computes a loss of {probe.loss:.3g} where most get {usual.loss:.3g} from the same weights"
                    " and sample, and is left out of the evaluation"
                )
        return notes


def majority_probe(probes: Mapping[Peer, Probe], machines: Mapping[Peer, object]) -> Probe | None:
    """One with which most machines agree, if there is any. A member that has stalled evaluates later weights."""
    usable = {
        peer: probe
        for peer, probe in probes.items()
        if peer in machines and probe.targets and not probe.is_random and math.isfinite(probe.loss)
    }

    def support(probe: Probe) -> int:
        return len({machines[peer] for peer, other in usable.items() if _agrees(other, probe)})

    usual = max(usable.values(), key=support, default=None)
    return usual if usual is not None and 2 * support(usual) > len({*machines.values()}) else None


def highest_loss(usual: float) -> float:
    """The highest training loss that other data could explain, if most members have the `usual` one."""
    return usual + (HIGHEST_MULTIPLE - 1) * max(1.0, abs(usual))


def bounded_mean(sums: Sequence[tuple[float, float]]) -> float | None:
    """The mean training loss from the members' sums of losses and targets, without those that are far above most."""
    means = [loss / targets if math.isfinite(loss) else math.inf for loss, targets in sums if targets]
    if not means:
        return None
    limit = highest_loss(median_low(means))
    sound = [(loss, targets) for loss, targets in sums if targets and loss / targets <= limit] or sums
    return sum(loss for loss, _ in sound) / sum(targets for _, targets in sound)


def _agrees(probe: Probe, usual: Probe) -> bool:
    tolerance = ROUNDING_SHARE * abs(usual.loss) + ROUNDING_LOSS / math.sqrt(usual.targets)
    return probe.version == usual.version and abs(probe.loss - usual.loss) <= tolerance


def _machines(plan: Plan) -> dict[Peer, object]:
    """Worker with samples → its machine."""
    return {peer: plan.island.get(peer, peer) for peer, share in plan.shares.items() if share}


async def _sample_loss(pipeline: Pipeline, model: nn.Module, done: int, *, attempt: int) -> tuple[float, float]:
    """The sum of losses and the targets of the common sample. Each `attempt` has its own random numbers."""
    assert pipeline.loaded is not None
    (stage,) = pipeline.stages.values()
    sample = done % len(pipeline.loaded.corpus.held_out)

    def compute() -> tuple[Number, Number]:
        inputs = pipeline.inputs(stage, range(sample, sample + 1), 0, attempt, train=False)
        outputs = pipeline.evaluate(stage, {}, inputs, model, counted=False)
        return Number(outputs[stage.loss]), Number(outputs[stage.weight])

    work = replace(stage.work("F", 1, "evaluate"), slow=True, seed=("probe", attempt))
    loss, targets = await pipeline.world.run(compute, work)
    return total([loss]), total([targets])
