"""Whether a joining machine can train a run, checked before the weights are downloaded."""

from __future__ import annotations

import importlib.util
import math
import warnings
from dataclasses import replace
from functools import partial

from shoal.cluster import Cluster
from shoal.core import loading
from shoal.core.plan import Plan
from shoal.core.rows import LONGEST_ROW
from shoal.errors import Notice, UserError
from shoal.job import Job
from shoal.planners import planning
from shoal.planners.memory_limits import Shortage
from shoal.planners.overhead import TORCH_BYTES, is_miniature
from shoal.planners.planning import DoesNotFit
from shoal.runtime.members.needs import smaller_run
from shoal.runtime.preparation.memory_settings import reopened
from shoal.runtime.preparation.precision import fit_here
from shoal.runtime.preparation.resources import joined_launcher_bytes, less_launcher, within_limit
from shoal.utils import heap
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
    mixing = job.mixing.extra
    private = {"Crypto": mixing.get("secure"), "dp_accounting": mixing.get("privacy")}
    if any(needed and not _is_installed(name) for name, needed in private.items()):
        hint = f"{install_command('privacy')}, then repeat `shoal join`"
        raise UserError("this run needs what is not installed here: the privacy extra", hint=hint)
    if lacking := [name for name, needed in needs.items() if needed and not _is_installed(name)]:
        hint = f"{install_command('hf')}, then repeat `shoal join`"
        raise UserError(f"this run needs what is not installed here: {', '.join(lacking)}", hint=hint)


def fitted(job: Job, plan: Plan, cluster: Cluster, *, longest_row: int = LONGEST_ROW) -> Plan:
    """Adapt the micro-batch size, rows, activation checkpointing and offloading of a data-parallel `plan` to the memory
    of `cluster`, which is this machine.

    Args:
        longest_row: the limit for this machine's rows, if those of `plan` were chosen by memory.

    Raises:
        TooSmall: none fit.
        UserError: the model cannot be built.
    """
    if plan.experts is not None:  # this machine's share of the experts is not known yet
        return plan
    cluster = less_launcher(cluster, joined_launcher_bytes(pretrained=job.model.uses_transformers))
    usable = heap.usable_bytes()
    if usable < math.inf and loading.inspect_job(job, lambda loaded: is_miniature(loaded.model)):
        usable -= TORCH_BYTES  # which the planner counts only for larger models
    cluster = within_limit(cluster, max(1.0, usable))
    memory = min(device.memory_bytes for device in cluster.devices)
    segment = plan.routes[-1].segments[0]
    ample = plan.costs.memory_bytes and memory >= AMPLE[0] * plan.costs.memory_bytes + AMPLE[1]
    if ample and segment.memory == "resident" and not plan.planned_rows:
        return plan
    row_limit = longest_row if plan.planned_rows and not plan.micro else 0  # else the user may have set batch.micro
    try:
        fit = fit_here(reopened(job), cluster, partial(planning.fit, cluster=cluster, row_limit=row_limit))
    except DoesNotFit as error:
        raise _too_small(job, _lack(error.shortage, memory)) from error
    except (UserError, MemoryError) as error:
        if not (isinstance(error, MemoryError) or "allocate memory" in str(error)):
            raise
        need = f"up to {size(plan.costs.memory_bytes)} of memory"  # a small model is measured for real
        raise _too_small(job, f"{need}, more than the {size(memory)} of a worker here") from error
    own = fit.plan.with_shortest_rows().routes[-1].segments[0]
    micro = fit.job.batch.micro
    chosen: list[str] = []
    if micro != job.batch.micro:
        chosen.append(f"micro-batches of {micro}")
    if own.recompute and not segment.recompute:
        chosen.append("activation checkpointing")
    if own.memory != "resident" and segment.memory == "resident":
        chosen.append("offloading")
    if chosen:
        warnings.warn(f"to fit into {size(memory)}, this machine uses {' and '.join(chosen)}", Notice, stacklevel=2)
    costs = replace(plan.costs, memory_bytes=fit.plan.costs.memory_bytes, smaller={})
    return replace(plan.with_memory_settings(0 if micro == job.batch.micro else micro, own), costs=costs)


def _lack(shortage: Shortage, device_bytes: float) -> str:
    if shortage.what == "device":
        return f"{size(shortage.lacking)} more memory than the {size(device_bytes)} of a worker here"
    what = "main memory" if shortage.what == "host" else "room to offload to"
    return f"{size(shortage.lacking)} more {what} than the {size(shortage.has)} that are free here"


def _too_small(job: Job, need: str) -> TooSmall:
    hint = "make more available and repeat `shoal join`"
    if remedy := smaller_run(job):
        hint = f"{hint}, or ask the host to {remedy}"
    return TooSmall(f"this run needs {need}", hint=hint)


def _is_installed(module: str) -> bool:
    try:
        return importlib.util.find_spec(module) is not None
    except ImportError:
        return False
