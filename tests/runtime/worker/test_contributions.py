"""Progress lines, summaries and ``shoal peers`` show shares of the work. Only the summary has a speed-up."""

from __future__ import annotations

import io
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from shoal.analysis.report.progress import Plain, Progress
from shoal.analysis.report.speed_up import SpeedUp
from shoal.analysis.report.summary import Summary, summarize
from shoal.club.status import WorkerStatus
from shoal.runtime.loop.contributions import contribution_fields
from shoal.runtime.worker import Report, RunFolder
from shoal.utils.trace import Event

ALONE = {"host": [100.0, 10.0, 10.0, 0.0]}
TOGETHER = {"host": [60.0, 6.0, 6.25, 0.0], "friend": [40.0, 6.0, 6.25, 0.0]}
"""FLOPs, computing time, elapsed time and extra FLOPs. Alone, the host takes 10 s for a step and 2 s to evaluate."""
WORKLOAD = {"step": 100.0, "evaluation": 20.0}


def report(step: int, rows: dict[str, list[float]], **more: Any) -> Report:
    fields = {"step": step, "loss": 1.0, "tokens_per_s": 9.0, "sent_bytes": 0, "received_bytes": 0, "seconds": 1.0}
    return Report(kind="step", fields=fields | contribution_fields(rows, "host") | {"workload": WORKLOAD} | more)


def done(step: int, seconds: float) -> Report:
    return Report(kind="done", fields={"step": step, "seconds": seconds})


def start(step: int, *peers: str) -> Report:
    fields = {"peers": peers, "steps": 9, "first_step": step, "parameters": 1, "tokens_per_step": 1}
    return Report(kind="start", fields=fields)


def summary_of(folder: Path, *reports: Report, machine: tuple[str, ...] = ("host",)) -> Summary:
    """The wall clock reads 100 s more at each report."""
    now = 0.0
    progress = Progress(speed_up=SpeedUp(machine), clock=lambda: now)
    for each in reports:
        now += 100.0
        progress(each)
    return summarize(progress, name="run", folder=RunFolder(folder), world="open", outcomes={}, command="shoal")


def test_a_progress_line_has_the_recent_shares_and_no_speed_up() -> None:
    progress = Progress(steps=2, speed_up=SpeedUp(["host"]))
    screen = io.StringIO()
    display = Plain(progress, Console(file=screen))
    for each in (report(1, ALONE), report(2, TOGETHER)):
        progress(each)
        display(each)
    assert "as fast" not in screen.getvalue()
    assert screen.getvalue().endswith("(friend 40%, host 60%)\n")


def test_a_machine_with_two_devices_has_one_share() -> None:
    progress = Progress(steps=2)
    progress.overall.machines = {"friend": "friend", "friend-2": "friend"}
    progress(report(1, TOGETHER | {"friend-2": [20.0, 6.0, 6.25, 0.0]}))
    assert progress.recent.shares == progress.overall.shares == {"friend": 0.5, "host": 0.5}


def test_the_summary_compares_steps_and_evaluations_with_the_time_of_the_whole_run(tmp_path: Path) -> None:
    evaluation = Report(kind="eval", fields={"step": 2, "loss": 1.0})
    summary = summary_of(tmp_path, report(1, ALONE), report(2, TOGETHER), evaluation, evaluation, done(2, 44.0))
    assert summary.work_shares == {"friend": 0.2, "host": 0.8}
    assert summary.speed_up == pytest.approx(22 / 44)
    assert "work        friend 20%, host 80%" in summary.lines()
    assert any(line.startswith("speed-up    about 0.50 times as fast as this machine") for line in summary.lines())


SLOWED = {"host": [60.0, 9.0, 9.0, 0.0], "friend": [40.0, 6.0, 9.0, 0.0]}
SPARE = {"host": [0.0, 0.0, 5.0, 0.0], "friend": [100.0, 5.0, 5.0, 0.0]}
RECOMPUTING = {"host": [60.0, 9.0, 9.0, 30.0], "friend": [40.0, 6.0, 9.0, 0.0]}
SERVING = Report(kind="serving", fields={"step": 2})


