"""Describes a topology: its rate of consensus, traffic and round time, as text, JSON or a Graphviz drawing."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from shoal.topology import Topology, Underlay, matrix, spectral, traffic
from shoal.utils import text

DOT_HEAD = "digraph topology {\n  layout=circo; node [shape=circle, fontname=sans-serif];"

EXACT = 1e-12
_STEPS, _LINKS = 16, 64
"""Steps and links per step that are drawn as text."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Step:
    """One round. `links` are (from, to, weight) by worker index; a symmetric pair appears once, with from < to.

    `groups` are the groups that average, if the round is a partition. Per worker, `partners` counts those that it
    receives from, and `sent` its bytes. `seconds` is None without a network.
    """

    symmetric: bool
    links: tuple[tuple[int, int, float], ...]
    groups: tuple[tuple[int, ...], ...] | None
    partners: tuple[int, ...]
    sent: tuple[float, ...]
    seconds: float | None
    fullest: str | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Shape:
    """The properties of a topology on a given set of workers. `contraction` is per period."""

    name: str
    peers: tuple[str, ...]
    directed: bool
    contraction: float
    nbytes: float
    steps: tuple[Step, ...]

    @property
    def exact(self) -> bool:
        return self.contraction < EXACT

    @property
    def per_step(self) -> float:
        """The geometric mean of the contraction over the steps of a period."""
        return 0.0 if self.exact else self.contraction ** (1.0 / len(self.steps))

    @property
    def seconds(self) -> float | None:
        """The mean time of a round."""
        found = [step.seconds for step in self.steps if step.seconds is not None]
        return sum(found) / len(found) if found else None


def shape_of(
    name: str,
    topology: Topology,
    peers: Sequence[str],
    island: Mapping[str, int],
    *,
    nbytes: float,
    underlay: Underlay | None = None,
) -> Shape:
    """Analyse one period, for `nbytes` of parameters on the network `underlay`."""
    steps = tuple(
        _step(topology, tuple(peers), island, t, nbytes, underlay) for t in range(topology.period(peers, island))
    )
    return Shape(
        name=name,
        peers=tuple(peers),
        directed=not all(step.symmetric for step in steps),
        contraction=spectral(topology, peers, island),
        nbytes=nbytes,
        steps=steps,
    )


def _step(
    topology: Topology,
    peers: tuple[str, ...],
    island: Mapping[str, int],
    t: int,
    nbytes: float,
    underlay: Underlay | None,
) -> Step:
    w = matrix(topology, peers, island, t)
    symmetric = float(np.abs(w - w.T).max()) < EXACT
    # Row i takes from j, so the link leads from j to i.
    links = [(int(j), int(i), float(w[i, j])) for i, j in np.argwhere(w) if i != j and (i > j or not symmetric)]
    at = {peer: n for n, peer in enumerate(peers)}
    groups = [topology.group(peers, island, t, peer) for peer in peers]
    found = sorted({tuple(at[peer] for peer in group) for group in groups if group is not None})
    flows = {flow: share * nbytes for flow, share in traffic(topology, peers, island, t).items()}
    sent = [0.0] * len(peers)
    for (src, _), more in flows.items():
        sent[at[src]] += more
    loads = [] if underlay is None else underlay.loads(flows)
    top = int(np.argmax(loads)) if loads else None
    return Step(
        symmetric=symmetric,
        links=tuple(sorted(links)),
        groups=tuple(found) if found else None,
        partners=tuple(int(n) - 1 for n in np.count_nonzero(w, axis=1)),
        sent=tuple(sent),
        seconds=None if underlay is None else underlay.seconds(flows),
        fullest=None if underlay is None or top is None or loads[top] == 0.0 else underlay.categories[top].name,
    )


def shape_lines(shape: Shape) -> list[str]:
    """The figures, then a drawing of every step."""
    n, period = len(shape.peers), len(shape.steps)
    partners = [count for step in shape.steps for count in step.partners]
    sent = [nbytes for step in shape.steps for nbytes in step.sent]
    links = {(min(i, j), max(i, j)) for step in shape.steps for i, j, _ in step.links}
    agreed = (
        f"0: the average is exact (to {EXACT:g})"
        if shape.exact
        else f"{shape.contraction:.6g} ({shape.per_step:.6g} per step)"
    )
    lines = [
        f"{shape.name}: {text.plural(n, 'worker')}, period {period}, {'directed' if shape.directed else 'symmetric'}",
        f"  contraction per period  {agreed}",
        f"  spectral gap            {1.0 - shape.contraction:.6g}",
        f"  partners per step       {_span(min(partners), max(partners))}; links: {len(links)} in all",
        f"  sent per step           {text.size(sum(sent) / len(sent))} per worker, at most {text.size(max(sent))}"
        f" (parameters: {text.size(shape.nbytes)})",
    ]
    if shape.seconds is not None:
        slowest = max(shape.steps, key=lambda step: step.seconds or 0.0)
        full = f"; the fullest is {slowest.fullest}" if slowest.fullest else ""
        longest = text.clock(slowest.seconds or 0.0)
        lines.append(f"  time per round          {text.clock(shape.seconds)}, at most {longest}{full}; latency apart")
    drawn = [f"  t = {t:<3} {_drawn(step)}" for t, step in enumerate(shape.steps[:_STEPS])]
    return [*lines, *drawn, *(["  …"] if period > _STEPS else [])]


def _drawn(step: Step) -> str:
    if step.groups is not None:
        numbers = [" ".join(map(str, group)) for group in step.groups]
        parts = [f"[{group}]" if " " in group else f"({group})" for group in numbers]
    else:
        parts = [f"{i}{'─' if step.symmetric else '→'}{j} {weight:.4g}" for i, j, weight in step.links]
        parts += [f"({i})" for i, count in enumerate(step.partners) if count == 0]
    return "  ".join([*parts[:_LINKS], *(["…"] if len(parts) > _LINKS else [])])


def _span(low: int, high: int) -> str:
    return str(low) if low == high else f"{low} to {high}"


def shape_json(shape: Shape) -> dict[str, Any]:
    """All figures, in bytes and seconds."""
    return {
        "topology": shape.name,
        "workers": list(shape.peers),
        "period": len(shape.steps),
        "directed": shape.directed,
        "contraction": shape.contraction,
        "contraction_per_step": shape.per_step,
        "spectral_gap": 1.0 - shape.contraction,
        "exact": shape.exact,
        "parameter_bytes": shape.nbytes,
        "round_s": shape.seconds,
        "steps": [
            {
                "links": [{"from": i, "to": j, "weight": weight} for i, j, weight in step.links],
                "groups": step.groups,
                "partners": step.partners,
                "sent_bytes": step.sent,
                "round_s": step.seconds,
                "fullest": step.fullest,
            }
            for step in shape.steps
        ],
    }


def shape_dot(shape: Shape) -> str:
    """All links of a period as a Graphviz graph, labelled with their steps and weights."""
    lines = [DOT_HEAD]
    lines += [f'  w{i} [label="{peer}"];' for i, peer in enumerate(shape.peers)]
    seen: dict[tuple[int, int], list[str]] = {}
    for t, step in enumerate(shape.steps):
        for i, j, weight in step.links:
            seen.setdefault((i, j), []).append(f"{t}: {weight:.3g}")
    arrow = "forward" if shape.directed else "none"
    lines += [f'  w{i} -> w{j} [dir={arrow}, label="{", ".join(uses)}"];' for (i, j), uses in sorted(seen.items())]
    return "\n".join([*lines, "}", ""])
