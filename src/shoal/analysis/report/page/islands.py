"""The map of a run: islands, their workers and the traffic between them."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from xml.etree.ElementTree import Element

from shoal.analysis.report.page.content import Flow
from shoal.analysis.report.page.element import tag
from shoal.cluster import Cluster
from shoal.utils.text import size
from shoal.utils.units import show_share

WIDTH, HEIGHT = 720, 440
MOST_LINES = 300
"""Lines drawn within islands, and between them: those with the most bytes."""
LABEL = 15
"""Workers are named if their island has this much radius for each."""
ELSEWHERE = "elsewhere"
"""The island of workers that are not in the cluster."""

Point = tuple[float, float]


def island_of(cluster: Cluster, peer: str) -> str:
    return cluster.host_of(peer).island if peer in cluster.peers else ELSEWHERE


def between_islands(cluster: Cluster, flows: Sequence[Flow]) -> list[Flow]:
    """`flows` summed by pair of islands, largest first, with the utilisation of the busiest link."""
    sums, uses = Counter[tuple[str, str]](), dict[tuple[str, str], float | None]()
    for flow in flows:
        pair = island_of(cluster, flow.source), island_of(cluster, flow.target)
        if pair[0] != pair[1]:
            sums[pair] += flow.nbytes
            uses[pair] = flow.use if uses.get(pair) is None else max(uses[pair] or 0.0, flow.use or 0.0)
    return [Flow(source=a, target=b, nbytes=n, use=uses[a, b]) for (a, b), n in sums.most_common()]


def draw_map(cluster: Cluster, peers: Sequence[str], flows: Sequence[Flow]) -> Element | None:
    """A line's width shows its bytes; it is highlighted if its link was busy for more than half of the time.

    None for one or two workers, of which a table says as much.
    """
    members: dict[str, list[str]] = {}
    for peer in sorted({*peers, *(end for flow in flows for end in (flow.source, flow.target))}):
        members.setdefault(island_of(cluster, peer), []).append(peer)
    if sum(map(len, members.values())) <= 2:
        return None
    centres, radius = _centres(list(members))
    places = {
        peer: _around(centres[island], 0.62 * radius if len(there) > 1 else 0.0, n, len(there))
        for island, there in members.items()
        for n, peer in enumerate(there)
    }
    top = min(y for _, y in centres.values()) - radius - 4
    bottom = max(y for _, y in centres.values()) + radius + 26  # names are below the islands
    left = min(x for x, _ in centres.values()) - radius - 24
    inside = [f for f in flows if island_of(cluster, f.source) == island_of(cluster, f.target)]
    return tag(
        "svg",
        *(tag("circle", cx=x, cy=y, r=radius, class_="island") for x, y in centres.values()),
        *_lines(inside, places, widest=3.0),
        *_lines(between_islands(cluster, flows), centres, widest=9.0, bend=0.14, gap=radius),
        *(
            tag("circle", tag("title", peer), cx=x, cy=y, r=_dot(radius), class_="worker")
            for peer, (x, y) in places.items()
        ),
        *(_label(peer, places[peer]) for there in members.values() if len(there) <= radius / LABEL for peer in there),
        *(_name(island, len(members[island]), centre, radius) for island, centre in centres.items()),
        viewBox=f"{left:.0f} {top:.0f} {WIDTH - 2 * left:.0f} {bottom - top:.0f}",
        style=f"max-width:{WIDTH - 2 * left:.0f}px",
        role="img",
        aria_label="Islands, workers and the traffic between them",
        class_="map",
    )


def _centres(islands: Sequence[str]) -> tuple[dict[str, Point], float]:
    """The centres of the islands, on an ellipse, and the radius that fits."""
    middle = WIDTH / 2, HEIGHT / 2
    if len(islands) == 1:
        return {islands[0]: middle}, 0.3 * HEIGHT
    across, down = 0.36 * WIDTH, 0.29 * HEIGHT if len(islands) > 2 else 0.0
    first = -math.pi / 2 if len(islands) > 2 else math.pi  # above, or to the left
    angles = [first + 2 * math.pi * n / len(islands) for n in range(len(islands))]
    centres = [(middle[0] + across * math.cos(a), middle[1] + down * math.sin(a)) for a in angles]
    nearest = min(math.dist(centres[n - 1], centres[n]) for n in range(len(centres)))
    return dict(zip(islands, centres, strict=True)), min(0.38 * nearest, 0.17 * HEIGHT)


def _around(centre: Point, radius: float, n: int, of: int) -> Point:
    angle = 2 * math.pi * n / of
    return centre[0] + radius * math.cos(angle), centre[1] + radius * math.sin(angle)


def _dot(radius: float) -> float:
    return max(1.5, min(5.0, radius / 12))


def _lines(
    flows: Sequence[Flow], places: Mapping[str, Point], *, widest: float, bend: float = 0.0, gap: float = 0.0
) -> list[Element]:
    """`bend` separates the two directions of a link, and `gap` keeps the ends away from `places`."""
    found = []
    for flow in flows[:MOST_LINES]:
        (x, y), (to_x, to_y) = here, there = places[flow.source], places[flow.target]
        middle = (x + to_x) / 2 + bend * (to_y - y), (y + to_y) / 2 - bend * (to_x - x)
        (x, y), (to_x, to_y) = _towards(middle, here, gap), _towards(middle, there, gap)
        used = "" if flow.use is None else f", in use {show_share(flow.use)} of the time"
        title = tag("title", f"{flow.source} > {flow.target}: {size(flow.nbytes)}{used}")
        busy = " busy" if (flow.use or 0.0) > 0.5 else ""
        width = max(0.6, widest * math.sqrt(flow.nbytes / max(1, flows[0].nbytes)))
        curve = f"M{x:.1f} {y:.1f}Q{middle[0]:.1f} {middle[1]:.1f} {to_x:.1f} {to_y:.1f}"
        found.append(tag("path", title, d=curve, stroke_width=width, class_=f"flow{busy}"))
    return found


def _towards(target: Point, place: Point, distance: float) -> Point:
    share = distance / (math.dist(place, target) or 1.0)
    return place[0] + share * (target[0] - place[0]), place[1] + share * (target[1] - place[1])


def _label(peer: str, place: Point) -> Element:
    return tag("text", peer, x=place[0], y=place[1] + 19, class_="label")


def _name(island: str, workers: int, centre: Point, radius: float) -> Element:
    label = island if workers == 1 else f"{island} ({workers})"
    return tag("text", label, x=centre[0], y=centre[1] + radius + 18, class_="name")
