"""A timeline of a run's last steps: each worker's activities, and the critical path."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from xml.etree.ElementTree import Element

from shoal.analysis.explain.graph import Piece
from shoal.analysis.explain.recorded import Recorded
from shoal.analysis.report.page.content import Why
from shoal.analysis.report.page.element import tag
from shoal.club.time_accounting import BACKGROUND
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
MOST_STEPS, MOST_ROWS, MOST_BOXES = 4, 64, 3000
CROWDED = 60
"""With more boxes per row than this, fewer steps are shown."""
LEFT, WIDTH, TOP = 90, 1000, 18
"""The left edge and width of the time axis, and the top of the first row."""


@dataclass(frozen=True, slots=True)
class _Box:
    row: int
    kind: str
    text: str
    start: float
    stop: float


def draw_lanes(why: Why) -> tuple[Element, str]:
    """The picture, and a caption that names its steps."""
    run = why.run
    peers = _shown(run, why.path)
    steps, finest = list(run.steps[-MOST_STEPS:]), 0.4
    while True:
        begin, end = _window(run, steps)
        boxes = list(_boxes(run, peers, begin, end, finest * (end - begin) / WIDTH))
        if len(steps) > 1 and len(boxes) > min(MOST_BOXES, CROWDED * len(peers)):
            steps = steps[len(steps) // 2 :]
        elif len(boxes) > MOST_BOXES:
            finest *= 2
        else:
            break
    height = max(11, min(40, 640 // len(peers)))
    scale = WIDTH / (end - begin)

    def x(at: float) -> float:
        return LEFT + (min(max(at, begin), end) - begin) * scale

    seen = [kind for kind in KINDS if any(box.kind == kind for box in boxes)]
    bottom = TOP + height * len(peers)
    picture = tag(
        "svg",
        *(_row(n, peer, height) for n, peer in enumerate(peers)),
        *(_drawn(box, x(box.start), x(box.stop), height) for box in boxes),
        *(_step(step, x(_end(run, step - 1)), x(_end(run, step)), bottom) for step in steps),
        tag("path", d=_line(why.path, peers, begin, end, x, height), class_="critical"),
        viewBox=f"0 0 {LEFT + WIDTH + 6} {bottom + 4}",
        role="img",
        aria_label="What each worker did in the last steps",
        class_="lanes",
    )
    legend = [tag("span", tag("i", class_=kind), KINDS[kind]) for kind in seen]
    legend += [tag("span", tag("i", class_="path"), "critical path")] if why.path else []
    which = f"step {steps[0] + 1}" if len(steps) == 1 else f"steps {steps[0] + 1} to {steps[-1] + 1}"
    some = "" if len(peers) == len(run.spans) else f", {len(peers)} of {len(run.spans)} workers"
    return tag(
        "div", tag("p", *legend, class_="legend"), tag("div", picture, class_="wide whole", tabindex=0)
    ), which + some


def _shown(run: Recorded, path: Sequence[Piece]) -> list[str]:
    """All workers; if there are too many, those on the critical path come first."""
    first = dict.fromkeys(piece.peer for piece in path)
    return sorted([*first, *(peer for peer in sorted(run.spans) if peer not in first)][:MOST_ROWS])


def _window(run: Recorded, steps: Sequence[int]) -> tuple[float, float]:
    return _end(run, steps[0] - 1), _end(run, steps[-1])


def _end(run: Recorded, step: int) -> float:
    """When the worker that finished last had completed `step`."""
    return run.ends[run.window[2]][step]


def _boxes(run: Recorded, peers: Sequence[str], begin: float, end: float, finest: float) -> Iterator[_Box]:
    """Spans that are too short to see are merged with their successors."""
    for row, peer in enumerate(peers):
        by_kind: dict[str, list[Span]] = {}
        for span in run.spans[peer]:
            if span.stop > begin and span.start < end and span.stop > span.start and span.name not in BACKGROUND:
                by_kind.setdefault(_kind(span), []).append(span)
        for kind, spans in by_kind.items():
            yield from _joined(row, kind, sorted(spans, key=lambda s: s.start), finest)


def _joined(row: int, kind: str, spans: Iterable[Span], finest: float) -> Iterator[_Box]:
    now: list[Span] = []
    for span in spans:
        if now and (span.stop - now[0].start > finest or span.start - now[-1].stop > finest):
            yield _box(row, kind, now)
            now = []
        now.append(span)
    if now:
        yield _box(row, kind, now)


def _box(row: int, kind: str, spans: Sequence[Span]) -> _Box:
    start, stop = spans[0].start, max(span.stop for span in spans)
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


def _drawn(box: _Box, left: float, right: float, height: int) -> Element:
    """The rectangle of `box`: computation at the top of its row, messages in a thinner strip below."""
    top, deep = TOP + box.row * height + 1, 0.62 * height - 1
    if box.kind in ("send", "wait"):
        top, deep = top + deep, 0.3 * height
    width = f"{max(0.4, right - left):.1f}"
    return tag(
        "rect",
        tag("title", box.text),
        x=f"{left:.1f}",
        y=f"{top:.1f}",
        width=width,
        height=f"{deep:.1f}",
        class_=box.kind,
    )


def _row(n: int, peer: str, height: int) -> Element:
    return tag("text", peer, x=LEFT - 6, y=f"{TOP + (n + 0.62) * height:.1f}", class_="who")


def _step(step: int, left: float, right: float, bottom: int) -> Element:
    """A line where the step begins, and its number, counted from 1 as in the terminal, if that fits."""
    line = tag("path", d=f"M{left:.1f} {TOP - 4}V{bottom}", class_="edge")
    number = tag("text", f"step {step + 1}", x=f"{left + 3:.1f}", y=TOP - 6, class_="step")
    return tag("g", line, number) if right - left > 50 else line


def _line(
    path: Sequence[Piece], peers: Sequence[str], begin: float, end: float, x: Callable[[float], float], height: int
) -> str:
    """The critical path as an SVG path through the workers' rows."""
    rows = {peer: TOP + (n + 0.35) * height for n, peer in enumerate(peers)}
    points = []
    for piece in path:
        if piece.stop > begin and piece.start < end:
            ends = (piece.start, piece.peer), (piece.stop, piece.target or piece.peer)
            points += [f"{x(at):.1f} {rows[peer]:.1f}" for at, peer in ends if peer in rows]
    return "M" + "L".join(dict.fromkeys(points)) if points else ""
