"""The pages say what the terminal says, about all sessions of a run. The tests move the clock themselves."""

from __future__ import annotations

import io
import json
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from rich.console import Console

from analysis.report.test_live import folder
from analysis.report.test_page import Read
from browser import chromium
from shoal.analysis.report import Live, Metrics, Progress, Summary, summarize
from shoal.analysis.report.history import History
from shoal.analysis.report.journal import journal_path
from shoal.analysis.report.live import terminal, watching
from shoal.analysis.report.live.following import Follower
from shoal.analysis.report.page.content import Told, gather
from shoal.analysis.report.page.document import charts, parts, write_page
from shoal.core.state.checkpoint import MANIFEST, step_folder
from shoal.preparation.prepare import prepare
from shoal.processes.logs import EventLog
from shoal.runtime.worker import Report, RunFolder
from shoal.utils.trace import Event

__all__ = ["folder"]

PEERS = ("worker-0", "worker-1")
RETURN = {"step": 36, "to": 10, "reason": "the loss rose from 3 to 9", "rate": 0.5, "number": 1}


class Clock:
    now = 1e9

    def time(self) -> float:
        return self.now

    monotonic = time


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    made = Clock()
    for module in ("journal", "history"):
        monkeypatch.setattr(f"shoal.analysis.report.{module}.time", made)
    return made


class Session:
    """A launcher and two workers. A step takes 2 s and sends 1 MB, and every tenth is reported."""

    def __init__(self, folder: RunFolder, clock: Clock, *, first: int | None = None, steps: int = 60) -> None:
        self.folder = folder
        self.clock = clock
        self.steps = steps
        self.began = clock.now
        self.sent_bytes = 0
        self.progress = Progress(clock=clock.time)
        self.files = ExitStack()
        self.files.enter_context(folder.claimed())
        self.metrics = Metrics(folder, resume=first is not None).__enter__()
        self.logs = [EventLog(folder.events(peer), session=str(clock.now)) for peer in PEERS]
        for log in self.logs:
            self.files.callback(log.close)
        self.tell("start", peers=PEERS, steps=steps, first_step=first or 0, parameters=9, tokens_per_step=8)

    def tell(self, kind: Any, **fields: Any) -> None:
        report = Report.unchecked(kind, fields)
        self.progress(report)
        self.metrics(report)

    def log(self, kind: str, **fields: Any) -> None:
        for log in self.logs:
            log(Event("", kind, self.clock.now - self.began, fields))

    def train(self, first: int, stop: int, *, loss: float = 3.0, activities: bool = True) -> None:
        for step in range(first, stop):
            if activities:
                self.tell("activity", phase="training", step=step, began_at=self.clock.now)
            self.clock.now += 2.0
            self.sent_bytes += 1_000_000
            self.log("step", step=step, loss=float.hex(loss + step % 2), weight=1.0)
            if (step + 1) % 10 == 0:
                traffic = {"sent_bytes": self.sent_bytes, "received_bytes": self.sent_bytes}
                figures = {"loss": loss, "targets": 80, "tokens_per_s": 4.0, "seconds": self.clock.now - self.began}
                self.tell("step", step=step + 1, steps=self.steps, **figures, **traffic)

    def evaluate(self, step: int, batches: int) -> None:
        for number in range(1, batches + 1):
            self.tell("activity", phase="evaluating", step=step, number=number, count=10)
            self.clock.now += 2.0

    def end(self, status: int = 0) -> Summary:
        self.metrics.close()
        self.files.close()
        given: dict[str, Any] = {"name": "tiny", "world": "processes", "outcomes": {}, "command": "shoal train"}
        summary = summarize(self.progress, folder=self.folder, exit_status=status, **given)
        summary.write(self.folder)
        self.clock.now += 86_400.0
        return summary

    def kill(self) -> None:
        journal = journal_path(self.folder).read_bytes()
        self.metrics.close()
        self.files.close()
        journal_path(self.folder).write_bytes(journal + b'{"step":')
        self.clock.now += 86_400.0

    def screen(self) -> str:
        console = Console(file=(out := io.StringIO()), width=120, color_system=None)
        console.print(Live(self.progress, console)._render())
        return out.getvalue()


