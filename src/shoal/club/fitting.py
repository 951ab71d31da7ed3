"""Whether a joining machine can train a run, checked before the weights are downloaded."""

from __future__ import annotations

import importlib.util
import math
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial

from shoal.club.needs import smaller_run
from shoal.cluster import Cluster, Device
from shoal.core import loading
from shoal.core.plan import MemorySettings, Plan
from shoal.core.rows import LONGEST_ROW
from shoal.devices import heap
from shoal.devices.hardware import shares_host_memory
from shoal.errors import Notice, UserError
from shoal.job import Job
from shoal.planners import planning
from shoal.planners.memory.lean_state import prefers_lean_state
from shoal.planners.memory.memory_limits import Shortage
from shoal.planners.memory.overhead import TORCH_BYTES, is_miniature
from shoal.planners.planning import DoesNotFit, Fitted
from shoal.preparation.gpu_choice import choose_gpus, may_choose
from shoal.preparation.memory_settings import reopened
from shoal.preparation.own_plans import as_served, fit_each, fits_by_card, savings_text, settings_of
from shoal.preparation.precision import fit_here
from shoal.preparation.resources import Resources, joined_launcher_bytes, less_launcher, within_limit
from shoal.preparation.slots import Slot, slots_of
from shoal.utils.installation import install_command
from shoal.utils.text import size

AMPLE = (2.0, 1e9)
"""A device with this multiple of the host's predicted memory, plus these bytes, takes the host's settings unchecked."""


class TooSmall(UserError):
    """No setting lets this machine hold the model."""


def check_extras(job: Job) -> None:
    """Raise a `UserError` if an optional library that `job` needs is not installed."""
    needs = {
        "transformers": job.model.factory.startswith(("shoal.models.hugging_face:", "shoal.models.clip:"))
        or job.model.is_pretraining,
        "PIL": job.data.source == "images",
        "peft": job.model.adapt.name == "lora" or job.model.factory.startswith("shoal.models.clip:"),
        "tokenizers": (job.data.source == "tokens" or job.data.private) and job.data.tokenizer != "bytes",
    }
    if job.run.tensorboard and not _is_installed("tensorboard"):
        hint = f"{install_command('tensorboard')}, then repeat `shoal join`"
        raise UserError("this run needs what is not installed here: tensorboard", hint=hint)
    if job.mixing.extra.get("privacy") and not _is_installed("dp_accounting"):
        hint = f"{install_command('privacy')}, then repeat `shoal join`"
        raise UserError("this run needs what is not installed here: the privacy extra", hint=hint)
    if lacking := [name for name, needed in needs.items() if needed and not _is_installed(name)]:
        hint = f"{install_command('hf')}, then repeat `shoal join`"
        raise UserError(f"this run needs what is not installed here: {', '.join(lacking)}", hint=hint)


def helpful_gpus(job: Job, plan: Plan, workers: int | None, resources: Resources) -> tuple[str, ...]:
    """The names of the GPUs with which this machine joins a run of whole replicas; empty if it has no choice.

    If none can train the run, it is the largest, of which `fitted` then says what it lacks.
    """

    def fit(job: Job, cluster: Cluster) -> Fitted:
        return fit_each(reopened(job), cluster, partial(_fit, row_limit=_row_limit(plan, LONGEST_ROW)))

    if plan.experts is not None:
        return ()
    chosen = choose_gpus(job, workers, resources, fit)
    if chosen or not may_choose(workers):
        return chosen
    return (max(Slot.here().gpus, key=lambda gpu: gpu.memory_bytes).name,)