@pytest.mark.parametrize(
    ("reports", "speed_up"),
    [
        pytest.param([report(1, ALONE), report(4, TOGETHER, progress=0.5), done(4, 10.0)], 2.5, id="lost progress"),
        pytest.param([report(k, TOGETHER) for k in (1, 2, 1, 2)] + [done(2, 10.0)], 2.0, id="rollback"),
        pytest.param([start(5, "host"), report(7, TOGETHER), done(7, 10.0)], 2.0, id="resumed"),
        pytest.param([report(2, TOGETHER), done(3, 10.0)], 3.0, id="stopped between reports"),
        pytest.param([report(1, ALONE), report(2, SLOWED), done(2, 10.0)], 2.0, id="slowed by traffic"),
        pytest.param([report(1, ALONE), report(2, SPARE), done(2, 10.0)], 2.0, id="later a spare"),
        pytest.param([report(2, RECOMPUTING), done(2, 10.0)], 2.0, id="recomputation"),
        pytest.param([report(2, TOGETHER), SERVING, done(2, 110.0)], 2.0, id="served afterwards"),
        pytest.param([start(0, "host", "friend"), report(1, ALONE), done(1, 20.0)], 0.5, id="idle friend"),
        pytest.param([report(1, ALONE), done(1, 10.0)], None, id="no friend"),
        pytest.param([report(1, SPARE), done(1, 10.0)], None, id="always a spare"),
        pytest.param([report(1, TOGETHER, workload=None), done(1, 10.0)], None, id="unknown workload"),
    ],
)
def test_the_speed_up_counts_only_useful_work(tmp_path: Path, reports: list[Report], speed_up: float | None) -> None:
    assert summary_of(tmp_path, *reports).speed_up == pytest.approx(speed_up)


def test_lost_progress_makes_the_speed_up_a_range(tmp_path: Path) -> None:
    summary = summary_of(tmp_path, report(1, ALONE), report(4, TOGETHER, progress=0.5), done(4, 10.0))
    lowest, highest = summary.speed_up_range
    assert 1.5 < lowest < summary.speed_up < highest < 4.0
    assert any(f"about {lowest:.2f} to {highest:.2f} times as fast" in line for line in summary.lines())


def test_the_summary_says_when_its_speed_up_is_extrapolated(tmp_path: Path) -> None:
    large = report(1, TOGETHER, unmeasured=["more than 32 members"])
    summary = summary_of(tmp_path, large, report(2, TOGETHER), done(2, 44.0))
    assert any(line.endswith("not measured with more than 32 members") for line in summary.lines())
    assert not any("extrapolated" in line for line in summary_of(tmp_path, report(1, TOGETHER), done(1, 9.0)).lines())


def test_the_speed_up_is_over_all_workers_of_this_machine(tmp_path: Path) -> None:
    reports = report(4, TOGETHER | {"second": TOGETHER["host"]}), done(4, 10.0)
    assert summary_of(tmp_path, *reports, machine=("host", "second")).speed_up == pytest.approx(2.0)
    assert summary_of(tmp_path, *reports, machine=("host", "second", "friend")).speed_up is None


@pytest.mark.parametrize(("flops_per_s", "expected"), [(10.0, 2.0), (20.0, 4 / 3)])
def test_a_simulated_worker_counts_as_no_faster_than_its_device(flops_per_s: float, expected: float) -> None:
    """The passes that its pipeline adds take no time."""
    speed_up = SpeedUp(["host"], simulated_flops_per_s={"host": flops_per_s})
    speed_up.add_steps(report(2, TOGETHER | {"host": [60.0, 6.0, 6.25, 30.0]}).fields)
    assert speed_up.over(10.0, step=2) == pytest.approx(expected)


def test_a_member_without_work_has_a_share_but_no_time_alone() -> None:
    fields = contribution_fields(SPARE, "host")
    assert (fields["flops"]["host"], fields["alone_s"]) == (0.0, None)


def test_a_status_has_the_recent_share_and_no_speed_up() -> None:
    statuses = {}
    for peer, row in TOGETHER.items():
        status = WorkerStatus(steps=9)
        status(Event(peer, "step", 1.0, {"step": 0, "weight": 1.0}))
        status(Event(peer, "contributions", 1.0, {"own_flops": row[0], **contribution_fields(TOGETHER, peer)}))
        statuses[peer] = status.to_dict()
    assert (statuses["host"]["share"], statuses["friend"]["share"]) == (0.6, 0.4)
    assert "speed_up" not in statuses["host"]
