"""The decision whether a worker compiles its blocks."""

from __future__ import annotations

import torch

from shoal.cluster.cards import find_card
from shoal.cluster.local import GPU_FLOPS
from shoal.core.assembly import LoadedJob
from shoal.core.fusion import can_compile
from shoal.core.plan import Plan
from shoal.core.streaming import streams_weights
from shoal.core.world import Peer
from shoal.data.packing import dynamically_packed
from shoal.devices import hardware, kernels
from shoal.job import AUTO, Job

EXPECTED_GAIN = 0.2
"""The share of a GPU's time that compiling is assumed to save. It has not been measured."""


def is_wanted(job: Job, plan: Plan, device: torch.device, *, is_elastic: bool) -> bool:
    """Whether the job asks for compiled blocks on `device`.

    Under "auto" the stages of an elastic run stay eager: they are loaded while all other members wait.
    """
    if job.plan.compile != AUTO:
        return job.plan.compile == "always"
    if not kernels.gains_from_compiling(device) or (is_elastic and plan.pipelined):
        return False
    card = find_card(hardware.describe(device.type, device.index or 0).model)
    flops = (plan.costs.forward_flops + plan.costs.backward_flops) * job.batch.size * job.run.steps
    seconds = flops / len(plan.peers) / (GPU_FLOPS if card is None else card.flops)
    return EXPECTED_GAIN * seconds > job.plan.fuse_time


def obstacle(job: Job, plan: Plan, me: Peer, loaded: LoadedJob, device: torch.device) -> str:
    """The reason why worker `me` cannot use compiled blocks; empty if none is known in advance."""
    segments = plan.segments_of(me)
    if plan.experts is not None or any(segment.ops and segment.span is None for segment in segments):
        return "this plan does not run the model's own blocks"
    if any(map(streams_weights, segments)):
        return "their weights are streamed"
    if loaded.task.makes_batches or dynamically_packed(loaded.corpus.train) is not None:
        return "the batches differ in length"
    if kernels.are_plain():
        return "this device's fused kernels are not trusted"
    if device.type == "cpu":
        return "" if can_compile(job.plan.fuse_backend) else "there is no C++ compiler; install g++ or set CXX"
    return kernels.compiler_problem(device)
