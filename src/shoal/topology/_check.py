"""Rejects a topology that would change the mean, deadlock or never reach consensus, before the run starts."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from shoal.errors import UserError
from shoal.topology._protocol import Peer, Topology

if TYPE_CHECKING:
    import networkx as nx

Rows = dict[Peer, Mapping[Peer, float]]
TOLERANCE = 1e-9


def check(topology: Topology, peers: Sequence[Peer], island: Mapping[Peer, int], *, push_sum: bool = False) -> None:
    """Validate a custom topology at every step of a period.

    Every W(t) must be doubly stochastic, with positive weights and a positive diagonal. Rows, `gives` and groups must
    be sorted and consistent. The period, `fixed` and `directed` must be as declared, and the union of a period's graphs
    must be connected. Reads two periods of rows, in O(non-zero weights), without building matrices.

    Args:
        push_sum: only the columns must sum to 1, because the algorithm corrects for the rows. The union must then be
            strongly connected, which double stochasticity would imply.

    Raises:
        UserError: names the topology, the step and the row.
    """
    import networkx as nx  # slow to load, and seldom needed

    checker = _Checker(topology, tuple(peers), island, push_sum=push_sum)
    period = topology.period(peers, island)
    if not isinstance(period, int) or period < 1:
        raise checker.error(f"period is {period!r}", "period() must return a whole number of steps, at least 1")
    graph: nx.DiGraph[Peer] = nx.DiGraph()
    graph.add_nodes_from(peers)
    first: Rows = {}
    for t in range(period):
        rows = checker.rows(t)
        first = first or rows
        checker.doubly_stochastic(t, rows)
        checker.exchanges(t, rows)
        checker.groups(t, rows)
        checker.claims(t, rows, first, again=checker.rows(t + period), period=period)
        graph.add_edges_from((peer, me) for me, row in rows.items() for peer in row)
    pieces = list(nx.weakly_connected_components(graph))
    if len(pieces) > 1:
        listed = " | ".join(", ".join(sorted(piece)) for piece in pieces)
        raise checker.error(
            f"over a period of {period} the peers form {len(pieces)} disconnected components: {listed}", "link them"
        )
    if push_sum and (unreachable := _unreachable_pair(graph)):
        a, b = unreachable
        raise checker.error(
            f"over a period of {period} there is no path from {a!r} to {b!r}", "add a link in that direction"
        )


class _Checker:
    def __init__(
        self, topology: Topology, peers: tuple[Peer, ...], island: Mapping[Peer, int], *, push_sum: bool
    ) -> None:
        self.topology, self.peers, self.island, self.push_sum = topology, peers, island, push_sum

    def error(self, problem: str, hint: str, *, t: int | None = None, row: Peer | None = None) -> UserError:
        where = "" if t is None else f"step {t}: " if row is None else f"step {t}, row {row!r}: "
        kind = type(self.topology)
        return UserError(
            f"topology {kind.__module__}:{kind.__qualname__}: {where}{problem}", key="mixing.topology", hint=hint
        )

    def rows(self, t: int) -> Rows:
        """All rows of W(t), each checked: sorted, known peers, positive weights, a diagonal, and the sum."""
        rows: Rows = {}
        known = set(self.peers)
        for me in self.peers:
            row = rows[me] = self.topology.takes(self.peers, self.island, t, me)
            if unknown := sorted(row.keys() - known):
                raise self.error(f"takes from {unknown}, which are not peers", "take from peers only", t=t, row=me)
            if list(row) != sorted(row):
                raise self.error(
                    f"the order is {list(row)}", "return the weights in sorted order of peers", t=t, row=me
                )
            if me not in row:
                raise self.error("no weight for itself", "give the peer's own value a positive weight", t=t, row=me)
            for peer, weight in row.items():
                if not weight > 0:
                    raise self.error(f"weight {weight!r} for {peer!r}", "list only positive weights", t=t, row=me)
            total = math.fsum(row.values())
            if not self.push_sum and not math.isclose(total, 1.0, abs_tol=TOLERANCE):
                hint = "a row of W must sum to 1, unless mixing.name is stochastic-gradient-push"
                raise self.error(f"the weights sum to {total!r}", hint, t=t, row=me)
        return rows

    def doubly_stochastic(self, t: int, rows: Rows) -> None:
        columns: dict[Peer, list[float]] = {peer: [] for peer in self.peers}
        for row in rows.values():
            for peer, weight in row.items():
                columns[peer].append(weight)
        for peer, weights in columns.items():
            total = math.fsum(weights)
            if not math.isclose(total, 1.0, abs_tol=TOLERANCE):
                raise self.error(
                    f"all peers together take {total!r} of it, so mixing would change the workers' mean",
                    "a column of W must sum to 1, too",
                    t=t,
                    row=peer,
                )

    def exchanges(self, t: int, rows: Rows) -> None:
        """Check that every receive has a matching send, and vice versa."""
        takers: dict[Peer, list[Peer]] = {peer: [] for peer in self.peers}
        for me in self.peers:
            for peer in rows[me]:
                if peer != me:
                    takers[peer].append(me)
        for me in self.peers:
            gives = list(self.topology.gives(self.peers, self.island, t, me))
            if gives != takers[me]:
                problem = f"gives to {gives}, but {takers[me]} take from it"
                raise self.error(
                    problem, "gives() must list, sorted, the other peers whose rows include this one", t=t, row=me
                )

    def groups(self, t: int, rows: Rows) -> None:
        """Check that either no peer has a group, or W(t) is the partition that the groups describe."""
        groups = {me: self.topology.group(self.peers, self.island, t, me) for me in self.peers}
        for me, group in groups.items():
            if (group is None) != (groups[self.peers[0]] is None):
                raise self.error("some peers have a group and some have none", "all or none of a step", t=t, row=me)
            if group is None:
                continue
            if list(group) != list(rows[me]) or any(list(rows[peer]) != list(group) for peer in group):
                raise self.error(
                    f"the group is {list(group)}, but that is not what each of its members takes from",
                    "group() must be the sorted list of peers that every member takes from, or None",
                    t=t,
                    row=me,
                )
            for peer, weight in rows[me].items():
                if not math.isclose(weight, 1 / len(group), abs_tol=TOLERANCE):
                    raise self.error(
                        f"weight {weight!r} for {peer!r} in a group of {len(group)}",
                        "all members of a group must have equal weights; return None from group() otherwise",
                        t=t,
                        row=me,
                    )

    def claims(self, t: int, rows: Rows, first: Rows, *, again: Rows, period: int) -> None:
        for me in self.peers:
            if not _same(rows[me], again[me]):
                raise self.error(
                    f"differs at step {t + period}", f"W must repeat after its period, {period}", t=t, row=me
                )
            if self.topology.fixed and rows[me].keys() != first[me].keys():
                raise self.error("the neighbours differ from those at step 0", "set fixed = False", t=t, row=me)
            for peer, weight in rows[me].items():
                if not self.topology.directed and not math.isclose(rows[peer].get(me, 0.0), weight, abs_tol=TOLERANCE):
                    problem = f"takes {weight!r} of {peer!r}, which takes {rows[peer].get(me, 0.0)!r} back"
                    raise self.error(problem, "set directed = True", t=t, row=me)


def _same(a: Mapping[Peer, float], b: Mapping[Peer, float]) -> bool:
    return a.keys() == b.keys() and all(math.isclose(a[peer], b[peer], abs_tol=TOLERANCE) for peer in a)


def _unreachable_pair(graph: nx.DiGraph[Peer]) -> tuple[Peer, Peer] | None:
    """Peers (a, b) with no path from a to b, or None. The edges of `graph` lead from senders to receivers."""
    import networkx as nx  # slow to load, and seldom needed

    one = min(graph)
    for unreachable in sorted(graph.nodes - nx.descendants(graph, one) - {one}):
        return one, unreachable
    for source in sorted(graph.nodes - nx.ancestors(graph, one) - {one}):
        return source, one
    return None
