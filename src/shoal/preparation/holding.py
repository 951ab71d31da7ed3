"""Decides how one machine holds a model: whole, offloaded or in stages, with its weights as published or in nf4.

Of several GPUs, the one that is fastest by itself decides; `shoal.preparation.gpu_choice` then adds those that
help it. Other machines that will join change nothing, except that a host takes no stages if it can train alone.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from importlib.util import find_spec
from typing import Any

from shoal.cluster import Cluster
from shoal.devices.hardware import gpus, shares_host_memory
from shoal.errors import UserError
from shoal.job import Job
from shoal.planners.memory.memory_limits import Memory, Shortage
from shoal.planners.memory.overhead import overhead_of
from shoal.planners.planning import DoesNotFit
from shoal.preparation.arrangement import Arrangement, Arranger
from shoal.preparation.checked_plans import fit_checked
from shoal.preparation.defaults import POOLING
from shoal.preparation.gpu_choice import may_choose, with_launch_times
from shoal.preparation.own_plans import hardware_of, predicted_step_s
from shoal.preparation.precision import with_precision
from shoal.preparation.resources import Resources, less_launcher, offered
from shoal.preparation.slots import Slot, cluster_for, on_this_machine, slots_of, with_main_memory, within_free_memory
from shoal.utils import registry
from shoal.utils.installation import install_command
from shoal.utils.text import count, size

FROZEN = "model.adapt.frozen"
EXACT = f"`--set {FROZEN}=published`"
QUANTISED = f"`--set {FROZEN}=nf4`"
CLEARLY_FASTER = 1.5
"""nf4 raises the loss, so at an equal `_risk` it replaces published weights only if it is this many times as fast."""
BYTES_PER_PARAMETER = 1.75
"""A generous figure for LoRA on nf4: with embeddings in 16 bits, activations and the runtime."""
AMPLE = 4.0
"""With this multiple of the training state's memory, quantising or splitting would free too little to matter."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Decision:
    """How a machine holds the model.

    Args:
        text: what was chosen and why, in one line.
        settings: the job keys that change.
        fits: the machine can train by itself.
        arrangement: None if it cannot, or if no plan was needed to decide.
    """

    text: str
    settings: dict[str, Any] = field(default_factory=dict[str, Any])
    fits: bool = True
    arrangement: Arrangement | None = None


def this_machine(job: Job, workers: int | None, memory_bytes: float | None) -> Cluster:
    """This machine's workers with their free memory. If its GPUs are still to be chosen, each has one."""
    count = len(Slot.here().gpus) if may_choose(workers) or workers is None else workers
    slots = on_this_machine(count or 1)
    return offered(job, within_free_memory(cluster_for(slots)), Resources(memory_bytes=memory_bytes))