def text(told: Told, part: str = "head") -> str:
    return Read(parts(told, [part])[part]).text.replace("\n", "|")


def curves(told: Told) -> dict[str, dict[int, float]]:
    chart: Any = charts(told)["loss"]
    points = {curve["name"]: zip(chart["steps"], curve["values"], strict=True) for curve in chart["curves"]}
    return {name: {step: value for step, value in each if value is not None} for name, each in points.items()}


@pytest.mark.parametrize("has_journal", [True, False])
def test_time_traffic_and_the_curve_cover_all_sessions(folder: RunFolder, clock: Clock, has_journal: bool) -> None:
    first = Session(folder, clock, steps=30)
    first.train(0, 30)
    assert not [line for line in first.end().lines() if line.startswith("whole run")]
    if not has_journal:
        journal_path(folder).unlink()
    second = Session(folder, clock, first=30, steps=50)
    second.train(30, 50)
    summary = second.end()
    assert "whole run   1:40, 50 MB sent, 50 MB received" in summary.lines()
    assert Summary.read(folder).totals == summary.totals
    if not has_journal:
        journal_path(folder).unlink()
    told = gather(folder)
    assert "steps|50 of 50|time|1:40|40 s since the last resume|" in text(told) and "sent|50 MB|20 MB" in text(told)
    assert curves(told) == {"training": dict.fromkeys(range(10, 60, 10), 3.0)}
    chart: Any = charts(told)["loss"]
    assert chart["resumes"] == [30] and chart["seconds"] == [20, 40, 60, 80, 100]


def test_a_kill_after_a_stop_is_told_with_the_checkpoint(folder: RunFolder, clock: Clock) -> None:
    first = Session(folder, clock)
    first.train(0, 20)
    first.end(130)
    step_folder(folder.checkpoints, 20).mkdir()
    (step_folder(folder.checkpoints, 20) / MANIFEST).write_text("{}")
    assert "stopped after 20 steps; its newest checkpoint is at step 20" in text(gather(folder))
    second = Session(folder, clock, first=20)
    second.train(20, 39)
    second.kill()
    told = gather(folder)
    sentence = "killed after 39 steps; its newest checkpoint is at step 20"
    assert f"{sentence}|steps|39 of 60|time|1:16|" in text(told) and "stopped" not in text(told)
    terminal.watch_text(Follower(folder), console=Console(file=(out := io.StringIO())))
    assert out.getvalue().endswith(f"{sentence}\n")

    third = Session(folder, clock, first=20)
    third.train(20, 30, loss=2.0)
    third.end(130)
    told = gather(folder)
    assert "steps|30 of 60|time|1:36|" in text(told) and "Resumed 2 times" in text(told, "course")
    assert curves(told) == {"training": {10: 3.0, 20: 3.0, 30: 2.0}, "abandoned 1": {20: 3.0, 30: 3.0}}


def test_a_run_is_running_until_its_summary_and_not_while_another_command_locks_it(
    folder: RunFolder, clock: Clock
) -> None:
    session = Session(folder, clock)
    session.train(0, 10)
    session.metrics.close()
    session.files.close()
    follower = Follower(folder)
    assert follower.told.going
    clock.now += 3600.0
    assert follower.look() == "all" and "killed after 10 steps" in text(follower.told)
    session.end(130)
    with folder.claimed():
        assert follower.look() == "all" and follower.told.measured.status == "stopped"


def test_evaluations_are_named_and_count_towards_the_time_left(folder: RunFolder, clock: Clock) -> None:
    session = Session(folder, clock)
    follower = Follower(folder)
    session.train(0, 10)
    session.evaluate(10, 10)
    session.train(10, 20)
    session.evaluate(20, 3)
    follower.look()
    for shown in (text(follower.told), session.screen()):
        assert "evaluating after step 20: batch 3 of 10" in shown and "2:40" in shown  # four times 20 s and 20 s
    assert "time|1:06|" in text(follower.told)
    session.end()


def test_a_frozen_worker_shows_the_age_of_its_last_step(folder: RunFolder, clock: Clock) -> None:
    session = Session(folder, clock)
    session.train(0, 25)
    session.tell("activity", phase="training", step=25)
    follower = Follower(folder)
    assert "ended" not in text(follower.told) + session.screen()
    clock.now += 38.0
    assert follower.look() == "clock"
    for shown in (text(follower.told), session.screen()):
        assert "the last step ended 38 s ago" in shown
    session.end()


