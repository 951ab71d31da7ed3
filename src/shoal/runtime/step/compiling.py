"""Compiles the blocks of a worker's part of the model, if its job and device call for that."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from shoal.core import compiling
from shoal.core.compiling.blocks import UNCOMPILED
from shoal.core.graph.layers import repeated
from shoal.core.graph.modules.eager import Runner
from shoal.core.graph.modules.recomputing import own_statistics
from shoal.core.graph.spans import Span
from shoal.core.loading import LoadedJob
from shoal.core.plan import Plan
from shoal.core.world import World
from shoal.devices.gpu import autocast, precision_on, prefers_float16
from shoal.job import AUTO, Job
from shoal.runtime.step.compute import fetch
from shoal.runtime.step.offloading import OffloadManager


def compiled_blocks(
    world: World, job: Job, plan: Plan, loaded: LoadedJob, offload: OffloadManager, note: Callable[[str], None]
) -> compiling.CompiledBlocks | None:
    """The compiled blocks of `loaded`, whose weights are on the device; None if they stay eager."""
    device = world.device
    if not compiling.is_wanted(job, plan, device, is_elastic=world.open):
        return None
    blocks = [block for block in repeated(loaded.model) if any(weight.requires_grad for weight in block.parameters())]
    if not blocks and plan.pipelined:  # other stages hold them
        return None
    if obstacle := compiling.obstacle(job, plan, world.me, loaded, device):
        note(UNCOMPILED + obstacle)
        return None
    segments = plan.segments_of(world.me)
    samples = min(plan.micro or job.batch.micro, job.batch.size)
    is_float16 = job.run.precision == AUTO and prefers_float16(device)
    note("compiling the model's blocks, which may take a minute")
    with offload.present(loaded.model, "compile"):
        return compiling.compile_blocks(
            blocks,
            partial(_forward_pass, world, job, loaded, samples, segments[0].span),
            partial(autocast, device, "float16" if is_float16 else precision_on(device, job.run.precision)),
            backend=job.plan.fuse_backend,
            keeps_activations=any(not segment.recompute or segment.kept_bytes for segment in segments),
            note=note,
        )


def _forward_pass(world: World, job: Job, loaded: LoadedJob, samples: int, span: Span | None) -> None:
    """A pass up to the end of `span`, in which the layers of earlier stages give NaNs."""
    batch = fetch(loaded, job, world.device, [0] * samples, train=True)
    compute = partial(loaded.loss, loaded.model, batch)
    with own_statistics(loaded.model):
        if span is None:
            compute()
        else:
            Runner(replace(span, takes=()))(loaded.model, compute, (), lambda name: None)
