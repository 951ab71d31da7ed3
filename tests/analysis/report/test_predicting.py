"""What people are told of predictions, beside the table."""

from __future__ import annotations

from pathlib import Path

import pytest

from analysis.predict import made
from shoal import cluster as clusters
from shoal.analysis.predict.choices import Wanted
from shoal.analysis.predict.forecast import Forecasts, forecasts_of
from shoal.analysis.report.predicting import forecast_lines

FAR = """
defaults.within_island = { latency = "0.2 ms", bandwidth = "1 Gbps" }
[[device]]
name = "w"
count = 2
speed = "1 TFLOP/s"
memory = "8 GiB"
memory_bandwidth = "1000 GB/s"
price_per_hour = "1 $/h"
"""


def predicted(folder: Path, *, parameters: int, mixings: tuple[str, ...], blocks: int = 20) -> Forecasts:
    """Two workers that compute half a second each in a step, on a line of 1 Gbit/s."""
    on, job = clusters.parse(FAR), made.job(folder, "batch.size=32", "batch.micro=4")
    plan = made.plan(on, (parameters // blocks,) * blocks, flops=0.5e12 / 16, batch=32)
    wanted = Wanted(mixings=mixings, topologies=["ring"], lighter="int8")
    return forecasts_of(job, on, plan, wanted=wanted)


def told(found: Forecasts, folder: Path, objective: str = "time") -> list[str]:
    lines = forecast_lines(found, made.job(folder), "time" if objective == "time" else "dollars", workers=2)
    start = next((n for n, line in enumerate(lines) if line.startswith("one machine alone")), len(lines))
    return lines[start : start + 3]


@pytest.mark.system
def test_one_machine_that_beats_two_is_named_with_what_would_help(tmp_path: Path) -> None:
    """100 M parameters are 400 MB: 3.2 s one way, against a second for the whole batch on one machine."""
    found = predicted(tmp_path, parameters=100_000_000, mixings=("all-reduce", "gossip", "diloco"))
    assert found.alone["time"][1].step_s == pytest.approx(1.0, rel=0.01)
    assert found.recommended("time").step_s == pytest.approx(3.2, rel=0.01)
    assert found.best("time").choice.mixing == "all-reduce"
    assert told(found, tmp_path) == [
        "one machine alone is faster: a step's whole batch takes w-0 1 s, and all 3.2 s with gossip on ring",
        "  local steps would help: 0.535 s with diloco",
        "  fewer bytes would help: 0.813 s with gossip on ring in int8",
    ]
    narrow = forecast_lines(found, made.job(tmp_path), "time", workers=2, columns=72)
    assert max(map(len, narrow)) <= 72 and any(line.startswith("no room for: ") for line in narrow)
    assert told(found, tmp_path, "dollars")[0] == (
        "one machine alone is cheaper: a step's whole batch takes w-0 0.000279 $, and all 0.00178 $ with gossip on ring"
    )


@pytest.mark.system
def test_what_learns_nearly_as_much_is_named_where_it_is_faster(tmp_path: Path) -> None:
    both = "all-reduce", "far-all-reduce"
    found = predicted(tmp_path, parameters=20_000_000, mixings=both, blocks=4)
    lines = forecast_lines(found, made.job(tmp_path), "time", workers=2)
    assert any(line.startswith("with nearly the same loss after as many steps: far-all-reduce, ") for line in lines)
    found = predicted(tmp_path, parameters=20, mixings=both, blocks=4)
    alone = forecast_lines(found, made.job(tmp_path), "time", workers=2)
    assert not any("nearly the same" in line for line in alone)


@pytest.mark.system
def test_one_machine_that_nothing_beats(tmp_path: Path) -> None:
    found = predicted(tmp_path, parameters=100_000_000, mixings=("all-reduce",), blocks=2)
    assert told(found, tmp_path)[1].startswith("  no algorithm that was compared beats it; a larger batch.size")


@pytest.mark.system
def test_nothing_is_said_where_two_machines_are_faster(tmp_path: Path) -> None:
    """A tenth of the parameters travels in a third of a second, behind the computing."""
    assert not told(predicted(tmp_path, parameters=10_000_000, mixings=("all-reduce", "gossip"), blocks=4), tmp_path)
