"""Any fixed undirected graph, given as a list of edges, with Metropolis or explicit weights.

By default an edge has the weight 1 / (1 + the larger degree of its ends), which makes W symmetric and doubly
stochastic on any graph. Explicit weights must sum to less than 1 at each worker; the remainder is its own weight. In a
pipeline, worker numbers count within the replicas of each stage.

Relays change no result, but each adds a latency, and a relay is not blamed for non-finite values that it forwards.
They are used by `gossip`, `local-sgd`, `oldsgd`, `dmsgd`, `dposg` and `stochastic-gradient-push`.

Source: Xiao, Boyd and Kim, Distributed average consensus with least-mean-square deviation (2007).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from pydantic import Field, field_validator, model_validator

from shoal.errors import UserError
from shoal.topology._partition import place
from shoal.topology._protocol import Peer
from shoal.topology._rounds import OneRound, Round
from shoal.topology._underlay import Underlay
from shoal.topology._weights import metropolis
from shoal.utils import registry
from shoal.utils.units import WrongValueError

Edge = tuple[int | str, int | str] | tuple[int | str, int | str, float]
_FORM = 'write [0, 1], ["a", "b"] or, with a weight, [0, 1, 0.25]'


class Options(registry.Options):
    edges: tuple[Edge, ...] = Field(
        default=(),
        description="Undirected edges between workers, by name or by number in name order. A third entry is a weight,"
        " on all edges or on none.",
    )
    file: str | None = Field(
        default=None,
        min_length=1,
        description="Instead of edges: a text file, relative to the job, with one edge per line (a b, or a b weight;"
        " # begins a comment).",
    )

    relays: tuple[tuple[int, int, int], ...] = Field(
        default=(),
        description="Forwarding rules [source, from, to], by worker number: `to` gets the parameters of `source`"
        " through `from`. Other messages go directly. `fmmd` with relay = true finds such rules for shared links.",
    )

    @field_validator("edges", mode="before")
    @classmethod
    def _edges_are_pairs(cls, raw: Any) -> Any:
        if not isinstance(raw, list | tuple):
            raise WrongValueError("must be a list of edges", _FORM)
        return tuple(_edge(entry, n) for n, entry in enumerate(raw))

    @model_validator(mode="after")
    def _there_are_edges(self) -> Options:
        if bool(self.edges) == (self.file is not None):
            raise WrongValueError("one of edges and file is needed", "write e.g. edges = [[0, 1], [1, 2]]")
        if len({len(edge) for edge in self.edges}) > 1:
            raise WrongValueError("some edges have a weight and some have none", "weight all or none", key="edges")
        return self


class Graph(OneRound):
    """A fixed graph.

    Raises:
        UserError: an edge names an unknown worker, is a self-loop or is repeated; or a relay is unreachable.
    """

    def __init__(self, options: Options) -> None:
        self.edges, self.relays = options.edges, options.relays
        self._relayed: tuple[Sequence[Peer], dict[Peer, dict[Peer, Peer]]] | None = None

    def relayed(self, peers: Sequence[Peer], source: Peer) -> Mapping[Peer, Peer]:
        """Child → parent for the relayed messages of `source`; see `topology.tree`."""
        if not self.relays:
            return {}
        if self._relayed is None or self._relayed[0] is not peers:
            self._relayed = (peers, self._trees(peers))
        return self._relayed[1].get(source, {})

    def _trees(self, peers: Sequence[Peer]) -> dict[Peer, dict[Peer, Peer]]:
        found: dict[Peer, dict[Peer, Peer]] = {}
        for relay in self.relays:
            source, parent, child = (peers[_place(end, peers)] for end in relay)
            found.setdefault(source, {})[child] = parent
        for source, tree in found.items():
            has = {source, *self.gives(peers, {}, 0, source)} - set(tree)
            while more := {child for child, parent in tree.items() if parent in has} - has:
                has |= more
            if out := set(tree) - has:
                what = f"no chain of relays from {source!r} reaches {min(out)!r}"
                raise UserError(what, key="mixing.topology.relays", hint="relay only through workers that receive it")
        return found

    def made(self, peers: Sequence[Peer]) -> Round:
        pairs: dict[tuple[int, int], float] = {}
        for edge in self.edges:
            i, j = sorted((_place(edge[0], peers), _place(edge[1], peers)))
            if i == j:
                raise _wrong(edge, "joins a worker to itself", "leave it out")
            if (i, j) in pairs:
                raise _wrong(edge, "is listed twice", "write it once; edges are undirected")
            pairs[i, j] = edge[2] if len(edge) == 3 else 0.0
        if self.edges and len(self.edges[0]) == 3:
            weights = list(pairs.values())
        else:
            weights = metropolis(len(peers), list(pairs))
        return Round.of(len(peers), [(i, j, w) for (i, j), w in zip(pairs, weights, strict=True)])


def settle(options: Options, *, base: Path, peers: Sequence[Peer], underlay: Callable[[], Underlay]) -> dict[str, Any]:
    """The same graph with its file, if any, read into `edges`.

    Raises:
        UserError: the file cannot be read, or a line is not an edge.
    """
    edges = options.edges if options.file is None else _read(base / options.file)
    relays = {"relays": [list(relay) for relay in options.relays]} if options.relays else {}
    return {"name": "graph", "edges": [list(edge) for edge in edges], **relays}


def _read(path: Path) -> list[Edge]:
    try:
        lines = path.read_text(encoding="utf-8-sig").splitlines()
    except (OSError, UnicodeDecodeError) as error:
        hint = "give a text file with an edge per line"
        raise UserError(f"the edges cannot be read ({error})", file=str(path), hint=hint) from error
    words = [(number, line.partition("#")[0].split()) for number, line in enumerate(lines, 1)]
    edges = [_parsed(parts, str(path), number) for number, parts in words if parts]
    if not edges or len({len(edge) for edge in edges}) > 1:
        problem = "some edges have a weight and some have none" if edges else "there are no edges"
        raise UserError(problem, file=str(path), hint="write an edge per line: a b, or a b 0.25 on all of them")
    return edges


def _parsed(words: list[str], file: str, line: int) -> Edge:
    try:
        weights = [float(word) for word in words[2:]]
        return _edge([*(int(word) if word.isdecimal() else word for word in words[:2]), *weights], line)
    except ValueError:
        said = " ".join(words)
        raise UserError("not an edge", file=file, line=line, value=said, hint="write a b, or a b 0.25") from None


def _edge(entry: Any, n: int) -> Edge:
    ends = entry[:2] if isinstance(entry, list | tuple) and len(entry) in (2, 3) else ()
    if not ends or any(isinstance(end, bool) or not isinstance(end, int | str) for end in ends):
        raise WrongValueError(f"edge {n} is {entry!r}", _FORM)
    if len(entry) == 3 and (isinstance(entry[2], bool) or not isinstance(entry[2], int | float) or not entry[2] > 0):
        raise WrongValueError(f"edge {n} has the weight {entry[2]!r}", "a weight is a number above 0")
    return (*ends, float(entry[2])) if len(entry) == 3 else tuple(ends)


def _place(end: int | str, peers: Sequence[Peer]) -> int:
    if isinstance(end, int):
        if 0 <= end < len(peers):
            return end
        hint = f"numbers go from 0 to {len(peers) - 1}"
    else:
        try:
            return place(peers, end)
        except KeyError:
            hint = f"write one of {', '.join(peers[:8])}{' …' if len(peers) > 8 else ''}"
    raise UserError(f"an edge of the graph ends at {end!r}, which is not a worker", key="mixing.topology", hint=hint)


def _wrong(edge: Edge, problem: str, hint: str) -> UserError:
    return UserError(f"the edge {list(edge)} {problem}", key="mixing.topology", hint=hint)


strategy = Graph