class Holder:
    """Chooses among the arrangements of one job."""

    def __init__(self, arranger: Arranger) -> None:
        parameters = [*arranger.model.parameters()]
        self._arranger = arranger
        self._job = arranger.job
        self._model = arranger.model
        self._weight_bytes = sum(parameter.nbytes for parameter in parameters)
        self._state_bytes = self._weight_bytes + 4 * sum(each.nbytes for each in parameters if each.requires_grad)

    def decide_among(
        self, machine: Cluster, *, may_quantise: bool, may_split: bool, hosted: bool, uses_all: bool
    ) -> Decision:
        """As `decide`, for several GPUs of this machine. Whole replicas come first: the model is split only if no card
        can train it, or if it would be offloaded in a run that is not `hosted`, and stages are faster.

        Args:
            uses_all: every card will get a replica, so the smallest decides.
        """
        if self._is_ample(machine):
            return self.decide(machine, may_quantise=may_quantise, may_split=False)
        cards = _each_alone(machine, shares_main_memory=uses_all)
        if uses_all:
            cards = [min(cards, key=lambda card: card.devices[0].memory_bytes)]
        unlike = {hardware_of(card.devices[0]): card for card in cards}
        known = {key: self._timed(card, may_quantise=may_quantise) for key, card in unlike.items()}
        timed = [known[hardware_of(card.devices[0])] for card in cards]
        _, best = min(timed, key=lambda each: each[0])
        is_resident = best.fits and not (best.arrangement and best.arrangement.offloads)
        if not may_split or is_resident or (hosted and best.fits):
            return best
        replicas = len(machine.devices) / len(cards)
        steps_per_s = replicas * sum(1 / step_s for step_s, _ in timed)  # no replicas are faster than that
        stages = self._in_stages(with_launch_times(self._job, machine), may_quantise=may_quantise)
        if stages is None or stages.step_s * steps_per_s >= 1.0:
            return best
        in_nf4 = ", in nf4," if stages.job.model.adapt.frozen != self._job.model.adapt.frozen else ""
        weights = f"{size(self._weight_bytes)} of weights are too much for one GPU"
        return self._decision(stages, f"{weights}, so{in_nf4} they {_how(stages, machine)}")

    def _timed(self, card: Cluster, *, may_quantise: bool) -> tuple[float, Decision]:
        """The step of one GPU by itself, which is infinite if the model does not fit, and its decision."""
        decision = self.decide(card, may_quantise=may_quantise, may_split=False)
        arrangement = decision.arrangement
        if arrangement is None and decision.fits:
            arrangement = self._arranger.whole(self._job, card)
        if arrangement is None:
            return math.inf, decision
        return predicted_step_s(arrangement.job, arrangement.plan, with_launch_times(self._job, card)), decision

    def _in_stages(self, machine: Cluster, *, may_quantise: bool) -> Arrangement | None:
        """With the published weights if they fit."""
        jobs = [self._job, self._job.with_values({FROZEN: "nf4"})] if may_quantise else [self._job]
        for job in jobs:
            with suppress(UserError):  # not every model can be cut
                if (stages := self._arranger.in_stages(job, machine)) is not None:
                    return stages
        return None

    def _is_ample(self, machine: Cluster) -> bool:
        memory = Memory(less_launcher(machine), overhead_of(self._job, machine, self._model))
        return AMPLE * self._state_bytes <= min(map(memory.capacity, machine.peers))

    def decide(self, machine: Cluster, *, may_quantise: bool, may_split: bool, precision: str = "") -> Decision:
        """The published weights, unless they do not fit, a GPU would have to offload, or nf4 is clearly faster.

        Args:
            precision: of the devices, unless they are those of this machine.

        Raises:
            UserError: the job cannot be planned, for another reason than memory.
        """
        weights = f"{size(self._weight_bytes)} of weights"
        if self._is_ample(machine):
            return Decision(text=f"{weights} fit {_place(machine)}")
        memory = Memory(less_launcher(machine), overhead_of(self._job, machine, self._model))
        capacities = [memory.capacity(peer) for peer in machine.peers]
        may_split = may_split and len(machine.peers) > 1
        on_gpu = machine.devices[0].kind != "cpu"

        def best(job: Job) -> Arrangement | None:
            candidates = self._candidates(job, machine, precision, may_split=may_split)
            return min(candidates, key=lambda each: (_risk(each, machine), each.step_s), default=None)

        would_stream = self._state_bytes > (sum(capacities) if may_split else min(capacities))
        prefers_nf4 = on_gpu and may_quantise and would_stream  # planning takes seconds
        published = None if prefers_nf4 else best(self._job)
        quantised = None
        if may_quantise and (published is None or self._might_be_beaten(published, machine)):
            quantised = best(self._job.with_values({FROZEN: "nf4"}))
        if prefers_nf4 and quantised is None:  # dequantising needs working memory
            published = best(self._job)
        if published is not None and (quantised is None or not _is_better(quantised, published, machine)):
            other = ""
            if may_quantise and not prefers_nf4:
                gain = "would not be much faster" if published.is_constrained else "needs less memory"
                other = f"; {QUANTISED} {gain}"
            return self._decision(published, f"{weights} {_how(published, machine)}{other}")
        if quantised is None:
            return Decision(
                text=f"{weights} are too much for this machine alone; only a pool can hold them", fits=False
            )
        if published is not None and _risk(quantised, machine) == _risk(published, machine):
            speed_up = published.step_s / quantised.step_s
            reason = f"{speed_up:.1f} times as fast as if {weights} {_how(published, machine)}"
        else:
            reason = f"{weights} are too much for {'the GPU' if on_gpu else 'this machine'}"
        parts = [reason, f"in nf4 they {_how(quantised, machine)}"]
        if published is not None:
            parts.append(f"{EXACT} keeps them exact")
        elif on_gpu and not shares_host_memory(machine.devices[0].kind):
            parts.append(self._exact_hint(memory, machine.devices[0].name))
        return self._decision(quantised, "; ".join([*parts, *kernel_hints(machine.devices[0].kind)]))

    def last_resort(self, machine: Cluster, *, may_quantise: bool) -> Decision:
        """For a model that `decide` leaves to a pool, if nobody will join. Such a run needs a little less memory.

        Raises:
            UserError: that is still too much.
        """
        settings = {FROZEN: "nf4"} if may_quantise else {}
        job = self._job.with_values(settings)
        if has_several_gpus(machine):
            machine = max(_each_alone(machine, shares_main_memory=False), key=lambda card: card.devices[0].memory_bytes)
        try:
            fit_checked(with_precision(job, machine, slots_of(machine)), machine)
        except UserError as error:
            cause = error if isinstance(error, DoesNotFit) else error.__cause__
            if isinstance(cause, DoesNotFit):
                raise self._refusal(job, machine, cause.shortage) from error
            raise
        text = f"{size(self._weight_bytes)} of weights only just fit this machine, in nf4, and not with --host"
        return Decision(text=text, settings=settings)

    def _refusal(self, job: Job, machine: Cluster, shortage: Shortage) -> UserError:
        on_gpu = machine.devices[0].kind != "cpu"
        what = {"device": "GPU memory" if on_gpu else "memory", "host": "main memory"}.get(
            shortage.what, "room to offload"
        )
        problem = f"training it needs {size(shortage.lacking)} more {what} than is free here"
        fixes = ["close other programs"]
        if shares_host_memory(machine.devices[0].kind):
            is_within_reach = any(shortage.held < gpu.memory_bytes for gpu in gpus())
            fixes = ["allow more with --memory"] if is_within_reach else []
        if job.model.adapt.name != "lora":
            fixes.append("train adapters with `--set model.adapt.name=lora`")
        elif job.model.adapt.frozen != "nf4":
            fixes.append(f"quantise it with {QUANTISED}")
        if not job.data.private:
            fixes.append("pool memory with friends (--host)")
        parameters = min(device.memory_bytes for device in machine.devices) / BYTES_PER_PARAMETER
        most = f"{parameters / 1e9:.1f} billion" if parameters >= 1e9 else count(parameters)
        smaller = f"take a model of at most {most} parameters"
        hint = f"{', '.join(fixes)}, or {smaller}" if fixes else smaller
        return UserError(problem, key="MODEL", value=job.model.pretrained, hint=hint)

    def _exact_hint(self, memory: Memory, peer: str) -> str:
        """How a GPU that cannot hold the published weights could train them."""
        lacking = self._state_bytes - memory.room_below(peer)
        if lacking > 0:
            return f"with {size(lacking)} more main memory, {EXACT} would stream them exactly"
        return f"{EXACT} streams them exactly, from main memory"

    def _might_be_beaten(self, arrangement: Arrangement, machine: Cluster) -> bool:
        """No plan is faster than the bare passes on all devices. Planning takes seconds, so this is checked first."""
        costs = arrangement.plan.costs
        flops = self._job.batch.size * (costs.forward_flops + costs.backward_flops)
        least_s = flops / sum(device.flops for device in machine.devices)
        is_slow = arrangement.is_constrained and arrangement.step_s >= CLEARLY_FASTER * least_s
        return is_slow or _risk(arrangement, machine) > 0

    def _candidates(self, job: Job, machine: Cluster, precision: str, *, may_split: bool) -> Iterator[Arrangement]:
        if (whole := self._arranger.whole(job, machine, precision)) is not None:
            yield whole
        if may_split and (whole is None or whole.offloads):
            with suppress(UserError):  # not every model can be cut
                if (stages := self._arranger.in_stages(job, machine)) is not None:
                    yield stages

    def _decision(self, chosen: Arrangement, text: str) -> Decision:
        settings: dict[str, Any] = {}
        if chosen.job.model.adapt.frozen != self._job.model.adapt.frozen:
            settings[FROZEN] = chosen.job.model.adapt.frozen
        if chosen.job.plan.name != self._job.plan.name:
            settings["plan.name"] = chosen.job.plan.name
        return Decision(text=text, settings=settings, arrangement=chosen)


