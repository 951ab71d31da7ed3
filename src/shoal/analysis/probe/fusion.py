"""Measures what ``plan.fuse`` gains for a job's model, by timing a micro-batch with and without compiled regions."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from statistics import median

import torch
from torch import nn

from shoal.core import loading
from shoal.core.fusion import Fusion, block_kinds, can_compile, kind_of, regions_of
from shoal.core.world import Work, World
from shoal.devices.gpu import synchronize
from shoal.job import Job
from shoal.planners.costs.profile import FusionTiming
from shoal.runtime.step.compute import fetch, precision
from shoal.worlds.process import run_process

MOST_GAIN = 0.9


def time_fusion(job: Job, device: torch.device, *, repeats: int) -> FusionTiming | None:
    """None if the job compiles nothing, or this machine cannot. The whole model is put on `device`.

    Raises:
        UserError: the model cannot be loaded, or has none of the regions that the job names.
    """
    if not job.plan.fuse or not can_compile(job.plan.fuse_backend):
        return None

    async def program(world: World) -> FusionTiming | None:
        return await world.run(partial(_measure, world, job, repeats), Work("profile fusion", slow=True))

    threads = job.run.threads or 1
    return run_process(program, me="profile", peers=["profile"], device=device, seed=job.run.seed, threads=threads)


def _measure(world: World, job: Job, repeats: int) -> FusionTiming | None:
    loaded = loading.load(job, device=world.device)
    model = loaded.model.train()
    patterns = job.plan.fuse if isinstance(job.plan.fuse, list) else list(block_kinds(model))
    regions = regions_of(model, patterns).values()
    if not (share := _trained(regions) / max(1, _trained([model]))):
        return None
    samples = [k % len(loaded.corpus.train) for k in range(job.batch.micro)]
    batch = fetch(loaded, job, world.device, samples, train=True)
    fusion = Fusion(model, patterns, job.plan.fuse_backend)

    def pass_s(context: AbstractContextManager[object]) -> float:
        synchronize(world.device)
        began = world.now()
        with context, precision(job, world.device):
            total, _ = loaded.loss(model, batch)
        total.backward()
        synchronize(world.device)
        return world.now() - began

    pass_s(nullcontext())
    first_s = pass_s(fusion.applied())
    pairs = [(pass_s(nullcontext()), pass_s(fusion.applied())) for _ in range(repeats)]
    saved = median(1 - fused_s / plain_s for plain_s, fused_s in pairs)
    compile_s = max(0.0, first_s - median(fused_s for _, fused_s in pairs))
    return FusionTiming(
        kind=world.device.type,
        dtype=job.run.precision,
        backend=job.plan.fuse_backend,
        gain=min(MOST_GAIN, max(0.0, saved / share)),  # planning takes a region's time to follow its parameters
        compile_s=compile_s / len({kind_of(region) for region in regions}),
    )


def _trained(modules: Iterable[nn.Module]) -> int:
    return sum(p.numel() for module in modules for p in module.parameters() if p.requires_grad)
