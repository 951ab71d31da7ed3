"""The memory that a friend needs for a run of whole models, which the host shows with its invitations."""

from __future__ import annotations

import warnings
from contextlib import suppress

from shoal.cluster import Cluster
from shoal.cluster.local import gathered
from shoal.core.plan import Plan
from shoal.core.state.layout import block_bytes
from shoal.core.streaming import LEAN, has_lean_state
from shoal.devices.hardware import GpuInfo
from shoal.elastic.layout import is_pooled
from shoal.errors import Notice, UserError
from shoal.job import AUTO, Job
from shoal.planners import planning
from shoal.planners.memory.lean_state import prefers_lean_state
from shoal.planners.memory.memory_limits import Shortage
from shoal.preparation.defaults import POOLING
from shoal.preparation.holding import QUANTISED
from shoal.preparation.memory_settings import reopened
from shoal.preparation.slots import with_main_memory
from shoal.utils.text import size

MODEST_BYTES = 3e9
"""A run that needs less is open to nearly every machine, so it is not planned again for this."""
MARGIN = 1.05
"""A member plans for a little less than its free memory."""
SMALL_GPU_BYTES = 6.5e9
"""What a GPU of 8 GB can offer while it drives a screen."""


def needs_text(job: Job, plan: Plan) -> str:
    """One line; empty if the run needs little, or if its members need not hold the whole model."""
    offloaded_bytes = sum(page.nbytes for page in plan.routes[0].segments[0].pages)
    if has_lean_state(plan.routes[0].segments[0]):
        offloaded_bytes = sum(map(block_bytes, plan.blocks))
    if is_pooled(job) or plan.experts is not None or plan.costs.memory_bytes + offloaded_bytes < MODEST_BYTES:
        return ""
    job = reopened(job)
    if job.run.precision == AUTO:
        job = job.with_values({"run.precision": "bfloat16"})
    if prefers_lean_state(job, _machine(SMALL_GPU_BYTES, 1.0)) and (text := _lean_text(job)):
        return text
    resident = job.with_values({"memory": type(job.memory)(name="resident")})  # without the options of another strategy
    whole = _shortage(resident, gpu_bytes=1.0, main_bytes=1e15)
    if whole is None:
        return ""
    text = f"a friend needs a GPU with {size(MARGIN * whole.held)} free"
    if whole.held <= SMALL_GPU_BYTES:
        return text
    streaming = _shortage(job, gpu_bytes=SMALL_GPU_BYTES, main_bytes=1.0)
    if streaming is not None and streaming.what == "host":
        text += f", or one of 8 GB and {size(MARGIN * streaming.held)} of free main memory"
    remedy = smaller_run(job)
    return f"{text}; to admit smaller machines, {remedy}" if remedy else text


def _lean_text(job: Job) -> str:
    frugal = job.with_values({"memory": type(job.memory).model_validate({"name": LEAN, "offload_weights": True})})
    on_card = _shortage(frugal, gpu_bytes=1.0, main_bytes=1e15)
    beside = _shortage(frugal, gpu_bytes=1e15, main_bytes=1.0)
    if on_card is None or beside is None:
        return ""
    main_memory = f"{size(MARGIN * beside.held)} of free main memory"
    return f"a friend needs a GPU with {size(MARGIN * on_card.held)} free, and {main_memory}"


def smaller_run(job: Job) -> str:
    """How a host lets each member hold less; empty if it cannot."""
    has_adapter = job.model.adapt.name == "lora"
    if has_adapter and job.model.adapt.frozen != "nf4":
        return f"start a new run with {QUANTISED}"
    if job.data.private:
        return ""
    options = f"`--set plan.name={POOLING}`" + (f" and {QUANTISED}" if has_adapter else "")
    return f"start a new run that splits the model, with {options}"


def _shortage(job: Job, *, gpu_bytes: float, main_bytes: float) -> Shortage | None:
    """What such a machine lacks with the most frugal settings. None if nothing, or if no GPU can train the job."""
    with warnings.catch_warnings(action="ignore", category=Notice), suppress(UserError):
        try:
            planning.fit(job, _machine(gpu_bytes, main_bytes))
        except planning.DoesNotFit as error:
            return error.shortage
    return None


def _machine(gpu_bytes: float, main_bytes: float) -> Cluster:
    return with_main_memory(gathered([0], [GpuInfo("gpu", gpu_bytes)], main_bytes=1e15), main_bytes)
