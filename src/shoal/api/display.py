"""Shows a run to its caller: its text, and in a notebook also a progress bar and the learning curve."""

from __future__ import annotations

import html
import math
import sys
import time
from collections.abc import Mapping, Sequence
from typing import Any

from shoal.api.results import HELD_OUT, Row, read_history
from shoal.api.sessions import Session
from shoal.runtime.loop.folder import RunFolder
from shoal.utils.text import stopwatch

REDRAW_S = 1.0
WIDTH = 520
HEIGHT = 200
LEFT = 50
"""The margin for the labels of values."""
MARGIN = 22
MOST_POINTS = 500
COLOURS = {"training": "#3b82c4", "held-out": "#e0782a"}

Points = Sequence[tuple[float, float]]


def in_notebook() -> bool:
    """Whether this process is the kernel of Jupyter, Colab or a similar program."""
    ipython = sys.modules.get("IPython")
    return ipython is not None and hasattr(ipython.get_ipython(), "kernel")


class Display:
    """Shows what is new in a session whenever `update` is called, in the caller's thread and therefore in its cell."""

    def __init__(self, session: Session, *, quiet: bool) -> None:
        self._session = session
        self._quiet = quiet
        self._draws = not quiet and in_notebook()
        self._handle: Any = None
        self._cell = 0
        self._drawn: object = None
        self._drawn_at = -math.inf

    def update(self, *, has_ended: bool) -> None:
        while self._session.text:
            text = self._session.text.popleft()
            if not self._quiet:
                sys.stdout.write(text)
                sys.stdout.flush()
        if self._draws and (has_ended or time.monotonic() - self._drawn_at >= REDRAW_S):
            self._draw(has_ended=has_ended)

    def _draw(self, *, has_ended: bool) -> None:
        from IPython.core.getipython import get_ipython
        from IPython.display import HTML, display

        session = self._session
        status = session.status
        state = (status, len(session.reports), has_ended)
        if session.folder is None or not status or state == self._drawn:
            return
        self._drawn = state
        self._drawn_at = time.monotonic()
        picture = HTML(progress_bar(status, has_ended=has_ended) + curve(read_history(RunFolder(session.folder))))
        cell = getattr(get_ipython(), "execution_count", 0)
        if self._handle is None or cell != self._cell:
            self._handle = display(picture, display_id=True)
            self._cell = cell
        else:
            self._handle.update(picture)


def progress_bar(status: Mapping[str, Any], *, has_ended: bool) -> str:
    """HTML for the `status` of a session."""
    step = int(status["step"])
    steps = int(status["steps"])
    parts = [f"step {step:,} of {steps:,}"] if steps else []
    if not has_ended and status["time_left_s"] is not None:
        parts.append(f"{stopwatch(status['time_left_s'])} left")
    if not has_ended and not status["activity"].startswith("training"):
        parts.append(status["activity"])
    bar = f'<progress value="{step}" max="{max(1, steps)}" style="width: 260px"></progress>'
    return f"<div>{bar} {html.escape(', '.join(parts))}</div>"


def curve(history: Sequence[Row]) -> str:
    """An SVG of the training and the held-out loss, or of the reward if the run has one; empty without any."""
    metric = "reward" if any("reward" in row or f"{HELD_OUT}reward" in row for row in history) else "loss"
    lines = {"training": _points(history, metric), "held-out": _points(history, HELD_OUT + metric)}
    values = [value for points in lines.values() for _, value in points]
    if not values:
        return ""
    lowest = min(values)
    highest = max(values)
    last_step = max(1, int(history[-1]["step"]))
    right = WIDTH - MARGIN
    bottom = HEIGHT - MARGIN

    def place(step: float, value: float) -> tuple[float, float]:
        share = (value - lowest) / (highest - lowest) if highest > lowest else 0.5
        return round(LEFT + (right - LEFT) * step / last_step, 1), round(bottom - (bottom - MARGIN) * share, 1)

    shapes = [
        f'<path d="M{LEFT} {MARGIN}V{bottom}H{right}" fill="none" stroke="grey"/>',
        _label(LEFT - 5, MARGIN + 4, f"{highest:.3g}", "end"),
        _label(LEFT - 5, bottom, f"{lowest:.3g}", "end"),
        _label(LEFT, HEIGHT - 6, "0", "middle"),
        _label(right, HEIGHT - 6, f"step {last_step:,}", "end"),
    ]
    for number, (name, points) in enumerate((name, points) for name, points in lines.items() if points):
        colour = COLOURS[name]
        places = [place(step, value) for step, value in points]
        path = " ".join(f"{x},{y}" for x, y in places)
        shapes.append(f'<polyline points="{path}" fill="none" stroke="{colour}" stroke-width="2"/>')
        if name == "held-out":
            shapes += [f'<circle cx="{x}" cy="{y}" r="3" fill="{colour}"/>' for x, y in places]
        shapes.append(_label(LEFT + 170 * number, 12, f"{name} {metric} {points[-1][1]:.4g}", "start", colour))
    attributes = f'width="{WIDTH}" height="{HEIGHT}" font-family="sans-serif" font-size="12" role="img"'
    return f'<svg xmlns="http://www.w3.org/2000/svg" {attributes} aria-label="{metric} by step">{"".join(shapes)}</svg>'


def _points(history: Sequence[Row], name: str) -> Points:
    """At most `MOST_POINTS` finite values, evenly spaced up to the last one."""
    points = [(row["step"], row[name]) for row in history if math.isfinite(row.get(name, math.nan))]
    stride = math.ceil(len(points) / MOST_POINTS) or 1
    return points[(len(points) - 1) % stride :: stride]


def _label(x: float, y: float, text: str, anchor: str, colour: str = "currentColor") -> str:
    return f'<text x="{x}" y="{y}" text-anchor="{anchor}" fill="{colour}">{text}</text>'
