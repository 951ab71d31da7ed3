"""Decides how one machine holds a model: whole, offloaded or in stages, with its weights as published or in nf4.

The decision is the same whether or not other machines will join.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

from shoal.cluster import Cluster
from shoal.cluster.cards import find_card
from shoal.errors import UserError
from shoal.job import Job
from shoal.planners._memory import Memory
from shoal.planners._overhead import overhead_of
from shoal.runtime.launch.preparation.arrangement import Arrangement, Arranger
from shoal.runtime.launch.preparation.defaults import POOLING
from shoal.runtime.launch.preparation.resources import Resources, less_launcher, offered
from shoal.runtime.launch.preparation.slots import Slot, cluster_for, on_this_machine, within_free_memory
from shoal.utils import registry
from shoal.utils.devices import shares_host_memory
from shoal.utils.text import size

FROZEN = "model.adapt.frozen"
CLEARLY_FASTER = 1.5
"""nf4 raises the loss, so it replaces published weights that can be trained only if it is this many times as fast."""
AMPLE = 4.0
"""With this multiple of the training state's memory, quantising or splitting would free too little to matter."""
KERNEL_HINT = "the `bitsandbytes` extra makes nf4 faster"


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
    """This machine's workers with their free memory, and with their published speeds if those are known."""
    here = Slot.here()
    slots = on_this_machine(workers or len(here.gpus) or 1)
    cluster = offered(job, within_free_memory(cluster_for(slots)), Resources(memory_bytes=memory_bytes))
    devices = [*cluster.devices]
    for index, slot in enumerate(slots):
        if slot.gpu is not None and (card := find_card(slot.gpu.model)) is not None:
            devices[index] = replace(devices[index], flops=card.flops)
    hosts = cluster.hosts
    if here.gpus and here.memory_bytes and not shares_host_memory(here.gpus[0].kind):
        hosts = {
            name: replace(host, memory_bytes=here.memory_bytes, memory_assumed=False) for name, host in hosts.items()
        }
    return replace(cluster, devices=tuple(devices), hosts=hosts)


class Holder:
    """Chooses among the arrangements of one job."""

    def __init__(self, arranger: Arranger) -> None:
        parameters = [*arranger.model.parameters()]
        self._arranger = arranger
        self._job = arranger.job
        self._model = arranger.model
        self._weight_bytes = sum(parameter.nbytes for parameter in parameters)
        self._state_bytes = self._weight_bytes + 4 * sum(each.nbytes for each in parameters if each.requires_grad)

    def decide(self, machine: Cluster, *, may_quantise: bool, may_split: bool, precision: str = "") -> Decision:
        """The published weights in the fastest way that fits, unless none does or nf4 is clearly faster.

        Args:
            precision: of the devices, unless they are those of this machine.

        Raises:
            UserError: the job cannot be planned, for another reason than memory.
        """
        weights = f"{size(self._weight_bytes)} of weights"
        if self._is_ample(machine):
            return Decision(text=f"{weights} fit {_place(machine)}")

        def fastest(job: Job) -> Arrangement | None:
            candidates = self._candidates(job, machine, precision, may_split=may_split and len(machine.devices) > 1)
            return min(candidates, key=lambda candidate: candidate.step_s, default=None)

        published = fastest(self._job)
        quantised = None
        if may_quantise and (published is None or self._might_be_clearly_beaten(published, machine)):
            quantised = fastest(self._job.with_values({FROZEN: "nf4"}))
        if published is not None and (quantised is None or published.step_s < CLEARLY_FASTER * quantised.step_s):
            comparison = "; nf4 would not be much faster" if may_quantise and published.is_constrained else ""
            return self._decision(published, f"{weights} {_how(published, machine)}{comparison}")
        if quantised is None:
            return Decision(
                text=f"{weights} are too much for this machine alone; only a pool can hold them", fits=False
            )
        if published is None:
            reason = f"{weights} are too much for this machine"
        else:
            reason = (
                f"{published.step_s / quantised.step_s:.1f} times as fast as if {weights} {_how(published, machine)}"
            )
        hint = f"; {KERNEL_HINT}" if machine.devices[0].kind == "cuda" else ""
        return self._decision(quantised, f"{reason}; in nf4 they {_how(quantised, machine)}{hint}")

    def _is_ample(self, machine: Cluster) -> bool:
        memory = Memory(less_launcher(machine), overhead_of(self._job, machine, self._model))
        return AMPLE * self._state_bytes <= min(map(memory.capacity, machine.peers))

    def _might_be_clearly_beaten(self, arrangement: Arrangement, machine: Cluster) -> bool:
        """No plan is faster than the bare passes on all devices. Planning takes seconds, so this is checked first."""
        costs = arrangement.plan.costs
        flops = self._job.batch.size * (costs.forward_flops + costs.backward_flops)
        least_s = flops / sum(device.flops for device in machine.devices)
        return arrangement.is_constrained and arrangement.step_s >= CLEARLY_FASTER * least_s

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


def _place(machine: Cluster) -> str:
    if machine.devices[0].kind == "cpu":
        return "in memory"
    return "on the GPU" if len(machine.devices) == 1 else "on each GPU"


def _how(arrangement: Arrangement, machine: Cluster) -> str:
    """What happens to the weights."""
    on_cpu = machine.devices[0].kind == "cpu"
    below = "disk" if on_cpu else "main memory"
    if any(registry.split(segment.memory)[0] == "window" for segment in arrangement.segments):
        return f"stream from {below}"
    if arrangement.offloads:
        return f"fit {_place(machine)} with activations offloaded to {below}"
    if arrangement.job.plan.name != POOLING:
        return f"fit {_place(machine)}"
    return f"are divided among the {'workers' if on_cpu else 'GPUs'}"
