"""The parameters of a plan one by one, and the blocks that they can form."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterable, Sequence

from shoal.analysis.predict.buckets._backtrack import State
from shoal.core.plan import BlockSpec, Plan
from shoal.core.state.layout import block_bytes, join_blocks

HANDLING_S = 0.3e-3
"""Of a processor, for a message however small (docs/benchmarks.md). Virtual time does not know it, and would have every
parameter travel by itself."""


class Groups:
    """Args:
    plan: its blocks hold a parameter each.
    """

    def __init__(self, plan: Plan) -> None:
        self.singles, self._peers = plan.blocks, plan.peers
        mixing = {name: k for k, sync in enumerate(plan.sync) for name in sync.blocks}
        homes = defaultdict[str, list[tuple[int, int]]](list)
        for n, route in enumerate(plan.routes):
            for k, segment in enumerate(route.segments):
                for name in segment.blocks:
                    homes[name].append((n, k))
        self._group = {
            single.name: (mixing.get(single.name), tuple(homes[single.name]), plan.expert_of(single))
            for single in self.singles
        }
        self._near = {
            single.slices[0].name
            for single in self.singles
            if single.name in mixing and plan.sync[mixing[single.name]].topology is not None
        }
        lines = defaultdict[Hashable, list[int]](list)
        for place, single in enumerate(self.singles):
            lines[single.decay, single.dtype, self._group[single.name]].append(place)
        self.lines = list(lines.values())
        """Places of parameters that may be in one block, in ready order."""

    def blocks(self, bucket_bytes: int | Sequence[int]) -> tuple[BlockSpec, ...]:
        """As a job with this ``mixing.bucket`` has them."""
        return join_blocks(self.singles, bucket_bytes, group_of=lambda single: self._group[single.name])

    def sizes(self, begins: State) -> list[int]:
        """What to write for ``mixing.bucket`` if blocks are to begin at these places, beside the first of each line."""
        found = dict[int, int]()
        for line in self.lines:
            begin = line[0]
            for place in line:
                begin = place if place in begins else begin
                found[begin] = found.get(begin, 0) + block_bytes(self.singles[place])
        return [max(1, found[begin]) for begin in sorted(found)]

    def begins(self, bucket_bytes: int | Sequence[int]) -> State:
        """The opposite of `sizes`."""
        place = {single.slices[0].name: k for k, single in enumerate(self.singles)}
        firsts = {line[0] for line in self.lines}
        return frozenset(place[block.slices[0].name] for block in self.blocks(bucket_bytes)) - firsts

    def cut(self, cuts: Iterable[int], lines: Sequence[Sequence[int]]) -> State:
        """Blocks of these `lines` begin at the first of their places from each of `cuts` on."""
        begins = {next((place for place in line if place >= cut), line[0]) for cut in cuts for line in lines}
        return frozenset(begins - {line[0] for line in lines})

    def handling(self, blocks: Sequence[BlockSpec]) -> float:
        """Seconds that the messages of a step take of a worker's processor, about: a block goes to a neighbour or two,
        or to all who hold it and back."""
        return HANDLING_S * sum(
            2 if block.slices[0].name in self._near else 2 * len(block.owners or self._peers) - 2 for block in blocks
        )
