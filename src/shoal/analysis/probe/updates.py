"""Times the job's optimizer on one bucket. A CPU takes much longer than the memory traffic suggests."""

from __future__ import annotations

from functools import partial
from statistics import median

import torch
from torch import nn

from shoal.core.state import make_blocks, plan_blocks
from shoal.core.world import Owners, Work, World
from shoal.devices.gpu import synchronize
from shoal.job import Job
from shoal.runtime.step.setup import make_optimizer
from shoal.worlds.process import run_process

ELEMENTS = 1 << 23
"""With its gradient and optimizer state, a bucket of this size exceeds a processor's caches."""
REPEATS = 15


def time_update(job: Job, device: torch.device) -> float:
    """The seconds per element from a complete gradient to updated parameters, with the job's threads."""

    async def program(world: World) -> float:
        return await world.run(partial(_time, world, job), Work("profile update"))

    threads = job.run.threads or 1
    return run_process(program, me="profile", peers=["profile"], device=device, seed=job.run.seed, threads=threads)


def _time(world: World, job: Job) -> float:
    model = nn.ParameterList([torch.ones(ELEMENTS, device=world.device)])
    specs = plan_blocks(model, [], bucket_bytes=4 * ELEMENTS, decay_of=lambda name, parameter: True)
    (block,) = make_blocks(model, specs, Owners(0, (world.me,)), partial(make_optimizer, job))
    block.allocate_wire()
    seconds = []
    for _ in range(1 + REPEATS):
        block.g.fill_(1.0)
        block.note_use(0)
        synchronize(world.device)
        began = world.now()
        block.seal(1.0)
        block.step(scale=block.square_norm() ** -0.5)
        synchronize(world.device)
        seconds.append(world.now() - began)
    return median(seconds[1:]) / ELEMENTS