def fitted(job: Job, plan: Plan, cluster: Cluster, *, longest_row: int = LONGEST_ROW) -> Plan:
    """Adapt the micro-batch size, rows, activation checkpointing and offloading of a data-parallel `plan` to the memory
    of `cluster`, which is this machine. Each of several GPUs gets its own settings.

    Args:
        longest_row: the limit for this machine's rows, if those of `plan` were chosen by memory.

    Raises:
        TooSmall: none fit.
        UserError: the model cannot be built.
    """
    if plan.experts is not None:  # this machine's share of the experts is not known yet
        return plan
    plan = replace(plan, own={})
    cluster = less_launcher(cluster, joined_launcher_bytes(pretrained=job.model.uses_transformers))
    usable = heap.usable_bytes()
    if usable < math.inf and loading.inspect_job(job, lambda loaded: is_miniature(loaded.model)):
        usable -= TORCH_BYTES  # which the planner counts only for larger models
    cluster = within_limit(cluster, max(1.0, usable))
    smallest = min(cluster.devices, key=lambda device: device.memory_bytes)
    ample = plan.costs.memory_bytes and smallest.memory_bytes >= AMPLE[0] * plan.costs.memory_bytes + AMPLE[1]
    is_plain = plan.routes[-1].segments[0].memory == "resident" and not plan.planned_rows
    if ample and is_plain and not prefers_lean_state(job, cluster):
        return plan
    fit = partial(_fit, row_limit=_row_limit(plan, longest_row))
    if len(cluster.devices) > 1 and smallest.kind != "cpu":
        with _explaining_lack(job, plan, cluster):
            fits = fits_by_card(reopened(job), cluster, fit)
        own = {peer: settings_of(each, peer, job) for peer, each in fits.items()}
        for device, slot in zip(cluster.devices, slots_of(cluster), strict=True):
            _note_savings(plan, own[device.name], device, str(slot.gpu or device.name))
        return as_served(replace(plan, own=own))
    with _explaining_lack(job, plan, cluster):
        common = fit(reopened(job), cluster)
    settings = settings_of(replace(common, plan=common.plan.with_shortest_rows()), smallest.name, job)
    _note_savings(plan, settings, smallest, "this machine")
    costs = replace(plan.costs, memory_bytes=common.plan.costs.memory_bytes, smaller={})
    return replace(plan.with_memory_settings(settings.micro, settings), costs=costs)


def _fit(job: Job, cluster: Cluster, *, row_limit: int) -> Fitted:
    return fit_here(job, cluster, partial(planning.fit, cluster=cluster, row_limit=row_limit))


def _row_limit(plan: Plan, longest_row: int) -> int:
    return longest_row if plan.planned_rows and not plan.micro else 0  # else the user may have set batch.micro


def _note_savings(plan: Plan, settings: MemorySettings, device: Device, who: str) -> None:
    if text := savings_text(settings, plan.routes[-1].segments[0], device, who):
        warnings.warn(text, Notice, stacklevel=3)


@contextmanager
def _explaining_lack(job: Job, plan: Plan, cluster: Cluster) -> Iterator[None]:
    """Turn a lack of memory during planning into `TooSmall`."""
    memory = min(device.memory_bytes for device in cluster.devices)
    try:
        yield
    except DoesNotFit as error:
        raise _too_small(job, _lack(error.shortage, memory), cluster) from error
    except (UserError, MemoryError) as error:
        if not (isinstance(error, MemoryError) or "allocate memory" in str(error)):
            raise
        need = f"up to {size(plan.costs.memory_bytes)} of memory"  # a small model is measured for real
        raise _too_small(job, f"{need}, more than the {size(memory)} of a worker here", cluster) from error


def _lack(shortage: Shortage, device_bytes: float) -> str:
    if shortage.what == "device":
        return f"{size(shortage.lacking)} more memory than the {size(device_bytes)} of a worker here"
    what = "main memory" if shortage.what == "host" else "room to offload to"
    return f"{size(shortage.lacking)} more {what} than the {size(shortage.has)} that are free here"


def _too_small(job: Job, need: str, cluster: Cluster) -> TooSmall:
    kind = cluster.devices[0].kind
    hint = "make more available and repeat `shoal join`"
    if shares_host_memory(kind):
        hint = "repeat `shoal join` with more --memory"
    elif kind != "cpu" and len(cluster.devices) > 1:
        hint = f"{hint}, perhaps with fewer GPUs in --device"
    if remedy := smaller_run(job):
        hint = f"{hint}, or ask the host to {remedy}"
    return TooSmall(f"this run needs {need}", hint=hint)


def _is_installed(module: str) -> bool:
    try:
        return importlib.util.find_spec(module) is not None
    except ImportError:
        return False