def test_an_expensive_look_does_not_freeze_the_page(monkeypatch: pytest.MonkeyPatch) -> None:
    slept = list[float]()
    costs = iter(range(100))  # each look takes a second
    fake = SimpleNamespace(sleep=slept.append, monotonic=lambda: sum(slept), process_time=lambda: next(costs))
    monkeypatch.setattr(watching, "time", fake)
    close_looks = list[float]()
    polls = watching.looks(lambda closely: close_looks.extend([sum(slept)] * closely) or "all")
    for _ in range(25):
        next(polls)
    assert max(slept) <= 4.0 and close_looks[1] - close_looks[0] <= 65.0


def test_a_resume_is_followed_without_parsing_earlier_sessions_again(
    folder: RunFolder, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = Session(folder, clock, steps=200)
    first.train(0, 200)
    first.end()
    follower = Follower(folder)
    second = Session(folder, clock, first=200, steps=400)
    second.train(200, 210)
    parsed = list[str]()
    loads = json.loads
    monkeypatch.setattr(json, "loads", lambda line, **options: parsed.append(line) or loads(line, **options))
    assert follower.look() == "all"
    assert "running" in text(follower.told) and "210 of 400" in text(follower.told)
    assert len(parsed) < 150
    second.end()


def test_the_page_moves_on_to_the_newest_run(folder: RunFolder, clock: Clock, tmp_path: Path) -> None:
    first = Session(folder, clock)
    first.train(0, 60)
    first.end()
    follower = Follower(folder, lambda: RunFolder.at(folder.root.parent))
    newer = prepare(tmp_path / "job.toml", workers=2, runs=tmp_path / "runs").folder
    assert follower.look_at_newest() == "nothing"  # it has not begun
    second = Session(newer, clock)
    second.train(0, 10)
    assert follower.look_at_newest() == "all" and follower.folder == newer
    assert "running" in text(follower.told) and "10 of 60" in text(follower.told)
    second.end()


def test_a_simulation_has_a_time_left_and_no_gaps(folder: RunFolder, clock: Clock, tmp_path: Path) -> None:
    simulated = prepare(tmp_path / "job.toml", workers=2, runs=tmp_path / "runs", world="virtual").folder
    session = Session(simulated, clock)
    session.logs = []  # they are written at the end
    session.train(0, 20, activities=False)
    clock.now += 5.0
    told = gather(simulated)
    assert "simulated" in text(told) and "time|40 s|time left|1:20|" in text(told) and not parts(told)["notes"]
    session.end()


@pytest.mark.parametrize("activities", [True, False])
def test_a_return_is_shown_once_and_confuses_nothing(folder: RunFolder, clock: Clock, activities: bool) -> None:
    session = Session(folder, clock)
    follower = Follower(folder)
    session.train(0, 20, activities=activities)
    session.train(20, 30, loss=9.0, activities=activities)
    session.tell("eval", step=30, loss=9.5)
    session.train(30, 36, activities=activities)
    follower.look()
    session.log("returned", **RETURN)
    clock.now += 100.0
    session.train(10, 20, loss=2.0, activities=activities)
    follower.look()
    told = follower.told
    assert "20 of 60|time|3:12|time left|1:20|" in text(told) and "sent|46 MB" in text(told)
    assert "step 20/60" in session.screen() and "1:20 left" in session.screen()
    assert "9.5" not in text(told) + session.screen()
    assert curves(told) == {"training": {10: 3.0, 20: 2.0}, "abandoned 1": {10: 3.0, 20: 3.0, 30: 9.0}}
    lines = [json.loads(line) for line in folder.metrics.read_text().splitlines()]
    assert [(line["step"], line["loss"]) for line in lines] == [(10, 3.0), (20, 2.0)]
    assert session.end(130).targets_per_s == pytest.approx(20 * 8 / 192)

    Session(folder, clock, first=20).end()
    sentence = "Return 1, from step 36 to the checkpoint at step 10: the loss rose from 3 to 9. The learning rate is"
    for each in (told, gather(folder)):
        assert text(each, "course").count(f"{sentence} scaled by 0.5") == 1 and not parts(each)["happened"]
        assert charts(each)["loss"]["returns"] == [[10, 1]]


@pytest.mark.system
def test_a_browser_draws_returns_and_resumes(folder: RunFolder, clock: Clock, tmp_path: Path) -> None:
    first = Session(folder, clock)
    first.train(0, 36)
    first.log("returned", **RETURN)
    first.train(10, 45)
    first.kill()
    second = Session(folder, clock, first=30)
    second.train(30, 60)
    second.end()
    with chromium(tmp_path / "profile") as browser:
        browser.open(write_page(folder).as_uri(), width=1000)
        labels = "[...document.querySelectorAll('[data-chart=loss] .u-label')].filter(label => label.offsetWidth)"
        assert browser.value(f"{labels}.map(label => label.innerText)") == ["step", "training", "abandoned"]
        assert browser.errors() == []


def test_the_page_compares_the_loss_with_the_baselines_as_the_summary_does(folder: RunFolder, clock: Clock) -> None:
    session = Session(folder, clock)
    session.train(0, 60)
    session.tell("eval", step=60, loss=2.5, baselines={"unigram": 3.25, "bigram": 2.25})
    summary = session.end()
    assert "not yet below the corpus's baseline: bigram 2.25" in summary.verdict
    assert f"The held-out loss is {summary.verdict}." in text(gather(folder), "loss")


def test_the_newest_total_is_followed(folder: RunFolder, clock: Clock) -> None:
    session = Session(folder, clock)
    follower = Follower(folder)
    session.train(0, 20)
    session.log("revised", step=20, steps=90, number=1, text="the run now ends at step 90")
    session.steps = 90
    follower.look()
    assert "20 of 90" in text(follower.told) and "time left|2:20" in text(follower.told)
    assert text(follower.told, "course").count("Revised at step 20: the run now ends at step 90.") == 1
    session.train(20, 30)
    assert "step 30/90" in session.screen() and "2:00 left" in session.screen()
    session.end(130)
    assert "30 of 90" in text(gather(folder))


def test_a_member_on_standby_counts_its_own_time_and_the_workers_time_left(folder: RunFolder, clock: Clock) -> None:
    session = Session(folder, clock)
    clock.now += 30.0
    others = {"seconds": 86_400.0, "sent_bytes": 10**12, "received_bytes": 10**12}
    session.tell("step", step=40, loss=2.0, tokens_per_s=1.0, left_s=500.0, **others)
    shown = text(gather(folder))
    assert "40 of 60|time|30 s|time left|8:20|" in shown and "sent|0 B" in shown
    session.end()


def test_the_terminal_of_watch_prints_each_report_once(
    folder: RunFolder, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    session = Session(folder, clock)
    session.train(0, 20)

    def looks(look: Any) -> Iterator[None]:
        session.train(20, 30)
        yield look()
        session.train(10, 20)
        session.end(130)
        yield look()

    monkeypatch.setattr(terminal, "looks", looks)
    terminal.watch_text(Follower(folder), console=Console(file=(out := io.StringIO())))
    steps = [line.split("  ") for line in out.getvalue().splitlines() if line.startswith("step")]
    assert [(cells[0], cells[-1]) for cells in steps] == [("step 30/60", "1:00 left"), ("step 20/60", "1:20 left")]
    assert "stopped     20 of 60 steps" in out.getvalue()


def test_the_journal_goes_on_after_a_full_disk_and_bad_lines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shoal.analysis.report.history.CHUNK_BYTES", 200)
    run = RunFolder(tmp_path)
    figures = {"loss": 1.0, "tokens_per_s": 1.0, "seconds": 1.0, "sent_bytes": 1, "received_bytes": 1}
    with Metrics(run) as metrics:
        with journal_path(run).open("a") as file:
            file.write(f'{{"kind":"step","step":"x","at":{time.time()}}}\n{{"kind":[]}}\n{{"kind":"st')
        for step in range(1, 9):
            with monkeypatch.context() as patch:
                if step == 1:
                    patch.setattr("shoal.analysis.report.journal.journal_path", lambda folder: tmp_path / "no" / "room")
                metrics(Report(kind="step", fields={"step": step, **figures}))
    assert [*History(run).reported.training] == [*range(2, 9)]
