"""Progress lines, summaries and ``shoal peers`` show the members' shares of the work, and their speed-up."""

from __future__ import annotations

import io

import pytest
from rich.console import Console

from shoal.analysis.report.progress import Plain, Progress
from shoal.analysis.report.summary import summarize
from shoal.cli.members import peer_lines
from shoal.runtime.launch.credentials import MemberView, View
from shoal.runtime.launch.members.status import WorkerStatus
from shoal.runtime.loop.contributions import contribution_fields
from shoal.runtime.worker import Report, RunFolder
from shoal.utils.trace import Event

TOGETHER = {"host": [60.0, 6.0, 6.25], "friend": [40.0, 6.0, 6.25]}
"""FLOPs, computing time and elapsed time."""


def report(step: int, rows: dict[str, list[float]]) -> Report:
    fields = {"step": step, "loss": 1.0, "tokens_per_s": 9.0, "sent_bytes": 0, "received_bytes": 0, "seconds": 1.0}
    return Report(kind="step", fields=fields | contribution_fields(rows, "host"))


def test_a_progress_line_has_the_recent_shares_and_the_summary_those_of_the_run(tmp_path) -> None:
    progress = Progress(steps=2)
    screen = io.StringIO()
    display = Plain(progress, Console(file=screen))
    for each in (report(1, {"host": [100.0, 10.0, 10.0]}), report(2, TOGETHER)):
        progress(each)
        display(each)
    alone, together = screen.getvalue().splitlines()
    assert "as fast" not in alone
    assert together.endswith("(friend 40%, host 60%: 1.60 times as fast as this worker alone)")
    summary = summarize(progress, name="run", folder=RunFolder(tmp_path), world="open", outcomes={}, command="shoal")
    assert summary.work_shares == {"friend": 0.2, "host": 0.8}
    assert summary.speed_up == pytest.approx(20 / 16.25)
    assert "work        friend 20%, host 80%" in summary.lines()


def test_a_member_without_work_has_a_share_but_no_speed_up() -> None:
    fields = contribution_fields({"host": [100.0, 10.0, 10.0], "spare": [0.0, 0.0, 10.0]}, "spare")
    assert (fields["flops"]["spare"], fields["alone_s"]) == (0.0, None)


def test_peers_shows_the_shares_and_the_speed_up() -> None:
    statuses = {}
    for peer, row in TOGETHER.items():
        status = WorkerStatus(steps=9)
        status(Event(peer, "step", 1.0, {"step": 0, "weight": 1.0}))
        status(Event(peer, "contributions", 1.0, {"own_flops": row[0], **contribution_fields(TOGETHER, peer)}))
        statuses[peer] = status.to_dict()
    friend = MemberView(peer="friend", part="member", doing=statuses["friend"])
    view = View(me="host", address="", at=0.0, doing=statuses["host"], others=(friend,))
    _, host_row, friend_row, last = peer_lines([view])
    assert "60%" in host_row
    assert "40%" in friend_row
    assert last == "steps are about 1.60 times as fast as on this machine alone"
