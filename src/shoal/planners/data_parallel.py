"""Data parallel: every device holds the whole model and takes a share of each step's samples.

N routes of one segment. All devices own all blocks, so one sync covers them. Nothing is cut, so no graph is captured,
and any ``nn.Module`` will do.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from shoal.core.plan import split
from shoal.errors import UserError
from shoal.planners._protocol import Draft, Problem, Score, Stage
from shoal.utils.registry import NoOptions

Options = NoOptions
whole = True
"""The graph to plan has one layer, which is the whole model."""


def data_parallel(problem: Problem, options: NoOptions, score: Callable[[Draft], Score]) -> Draft:
    """Equal shares for all devices but the servers, as far as whole samples allow.

    Raises:
        UserError: fewer samples per step than devices.
    """
    found = shares(problem.batch, problem.cluster.peers, problem.servers)
    return Draft(routes=tuple((share, (Stage(peer, (0,)),)) for peer, share in found.items()), micro=problem.micro)


def shares(batch: int, peers: Sequence[str], servers: int) -> dict[str, int]:
    """Device → its samples of a step; 0 for the first ones, which are servers."""
    workers = peers[servers:]
    if batch < len(workers):
        raise UserError(
            f"{len(workers)} devices cannot share a batch of {batch} samples",
            key="batch.size",
            hint=f"write at least {len(workers)}",
        )
    return dict.fromkeys(peers[:servers], 0) | split(batch, workers)


strategy = data_parallel
