"""A plan's individual parameters, and the buckets that they can form."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterable, Sequence

from shoal.analysis.predict.buckets._backtrack import State
from shoal.core.plan import BlockSpec, Plan
from shoal.core.state.layout import block_bytes, join_blocks
from shoal.planners.costs.collectives import HANDLING_S, best_piece_count
from shoal.utils import registry


class Groups:
    """Converts between bucket sizes and boundaries, for a `plan` that has one bucket per parameter."""

    def __init__(self, plan: Plan) -> None:
        self.singles, self._peers = plan.blocks, plan.peers
        mixing = {name: k for k, sync in enumerate(plan.sync) for name in sync.blocks}
        homes = defaultdict[str, list[tuple[int, int]]](list)
        for n, route in enumerate(plan.routes):
            for k, segment in enumerate(route.segments):
                for name in segment.blocks:
                    homes[name].append((n, k))
        self._group = {
            single.name: (
                mixing.get(single.name),
                tuple(homes[single.name]),
                plan.expert_of(single),
                single.name if single.rows and not plan.pipelined else "",
            )
            for single in self.singles
        }
        self._near = {
            single.slices[0].name
            for single in self.singles
            if single.name in mixing and plan.sync[mixing[single.name]].topology is not None
        }
        units = [getattr(registry.options("mixing", sync.mixing), "unit", None) for sync in plan.sync]
        self._unit = {
            single.slices[0].name: unit
            for single in self.singles
            if single.name in mixing and isinstance(unit := units[mixing[single.name]], int)
        }
        lines = defaultdict[Hashable, list[int]](list)
        for place, single in enumerate(self.singles):
            lines[single.decay, single.dtype, self._group[single.name]].append(place)
        self.lines = list(lines.values())
        """Positions of the parameters that may share a bucket, in gradient-ready order."""

    def blocks(self, bucket_bytes: int | Sequence[int]) -> tuple[BlockSpec, ...]:
        """The buckets for this value of ``mixing.bucket``."""
        return join_blocks(self.singles, bucket_bytes, group_of=lambda single: self._group[single.name])

    def sizes(self, begins: State) -> list[int]:
        """The ``mixing.bucket`` value for buckets that begin at `begins` and at the start of each line."""
        found = dict[int, int]()
        for line in self.lines:
            begin = line[0]
            for place in line:
                begin = place if place in begins else begin
                found[begin] = found.get(begin, 0) + block_bytes(self.singles[place])
        return [max(1, found[begin]) for begin in sorted(found)]

    def begins(self, bucket_bytes: int | Sequence[int]) -> State:
        """The inverse of `sizes`."""
        place = {single.slices[0].name: k for k, single in enumerate(self.singles)}
        firsts = {line[0] for line in self.lines}
        return frozenset(place[block.slices[0].name] for block in self.blocks(bucket_bytes)) - firsts

    def cut(self, cuts: Iterable[int], lines: Sequence[Sequence[int]]) -> State:
        """Boundaries in each of `lines` at its first position at or after each of `cuts`."""
        begins = {next((place for place in line if place >= cut), line[0]) for cut in cuts for line in lines}
        return frozenset(begins - {line[0] for line in lines})

    def handling(self, blocks: Sequence[BlockSpec]) -> float:
        """A worker's approximate CPU time for a step's messages: two per bucket for gossip, two per other owner for an
        all-reduce, and that for each of its pieces under `caramel`."""

        def messages(block: BlockSpec) -> int:
            name = block.slices[0].name
            pieces = best_piece_count(block_bytes(block), self._unit[name]) if name in self._unit else 1
            return 2 if name in self._near else pieces * (2 * len(block.owners or self._peers) - 2)

        return HANDLING_S * sum(map(messages, blocks))
