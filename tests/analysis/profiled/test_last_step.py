"""The step that a profiler has begun when it stops is not a training step."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch

from analysis.profiled.test_profiled import written, x
from shoal.analysis.profiled.rank import read, read_ranks
from shoal.errors import UserError


def trace(*steps: tuple[float, int], first: int = 0) -> list[dict[str, Any]]:
    """Consecutive steps, each given as its microseconds and its number of operators."""
    events = []
    start = 0.0
    for number, (duration, operators) in enumerate(steps, start=first):
        events.append(x("user_annotation", f"ProfilerStep#{number}", start, duration))
        events += [x("cpu_op", "aten::mm", start + n * duration / operators, 5) for n in range(operators)]
        start += duration
    return events


@pytest.mark.parametrize("last", [(40, 0), (90, 2), (30_000, 3), (500_000, 0)], ids=str)
def test_an_unfinished_last_step_is_left_out(tmp_path: Path, last: tuple[float, int]) -> None:
    rank = read(written(tmp_path / "a.json", trace((100_000, 10), (100_000, 10), last)))
    assert (rank.steps, rank.step_s) == (2, pytest.approx(0.1))


def test_a_fast_step_after_a_slow_warm_up_counts(tmp_path: Path) -> None:
    rank = read(written(tmp_path / "a.json", trace((900_000, 14), (100_000, 10))))
    assert (rank.steps, rank.step_s) == (2, pytest.approx(0.5))


def test_a_recording_of_nothing_but_an_unfinished_step_is_left_out(tmp_path: Path) -> None:
    whole = written(tmp_path / "a.json", trace((100_000, 10), (100_000, 10)), rank=0)
    unfinished = written(tmp_path / "b.json", trace((40, 0), first=5), rank=0)
    (rank,) = read_ranks([whole, unfinished])
    assert (rank.steps, rank.step_s) == (2, pytest.approx(0.1))
    with pytest.raises(UserError, match="nothing was computed"):
        read_ranks([unfinished])


def test_a_real_profiler_that_stops_while_active_has_as_many_steps_as_the_loop(tmp_path: Path) -> None:
    model = torch.nn.Linear(8, 8)
    schedule = torch.profiler.schedule(wait=0, warmup=1, active=10)
    with torch.profiler.profile(schedule=schedule) as profiler:
        for _ in range(4):
            model(torch.ones(8)).sum().backward()
            profiler.step()
    profiler.export_chrome_trace(str(tmp_path / "a.json"))
    assert read(tmp_path / "a.json").steps == 3
