"""Expand tensor-parallel stages into single-device stages over a split graph.

Each region of such a stage is sharded (`shoal.core.graph.split`) among the group's members. The leader computes the
undivided operators, distributes the shards' inputs and combines their outputs. The resulting small stages share a
`shoal.planners.Stage.team` number, and schedules treat them as one.

If replicas shard a region differently, it is split at the union of their boundaries (HexiScale's chunks), so that all
owners of a parameter slice hold the same slice.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import accumulate, groupby, pairwise

from shoal.core.graph import OpGraph, split
from shoal.planners._protocol import Draft, Score, Stage
from shoal.planners.costs.estimate import Estimator
from shoal.planners.costs.tensor_parallel import Team, Teams


def as_run(estimator: Estimator, draft: Draft) -> tuple[Draft, Score]:
    """`draft` with its tensor-parallel groups expanded, and its score with the memory of the expanded form."""
    score, written = estimator(draft), written_out(estimator.teams, draft)
    if written is not draft:
        exact = estimator(written)
        score = replace(score, memory=exact.memory, overfull=exact.overfull, stays=exact.stays)
    return written, score


def written_out(teams: Teams, draft: Draft) -> Draft:
    """`draft` with its tensor-parallel groups expanded; the same object if it has none."""
    if not any(stage.others for _, stages in draft.routes for stage in stages):
        return draft
    ends = {name: sorted(ends) for name, ends in _ends(teams, draft).items() if len(ends) > 1}
    splits = tuple((name, tuple(b - a for a, b in pairwise([0, *own]))) for name, own in ends.items())
    writer = _Writer(teams, split(teams.chain.graph, dict(splits)), ends)
    routes = tuple((share, tuple(writer.stages(stages))) for share, stages in draft.routes)
    return replace(draft, routes=routes, splits=splits)


def _ends(teams: Teams, draft: Draft) -> dict[str, set[int]]:
    """Region → its shard boundaries in units, over all replicas."""
    found: dict[str, set[int]] = {}
    for _, stages in draft.routes:
        team_of = {layer: stage.devices for stage in stages for layer in stage.layers}
        for region in teams.regions:
            ends = accumulate(teams.sizes(team_of[region.layer], region.units))
            found.setdefault(region.name, set()).update(end for end in ends if end)
    return found


class _Writer:
    """Expands stages over `graph`, in which each region is split at its `ends`."""

    def __init__(self, teams: Teams, graph: OpGraph, ends: Mapping[str, Sequence[int]]) -> None:
        self._teams, self._ends = teams, ends
        self._units = {region.name: region.units for region in teams.regions}
        self._pieces: dict[int, list[int]] = defaultdict(list)  # of each layer
        self._layers = graph.layers
        place = {layer.name: k for k, layer in enumerate(teams.chain.graph.layers)}
        for k, layer in enumerate(graph.layers):
            self._pieces[place[layer.whole or layer.name]].append(k)

    def stages(self, stages: Sequence[Stage]) -> Iterator[Stage]:
        """The expanded stages of one replica."""
        for n, stage in enumerate(stages):
            layers = [k for layer in stage.layers for k in self._pieces[layer]]
            if not stage.others:
                yield Stage(stage.device, tuple(layers))
                continue
            for (device, _), run in groupby(layers, partial(self._who, stage.devices)):
                yield Stage(device, tuple(run), team=n)

    def _who(self, team: Team, layer: int) -> tuple[str, str | None]:
        """The member that computes a layer of the split graph, and its region if other members share that."""
        part = self._layers[layer].part
        if part is None:
            return team[0], None
        region, number = part
        sizes = self._teams.sizes(team, self._units[region])
        first = self._ends[region][number - 1] if number else 0
        member = bisect_right([*accumulate(sizes)], first)
        return team[member], None if sizes[member] == sum(sizes) else region
