"""Counts the operators and synchronisations of a round of streamed deltas on the stand-in, for one member.

python -m gpu.delta_counting '[[MEMBERS, BUCKETS, MOMENTUM], …]'
"""

from __future__ import annotations

import json
import sys
from collections import Counter

import torch
from torch import nn

from gpu import counting, stand_in
from shoal.core.state import Gate, make_blocks, plan_blocks
from shoal.core.world import Owners, World
from shoal.mixing import Context, adaptive
from shoal.mixing.deltas.agreed import AGREED
from shoal.simulation.virtual.simulation import Simulation
from worlds.clusters import flat

ROUNDS = 3


def per_round(members: int, buckets: int, momentum: float) -> dict[str, float]:
    """With a period of 1, so that a round touches every bucket."""

    async def work(world: World) -> torch.Tensor:
        model = nn.ParameterList(torch.zeros(1000) for _ in range(buckets)).to(torch.device(stand_in.KIND, 0))
        names = [name for name, _ in model.named_parameters()]
        specs = plan_blocks(model, names, bucket_bytes=1 << 20, decay_of=lambda *_: True, group_of=int)
        blocks = make_blocks(model, specs, Owners(0, world.peers), lambda flat, _: torch.optim.SGD([flat]))
        assert len(blocks) == buckets
        options = adaptive.Options(period=1, momentum=momentum)
        mixing = adaptive.strategy(
            Context(world=world, blocks=blocks, gate=Gate(world, blocks), topology=None, options=options)
        )
        await mixing.begin(0)
        for block in blocks:
            block.x.add_(1.0)
        await world.sleep(1.0)
        counting.counts.clear()
        await world.sleep(1.0)
        for t in range(ROUNDS):
            await mixing.end(t)
        await mixing.leave()
        await world.sleep(1.0)
        counts.update({} if counts else counting.counts)
        return blocks[0].mixing_state[AGREED].cpu()

    counts = Counter[str]()
    with counting.Counting():
        results = Simulation(flat(members)).run(work)
    assert all(agreed.min() > 0.5 for agreed in results.values())
    return {key: counts[key] / (members * ROUNDS) for key in ("operators", "synchronisations")}


if __name__ == "__main__":
    stand_in.install()
    print(json.dumps([per_round(*case) for case in json.loads(sys.argv[1])]))  # noqa: T201