def has_several_gpus(machine: Cluster) -> bool:
    return len(machine.devices) > 1 and machine.devices[0].kind != "cpu"


def _each_alone(machine: Cluster, *, shares_main_memory: bool) -> list[Cluster]:
    """For each GPU of this `machine`, a cluster of only that one."""
    main_bytes = sum(device.below_bytes for device in machine.devices)
    if shares_main_memory:
        main_bytes /= len(machine.devices)
    cards = []
    for device, slot in zip(machine.devices, slots_of(machine), strict=True):
        assert slot.gpu is not None
        alone = replace(device, below_bytes=main_bytes, gpu=slot.gpu.name)
        cards.append(with_main_memory(replace(machine, devices=(alone,)), main_bytes))
    return cards


def kernel_hints(kind: str) -> list[str]:
    """What would make nf4 faster on a device of this kind."""
    if kind != "cuda" or find_spec("bitsandbytes") is not None:
        return []
    return [f"`{install_command('bitsandbytes')}` makes nf4 faster"]


def _risk(arrangement: Arrangement, machine: Cluster) -> int:
    """0 if everything stays on the GPUs, 1 if activations leave them, 2 if weights do.

    Training with all tensors on the card is common practice, whereas offloading depends on the bus, the driver and the
    operating system. A CPU's offloading has been measured, so only its time counts.
    """
    if machine.devices[0].kind == "cpu":
        return 0
    return int(arrangement.offloads) + int(_streams(arrangement))


def _is_better(quantised: Arrangement, published: Arrangement, machine: Cluster) -> bool:
    quantised_rank = _risk(quantised, machine), CLEARLY_FASTER * quantised.step_s
    return quantised_rank <= (_risk(published, machine), published.step_s)


def _streams(arrangement: Arrangement) -> bool:
    return any(registry.split(segment.memory)[0] == "window" for segment in arrangement.segments)


def _place(machine: Cluster) -> str:
    if machine.devices[0].kind == "cpu":
        return "in memory"
    return "on the GPU" if len(machine.devices) == 1 else "on each GPU"


def _how(arrangement: Arrangement, machine: Cluster) -> str:
    """What happens to the weights."""
    on_cpu = machine.devices[0].kind == "cpu"
    below = "disk" if on_cpu else "main memory"
    if _streams(arrangement):
        return f"stream from {below}"
    if arrangement.offloads:
        return f"fit {_place(machine)} with activations offloaded to {below}"
    if arrangement.job.plan.name != POOLING:
        return f"fit {_place(machine)}"
    return f"are divided among the {'workers' if on_cpu else 'GPUs'}"
