"""Chooses the GPUs of this machine that hold a replica of the model. A card that does not help is left out."""

from __future__ import annotations

import math
import warnings
from collections.abc import Sequence
from dataclasses import replace

from shoal import cluster as clusters
from shoal.cluster import Cluster, local
from shoal.cluster.cards import LAUNCH_S, OPERATORS_PER_LAYER, OPERATORS_PER_NEW_LAYER
from shoal.core import loading
from shoal.core.graph.layers import repeated
from shoal.core.plan import Plan
from shoal.devices.hardware import GpuInfo, are_gpus_listed, device_text
from shoal.errors import Notice, UserError
from shoal.job import Job
from shoal.job.phases import trains_own_model
from shoal.preparation.checked_plans import has_own_plans
from shoal.preparation.defaults import POOLING
from shoal.preparation.own_plans import Fit, predicted_step_s
from shoal.preparation.resources import Resources
from shoal.preparation.slots import Slot, here
from shoal.runtime.worker import RunFolder
from shoal.utils.text import clock, size
from shoal.worlds.fast_links import priced

HELPS = 0.95
"""More cards are used only if their step takes at most this share of the time: predictions are inexact."""


def may_choose(workers: int | None) -> bool:
    """Whether there are GPUs to choose among. Asking for several `workers` or GPUs takes them in their order."""
    return len(Slot.here().gpus) > 1 and workers in (None, 1) and not are_gpus_listed()


def choose_gpus(job: Job, workers: int | None, resources: Resources, fit: Fit) -> tuple[str, ...]:
    """The names of the GPUs for a new run of whole replicas, one for each worker.

    Empty if the machine has fewer than two, if workers share them, or if none can train the job.

    Args:
        workers: as many as the user has asked for.
        fit: plans the job, as the run will.

    Warns:
        Notice: for each card that is left out.
    """
    if may_choose(workers):
        return _names(_Chooser(job, resources, fit).select(is_alone=workers == 1))
    gpus = Slot.here().gpus
    return _names(gpus[:workers]) if len(gpus) >= max(2, workers or 0) else ()


def earlier_gpus(earlier: Cluster, workers: int | None) -> tuple[str, ...]:
    """The names of the GPUs that a resumed run has chosen, if all are here and the user asks for no others."""
    names = tuple(device.gpu for device in earlier.devices)
    is_unchanged = workers in (None, len(names)) and not are_gpus_listed()
    return names if is_unchanged and {*names} <= {*_names(Slot.here().gpus)} else ()


def stored_cluster(folder: RunFolder | None) -> Cluster | None:
    """That of the run in `folder`, if there is one."""
    return clusters.load(folder.cluster) if folder is not None and folder.cluster.is_file() else None


def on_chosen_gpus(
    job: Job,
    machine: Cluster,
    workers: int | None,
    resources: Resources,
    fit: Fit,
    *,
    earlier: Cluster | None,
    hosted: bool,
) -> Cluster:
    """`machine`, whose workers take its GPUs in order, with only those that the run should use.

    Args:
        workers, fit: as for `choose_gpus`.
        earlier: the cluster of the run that is resumed, which keeps its GPUs.
    """
    gpu_names: tuple[str, ...] = ()
    if earlier is not None:
        workers = len(machine.devices) if hosted else workers
        gpu_names = earlier_gpus(earlier, workers)
        took_gpus_in_order = not earlier.devices[0].gpu and (hosted or len(earlier.devices) > 1)
        if took_gpus_in_order:
            return machine
    if not gpu_names and has_own_plans(job, hosted=hosted):
        gpu_names = choose_gpus(job, workers, resources, fit)
    elif not (gpu_names or hosted or workers) and may_choose(workers) and job.plan.name == POOLING:
        gpu_names = _with_stages(fit(job, machine).plan, machine)
    if not gpu_names:
        return machine
    return on_gpus(job, gpu_names, machine.peers) if hosted else priced(job, on_gpus(job, gpu_names))


def _with_stages(plan: Plan, machine: Cluster) -> tuple[str, ...]:
    """The names of the GPUs that `plan` uses, unless it uses all. An idle one must not decide the stages' precision.

    Args:
        machine: has a worker for every GPU.
    """
    gpus = Slot.here().gpus
    used = [gpu for gpu, peer in zip(gpus, machine.peers, strict=True) if peer in plan.peers]
    for gpu in gpus:
        if gpu not in used:
            _warn_left_out(gpu, "the plan has no work for it", f"`--device {device_text(used)}` skips this check")
    return _names(used) if len(used) < len(gpus) else ()


