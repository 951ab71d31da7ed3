"""Draw a pipeline timeline as text: one line per stage, time from left to right."""

from __future__ import annotations

from collections.abc import Sequence

from shoal.schedule._replay import Replay, Timed

FILL = {"F": ">", "B": "<", "I": "-", "W": "="}
"""Fill characters for forward, backward, input-gradient and weight-gradient passes."""


def draw(replay: Replay | Sequence[Timed], *, columns: int = 80) -> str:
    """A timeline that is `columns` characters wide, without a trailing newline.

    Stages are grouped by device, and devices are ordered by their first stage. A tensor-parallel stage has a line per
    member. An action is drawn as its micro-batch number followed by ``>`` (F), ``<`` (B), ``-`` (I) or ``=`` (W). The
    number is omitted if it does not fit, and actions shorter than half a column may be invisible.

    ::

        a 0  0>1>      0<<<1<<<
        b 1    0>1>0<<<1<<<
    """
    lines: dict[tuple[str, int], list[Timed]] = {}
    first: dict[str, int] = {}
    for timed in replay.order if isinstance(replay, Replay) else replay:
        stage = timed.action.stage
        lines.setdefault((timed.device, stage), []).append(timed)
        first[timed.device] = min(stage, first.get(timed.device, stage))
    name = max(map(len, first))
    number = len(str(max(stage for _, stage in lines)))
    makespan = max(timed.stop for timeds in lines.values() for timed in timeds)
    scale = columns / makespan if makespan else 0.0
    told = []
    for device, stage in sorted(lines, key=lambda line: (first[line[0]], *line)):
        label = device if first[device] == stage else ""
        told.append(f"{label:<{name}} {stage:>{number}}  {_line(lines[device, stage], columns, scale)}".rstrip())
    return "\n".join(told)


def _line(timeds: list[Timed], columns: int, scale: float) -> str:
    cells, before = [" "] * columns, (-1, -1)
    for timed in timeds:
        start, stop = int(timed.start * scale + 0.5), int(timed.stop * scale + 0.5)
        start += before[0] == start < before[1]  # two micro-batches that a tensor-parallel group interleaves
        before = start, stop
        label = str(timed.action.microbatch)
        text = (label if len(label) <= stop - start else "").ljust(stop - start, FILL[timed.action.kind])
        cells[start:stop] = text
    return "".join(cells)
