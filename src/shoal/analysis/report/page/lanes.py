"""The timeline of a run's page: each worker's activities and the critical path, in its last and its slowest steps.

Each *view* is a picture of consecutive steps. ``lanes.js`` switches between them, zooms, and draws their time axes.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from heapq import nlargest
from xml.etree.ElementTree import Element

from shoal.analysis.explain.graph import Piece
from shoal.analysis.explain.recorded import Recorded
from shoal.analysis.report.page.content import Why
from shoal.analysis.report.page.element import note, tag
from shoal.analysis.steps import StepTable, covered
from shoal.club.time_accounting import BACKGROUND
from shoal.utils.intervals import Interval
from shoal.utils.text import clock
from shoal.utils.trace import Span

KINDS = {
    "forward": "forward pass",
    "both": "forward and backward pass",
    "backward": "backward pass",
    "update": "other computing",
    "send": "sending, or a collective",
    "wait": "waiting for a message",
}
STRIPS = {"send": (0.55, 0.2), "wait": (0.75, 0.2)}
COMPUTING_STRIP = 0.05, 0.5
"""The top and the height of each kind of box, as shares of its row."""
LAST_STEPS = 4
SLOW_STEPS = 3
MOST_ROWS = 64
MOST_BOXES = 3000
MOST_SLOW_BOXES = 1000
"""In the view of the last steps, and in that of a slow one."""
CROWDED = 60
"""With more boxes per row than this, fewer steps are shown."""
FINEST = 0.02
"""Spans are merged within this width, or within a multiple of it if there would be too many boxes."""
LEFT = 90
WIDTH = 1000
TOP = 18
AXIS = 22
"""The left edge and the width of the rows, the top of the first, and the height of the time axis below the last."""
CONTROLS = {"in": ("+", "Zoom in"), "out": ("−", "Zoom out"), "earlier": ("←", "Earlier"), "later": ("→", "Later")}
HELP = "Drag to zoom, and double-click to see all. For other steps, open the run's timeline.json at ui.perfetto.dev."


@dataclass(frozen=True, slots=True)
class _Box:
    row: int
    kind: str
    text: str
    start: float
    stop: float


@dataclass(frozen=True, slots=True)
class _View:
    title: str
    steps: Sequence[int]
    boxes: Sequence[_Box]


def draw_lanes(why: Why, table: StepTable) -> Element:
    """All views with their controls. `table` has the steps of the run that `why` explains."""
    run = why.run
    peers = _shown(run, why.path)
    views = [_last_steps(run, peers), *_slow_steps(run, peers, table)]
    seen = [kind for kind in KINDS if any(box.kind == kind for view in views for box in view.boxes)]
    legend = [tag("span", tag("i", class_=kind), KINDS[kind]) for kind in seen]
    legend += [tag("span", tag("i", class_="path"), "critical path")] if why.path else []
    choices = [_button(view.title, data_view=n, aria_pressed=str(n == 0).lower()) for n, view in enumerate(views)]
    zoom = [_button(sign, data_zoom=action, aria_label=label) for action, (sign, label) in CONTROLS.items()]
    pictures = [_picture(view, why, peers) for view in views]
    pictures[0].set("data-shown", "")
    some = "" if len(peers) == len(run.spans) else f"These are {len(peers)} of {len(run.spans)} workers. "
    return tag(
        "div",
        tag("p", tag("span", *choices), tag("span", *zoom), class_="controls"),
        tag("p", *legend, class_="legend"),
        tag("div", *pictures, class_="wide whole", tabindex=0),
        note(some + HELP),
        class_="timeline",
    )


def _button(text: str, **attributes: object) -> Element:
    return tag("button", text, type="button", **attributes)


def _shown(run: Recorded, path: Sequence[Piece]) -> list[str]:
    """All workers; if there are too many, those on the critical path come first."""
    first = dict.fromkeys(piece.peer for piece in path)
    return sorted([*first, *(peer for peer in sorted(run.spans) if peer not in first)][:MOST_ROWS])


def _last_steps(run: Recorded, peers: Sequence[str]) -> _View:
    steps = list(run.steps[-LAST_STEPS:])
    limit = min(MOST_BOXES, CROWDED * len(peers))
    while len(steps) > 1 and sum(map(len, _spans(run, peers, steps).values())) > limit:
        steps = steps[len(steps) // 2 :]
    title = f"step {steps[0] + 1:,}" if len(steps) == 1 else f"steps {steps[0] + 1:,} to {steps[-1] + 1:,}"
    return _View(f"recent: {title}", steps, _boxes(run, peers, steps, MOST_BOXES))


def _slow_steps(run: Recorded, peers: Sequence[str], table: StepTable) -> Iterator[_View]:
    """The slowest steps whose spans are kept. Of those with an evaluation, a checkpoint or a membership change, which
    would often take every place, only one is shown."""
    last = run.window[2]
    ends = run.ends[last]
    windows = {step: (ends[step - 1], ends[step]) for step in table.timed if step in ends and step - 1 in ends}
    steps = {step for step in covered(windows, run.spans[last]) if windows[step][0] < windows[step][1]}
    interrupted = table.interrupted(run.prepared.job)

    def seconds(step: int) -> float:
        return table.taken(step)[1]

    ordinary = nlargest(SLOW_STEPS, sorted(steps - interrupted), key=seconds)
    for step in [*ordinary, *nlargest(1, sorted(steps & interrupted), key=seconds)]:
        kind = "interrupted" if step in interrupted else "slow"
        title = f"{kind}: step {step + 1:,}, {clock(seconds(step))}"
        yield _View(title, [step], _boxes(run, peers, [step], MOST_SLOW_BOXES))


def _window(run: Recorded, steps: Sequence[int]) -> Interval:
    """From the start to the end of `steps`, at the worker that finished last."""
    ends = run.ends[run.window[2]]
    return ends[steps[0] - 1], ends[steps[-1]]


def _spans(run: Recorded, peers: Sequence[str], steps: Sequence[int]) -> Mapping[tuple[int, str], list[Span]]:
    """(row, kind) → its spans within `steps`, in the order of their starts."""
    begin, end = _window(run, steps)
    strips: dict[tuple[int, str], list[Span]] = {}
    for row, peer in enumerate(peers):
        within = [span for span in run.spans[peer] if span.stop > begin and span.start < end]
        for span in sorted(within, key=lambda span: span.start):
            if span.stop > span.start and span.name not in BACKGROUND:
                strips.setdefault((row, _kind(span)), []).append(span)
    return strips


def _boxes(run: Recorded, peers: Sequence[str], steps: Sequence[int], limit: int) -> list[_Box]:
    """About `limit` boxes at most: spans that are too short for that are merged with their successors."""
    begin, end = _window(run, steps)
    strips = _spans(run, peers, steps)
    finest_s = FINEST * (end - begin) / WIDTH
    while True:
        boxes = [box for (row, kind), spans in strips.items() for box in _joined(row, kind, spans, finest_s)]
        if len(boxes) <= limit or not 0 < finest_s < end - begin:
            return boxes
        finest_s *= 4


def _joined(row: int, kind: str, spans: Iterable[Span], finest_s: float) -> Iterator[_Box]:
    now: list[Span] = []
    for span in spans:
        if now and (span.stop - now[0].start > finest_s or span.start - now[-1].stop > finest_s):
            yield _box(row, kind, now)
            now = []
        now.append(span)
    if now:
        yield _box(row, kind, now)


def _box(row: int, kind: str, spans: Sequence[Span]) -> _Box:
    start = spans[0].start
    stop = max(span.stop for span in spans)
    to = spans[0].args.get("to") or spans[0].args.get("from")
    name = f"{spans[0].name}{f' ({to})' if to else ''}" if len(spans) == 1 else f"{len(spans)} × {KINDS[kind]}"
    return _Box(row, kind, f"{name}: {clock(stop - start)}", start, stop)


def _kind(span: Span) -> str:
    if span.lane in ("send", "wait"):
        return span.lane
    if span.lane != "compute":
        return "update"
    if span.name.startswith("forward-"):
        return "both"
    return next((kind for kind in ("forward", "backward") if span.name.startswith(kind)), "update")


def _picture(view: _View, why: Why, peers: Sequence[str]) -> Element:
    """Whatever zooms is in one group, which is `WIDTH` wide. The names cover its overflow."""
    run = why.run
    begin, end = _window(run, view.steps)
    height = max(14, min(44, 640 // len(peers)))
    bottom = TOP + height * len(peers)
    scale = WIDTH / max(end - begin, math.ulp(end))

    def x(at: float) -> float:
        return (min(max(at, begin), end) - begin) * scale

    def rectangle(box: _Box) -> Element:
        top, share = STRIPS.get(box.kind, COMPUTING_STRIP)
        across = {"x": f"{x(box.start):.2f}", "width": f"{max(FINEST, x(box.stop) - x(box.start)):.2f}"}
        down = {"y": f"{TOP + (box.row + top) * height:.1f}", "height": f"{share * height:.1f}"}
        return tag("rect", tag("title", box.text), class_=box.kind, **across, **down)

    def edge(step: int) -> Element:
        left = f"{x(_window(run, [step])[0]):.2f}"
        return tag("path", d=f"M{left} {TOP - 12}V{bottom}", class_="edge", data_x=left, data_step=f"{step + 1:,}")

    rows = {peer: TOP + (n + 0.3) * height for n, peer in enumerate(peers)}
    points = [f"{x(at):.2f} {rows[peer]:.1f}" for at, peer in _corners(why.path, begin, end) if peer in rows]
    path = tag("path", d="M" + "L".join(dict.fromkeys(points)) if points else "", class_="critical")
    zoomed = [*map(rectangle, view.boxes), *map(edge, view.steps), path]
    return tag(
        "svg",
        tag("g", *zoomed, class_="zoomed", transform=f"translate({LEFT})"),
        tag("rect", width=LEFT - 1, height=bottom, class_="margin"),
        *(tag("text", peer, x=LEFT - 6, y=f"{top + 4:.1f}", class_="who") for peer, top in rows.items()),
        tag("g", class_="axis"),
        viewBox=f"0 0 {LEFT + WIDTH} {bottom + AXIS}",
        role="img",
        aria_label=f"What each worker did, {view.title}",
        class_="lanes",
        data_seconds=end - begin,
        data_left=LEFT,
        data_bottom=bottom,
    )


def _corners(path: Sequence[Piece], begin: float, end: float) -> Iterator[tuple[float, str]]:
    """The time and the worker at both ends of each piece of the critical path within a window."""
    for piece in path:
        if piece.stop > begin and piece.start < end:
            yield piece.start, piece.peer
            yield piece.stop, piece.target or piece.peer
