"""Data parallelism: every device holds the whole model and takes an equal share of each batch.

This is the default. No graph is captured, so any ``nn.Module`` works. The batch needs at least one sample per worker;
parameter servers take none.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from shoal.core.plan import split
from shoal.errors import UserError
from shoal.planners._protocol import Draft, Problem, Score, Stage
from shoal.utils.registry import NoOptions

whole = True
"""The model is planned as a single layer."""


def data_parallel(problem: Problem, options: NoOptions, score: Callable[[Draft], Score]) -> Draft:
    found = shares(problem.batch, problem.cluster.peers, problem.servers)
    return Draft(routes=tuple((share, (Stage(peer, (0,)),)) for peer, share in found.items()), micro=problem.micro)


def shares(batch: int, peers: Sequence[str], servers: int) -> dict[str, int]:
    """Device → its samples per step; 0 for the leading `servers`."""
    workers = peers[servers:]
    if batch < len(workers):
        raise UserError(
            f"{len(workers)} devices cannot share a batch of {batch} samples",
            key="batch.size",
            hint=f"write at least {len(workers)}",
        )
    return dict.fromkeys(peers[:servers], 0) | split(batch, workers)


strategy = data_parallel
