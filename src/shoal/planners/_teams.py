"""Teams written out: a draft whose stages have several devices becomes one of ordinary stages over a split graph.

Every region in a team's stage falls into parts (`shoal.core.graph.split`), and each member gets those of its units.
What is
not divided is the holder's: it hands out what the parts read, and joins what they make. So a team's stage is many small
ones, which `shoal.planners.Stage.team` numbers alike: a schedule counts them as one.

Where routes divide a region differently, it falls into the parts that all their cuts make together (HexiScale's
chunks), so that whoever holds a piece of a parameter holds the same piece as others do.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import accumulate, groupby, pairwise

from shoal.core.graph import OpGraph, split
from shoal.planners._estimate import Estimator
from shoal.planners._protocol import Draft, Score, Stage
from shoal.planners._tensor_parallel import Team, Teams


def as_run(estimator: Estimator, draft: Draft) -> tuple[Draft, Score]:
    """`draft` as devices run it, and its score, whose memory is what they will hold then."""
    score, written = estimator(draft), written_out(estimator.teams, draft)
    if written is not draft:
        exact = estimator(written)
        score = replace(score, memory=exact.memory, overfull=exact.overfull, stays=exact.stays)
    return written, score


def written_out(teams: Teams, draft: Draft) -> Draft:
    """`draft` without teams; itself, if there are none."""
    if not any(stage.others for _, stages in draft.routes for stage in stages):
        return draft
    ends = {name: sorted(ends) for name, ends in _ends(teams, draft).items() if len(ends) > 1}
    splits = tuple((name, tuple(b - a for a, b in pairwise([0, *own]))) for name, own in ends.items())
    writer = _Writer(teams, split(teams.chain.graph, dict(splits)), ends)
    routes = tuple((share, tuple(writer.stages(stages))) for share, stages in draft.routes)
    return replace(draft, routes=routes, splits=splits)


def _ends(teams: Teams, draft: Draft) -> dict[str, set[int]]:
    """Region → where the parts end, in units, that some route cuts it into."""
    found: dict[str, set[int]] = {}
    for _, stages in draft.routes:
        team_of = {layer: stage.devices for stage in stages for layer in stage.layers}
        for region in teams.regions:
            ends = accumulate(teams.sizes(team_of[region.layer], region.units))
            found.setdefault(region.name, set()).update(end for end in ends if end)
    return found


class _Writer:
    """Args:
    graph: split at `ends`, which says of every region where its parts end.
    """

    def __init__(self, teams: Teams, graph: OpGraph, ends: Mapping[str, Sequence[int]]) -> None:
        self._teams, self._ends = teams, ends
        self._units = {region.name: region.units for region in teams.regions}
        self._pieces: dict[int, list[int]] = defaultdict(list)  # of each layer
        self._layers = graph.layers
        place = {layer.name: k for k, layer in enumerate(teams.chain.graph.layers)}
        for k, layer in enumerate(graph.layers):
            self._pieces[place[layer.whole or layer.name]].append(k)

    def stages(self, stages: Sequence[Stage]) -> Iterator[Stage]:
        """Those of a route, written out."""
        for n, stage in enumerate(stages):
            layers = [k for layer in stage.layers for k in self._pieces[layer]]
            if not stage.others:
                yield Stage(stage.device, tuple(layers))
                continue
            for (device, _), run in groupby(layers, partial(self._who, stage.devices)):
                yield Stage(device, tuple(run), team=n)

    def _who(self, team: Team, layer: int) -> tuple[str, str | None]:
        """The member that computes a layer of the split graph, and the region whose parts others compute meanwhile."""
        part = self._layers[layer].part
        if part is None:
            return team[0], None
        region, number = part
        sizes = self._teams.sizes(team, self._units[region])
        first = self._ends[region][number - 1] if number else 0
        member = bisect_right([*accumulate(sizes)], first)
        return team[member], None if sizes[member] == sum(sizes) else region
