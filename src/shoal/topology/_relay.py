"""Relaying: forwards parameters through other workers to relieve shared links.

A source's parameters travel unchanged down a tree of workers. If several workers at a remote site need them, one
receives them and forwards them within that site.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from shoal.topology._protocol import Peer, Topology
from shoal.topology._underlay import Flow, Underlay

Tree = Mapping[Peer, Peer]
"""Child → parent in the tree of one source."""

_SHARPNESS = 12
"""The search minimises the sum of loads to this power: a smooth maximum, which falls if one of several peaks does."""
_SMALLEST = 1e-9


def tree(topology: Topology, peers: Sequence[Peer], island: Mapping[Peer, int], t: int, source: Peer) -> Tree:
    """The tree of `source` at step t: direct to every receiver, unless the topology defines relays."""
    relayed = getattr(topology, "relayed", None)
    straight = dict.fromkeys(topology.gives(peers, island, t, source), source)
    return straight if relayed is None else {**straight, **relayed(peers, source)}


def relays(underlay: Underlay, wanted: Mapping[Peer, Iterable[Peer]]) -> dict[Peer, dict[Peer, Peer]]:
    """A tree for each source, such that a round takes no longer than with direct messages.

    A greedy search starts from direct messages and repeatedly reassigns the one parent that best relieves the most
    loaded category, until it reaches a local optimum.

    Args:
        wanted: source → the peers that need its parameters.

    Source: the model is that of Sun, Nguyen and He, Communication Optimization for Decentralized Learning atop
    Bandwidth-limited Edge Networks (2025), who solve it as a mixed-integer program; this search is ours.
    """
    search = _Search(underlay, {source: tuple(takers) for source, takers in wanted.items()})
    straight = search.trees.copy()
    while search.improve():
        pass
    faster = underlay.seconds(flows_of(search.trees)) < underlay.seconds(flows_of(straight)) * (1 - _SMALLEST)
    return search.trees if faster else straight


def flows_of(trees: Mapping[Peer, Tree]) -> dict[Flow, float]:
    """The traffic of each flow, in multiples of the model size."""
    flows: dict[Flow, float] = {}
    for tree_ in trees.values():
        for child, parent in tree_.items():
            flows[parent, child] = flows.get((parent, child), 0.0) + 1.0
    return flows


def traffic(topology: Topology, peers: Sequence[Peer], island: Mapping[Peer, int], t: int) -> dict[Flow, float]:
    """The traffic of each flow at step t, in multiples of the model size.

    As in gossip, a group of g > 2 uses a ring all-reduce, 2(g - 1)/g from each member to the next. Otherwise each
    worker's parameters go to all of its out-neighbours.
    """
    sent: dict[Flow, float] = {}
    for me in peers:
        group = topology.group(peers, island, t, me)
        if group is not None and len(group) > 2:
            following = group[(list(group).index(me) + 1) % len(group)]
            sent[me, following] = 2.0 * (len(group) - 1) / len(group)
        else:
            for to, by in tree(topology, peers, island, t, me).items():
                sent[by, to] = sent.get((by, to), 0.0) + 1.0
    return sent


@dataclass(slots=True)
class _Search:
    underlay: Underlay
    wanted: Mapping[Peer, Sequence[Peer]]
    trees: dict[Peer, dict[Peer, Peer]] = field(init=False)
    loads: list[float] = field(init=False)
    unit: float = field(init=False)

    def __post_init__(self) -> None:
        self.trees = {source: dict.fromkeys(takers, source) for source, takers in self.wanted.items()}
        self.loads = self.underlay.loads(flows_of(self.trees))
        self.unit = max(self.loads, default=0.0) or 1.0

    def improve(self) -> bool:
        """Apply the best change that relieves the most loaded category; return False if there is none."""
        if not self.loads:
            return False
        worst = max(range(len(self.loads)), key=self.loads.__getitem__)
        best: tuple[float, Peer, dict[Peer, Peer]] | None = None
        for source, tree_ in self.trees.items():
            for child, parent in tree_.items():
                if worst not in self.underlay.crossed((parent, child)):
                    continue
                for other in self._alternatives(source, child):
                    gain = self._gain(tree_, other)
                    if gain < -_SMALLEST and (best is None or gain < best[0]):
                        best = (gain, source, other)
        if best is None:
            return False
        _, source, other = best
        for c, seconds in self._change(self.trees[source], other).items():
            self.loads[c] += seconds
        self.trees[source] = other
        return True

    def _alternatives(self, source: Peer, child: Peer) -> Iterator[dict[Peer, Peer]]:
        """The trees in which `child` has another parent: a node of the tree, or a peer added as a relay."""
        tree_ = self.trees[source]
        below = _subtree(tree_, child)
        for other in (source, *tree_):
            if other not in below and other != tree_[child]:
                yield self._pruned(source, {**tree_, child: other})
        for other in self.wanted:
            if other != source and other not in tree_:
                yield {**tree_, other: tree_[child], child: other}

    def _pruned(self, source: Peer, tree_: dict[Peer, Peer]) -> dict[Peer, Peer]:
        """`tree_` without relays that have no children."""
        while idle := set(tree_) - set(tree_.values()) - set(self.wanted[source]):
            tree_ = {child: parent for child, parent in tree_.items() if child not in idle}
        return tree_

    def _gain(self, tree_: Tree, other: Tree) -> float:
        """The change in the objective; negative is better."""
        gain = 0.0
        for c, seconds in self._change(tree_, other).items():
            before = self.loads[c] / self.unit
            gain += max(0.0, before + seconds / self.unit) ** _SHARPNESS - before**_SHARPNESS
        return gain

    def _change(self, tree_: Tree, other: Tree) -> dict[int, float]:
        """Category → additional seconds if `other` replaces `tree_`."""
        old, new = {(p, c) for c, p in tree_.items()}, {(p, c) for c, p in other.items()}
        found: dict[int, float] = {}
        for flows, sign in ((old - new, -1.0), (new - old, 1.0)):
            for flow in flows:
                for c in self.underlay.crossed(flow):
                    found[c] = found.get(c, 0.0) + sign / self.underlay.categories[c].bytes_per_s
        return found


def _subtree(tree_: Tree, top: Peer) -> set[Peer]:
    """`top` and its descendants."""
    found, grew = {top}, True
    while grew:
        more = {child for child, parent in tree_.items() if parent in found} - found
        found |= more
        grew = bool(more)
    return found