def on_gpus(job: Job, gpu_names: Sequence[str], workers: Sequence[str] = ()) -> Cluster:
    """This machine with a worker on each of these GPUs. They get the first names of `workers`, if there are any."""
    workers = workers or local(len(gpu_names)).peers
    return with_launch_times(job, here(workers[: len(gpu_names)], gpu_names))


def with_launch_times(job: Job, cluster: Cluster) -> Cluster:
    """`cluster` with the time that the kernels of one pass take to launch, which further cards do not shorten. It is
    known only for models of transformers."""
    if not job.model.uses_transformers:
        return cluster
    operators = OPERATORS_PER_NEW_LAYER if trains_own_model(job) else OPERATORS_PER_LAYER
    pass_time_s = len(repeated(loading.preview(job).model)) * operators * LAUNCH_S
    return replace(cluster, devices=tuple(replace(device, pass_time_s=pass_time_s) for device in cluster.devices))


class _Chooser:
    """Compares sets of this machine's GPUs by their predicted steps."""

    def __init__(self, job: Job, resources: Resources, fit: Fit) -> None:
        self._job = job
        self._resources = resources
        self._fit = fit
        self._gpus = Slot.here().gpus
        self._steps_s = dict[tuple[GpuInfo, ...], float]()

    def select(self, *, is_alone: bool) -> list[GpuInfo]:
        """Select the fastest GPU, and any others that shorten the step. With `is_alone`, only the first is taken."""
        able = [gpu for gpu in self._gpus if self._step_s([gpu]) < math.inf]
        able.sort(key=lambda gpu: self._step_s([gpu]))
        best = team = able[:1]
        if is_alone or not best:
            return best
        trials = dict[GpuInfo, float]()
        for gpu in able[1:]:  # two more cards may help where one does not
            trials[gpu] = self._step_s([*team, gpu])
            if trials[gpu] < math.inf:
                team = [*team, gpu]
            if trials[gpu] <= HELPS * self._step_s(best):
                best = team
        for gpu in self._gpus:
            if gpu not in best:
                self._explain(gpu, best, trials.get(gpu))
        return [gpu for gpu in self._gpus if gpu in best]

    def _step_s(self, team: Sequence[GpuInfo]) -> float:
        """Infinite if these cards cannot train the job."""
        gpus = [gpu for gpu in self._gpus if gpu in team]
        key = tuple(replace(gpu, name="", index=0) for gpu in gpus)  # equal cards are planned once
        if key not in self._steps_s:
            self._steps_s[key] = self._predict(gpus)
        return self._steps_s[key]

    def _predict(self, gpus: Sequence[GpuInfo]) -> float:
        try:
            with warnings.catch_warnings(action="ignore", category=Notice):  # the run shows those that hold
                cluster = self._resources.cluster(on_gpus(self._job, _names(gpus)))
                fitted = self._fit(self._job, cluster)
                return predicted_step_s(fitted.job, fitted.plan, cluster)
        except UserError:
            return math.inf

    def _explain(self, gpu: GpuInfo, used: Sequence[GpuInfo], with_it_s: float | None) -> None:
        """`with_it_s` is None if the card cannot train the job even alone."""
        remedy = f"`--device {device_text(used)}` skips this check"
        if with_it_s is None:
            reason = f"this job does not fit its {size(gpu.memory_bytes)}"
        elif with_it_s < math.inf:
            reason = f"a step is predicted to take {clock(with_it_s)} with it, and {clock(self._step_s(used))} without"
            remedy = f"`--device {device_text([*used, gpu])}` uses it too"
        elif self._job.batch.size <= len(used):
            reason = "a batch has no sample for it"
        else:
            reason = "the memory does not suffice for another worker"
        _warn_left_out(gpu, reason, remedy)


def _warn_left_out(gpu: GpuInfo, reason: str, remedy: str) -> None:
    warnings.warn(f"{gpu} is left out: {reason}; {remedy}", Notice, stacklevel=2)


def _names(gpus: Sequence[GpuInfo]) -> tuple[str, ...]:
    return tuple(gpu.name for gpu in gpus)
