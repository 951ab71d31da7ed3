"""What is shown while a command works: lines in a log, and how far the choice of a mixing is."""

from __future__ import annotations

import re
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import chain, groupby, repeat
from pathlib import Path
from queue import Queue
from typing import Any

import pytest

from shoal.analysis.report import Progress
from shoal.launcher import terminal
from shoal.utils import progress
from shoal.utils.progress import Tell
from shoal.utils.waiting import Heartbeat, Silence, starting, waiting, with_time


def test_a_log_hears_of_what_takes_long_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Also while nothing is told; each new line ends the wait for it."""
    said: Queue[str] = Queue()
    monkeypatch.setattr("shoal.utils.waiting.QUIET_S", 0.01)
    monkeypatch.setattr("shoal.utils.waiting.echo", lambda line, err: said.put(line.partition(" (")[0]))
    with waiting("planning", silent=False) as tell:
        assert said.get(timeout=60) == "planning"
        for told, line in (((0, 0, "measuring"), "measuring"), ((1, 3, "gossip"), "1/3  gossip")):
            tell(*told)
            assert said.get(timeout=60) == line
        for number in progress.counted(range(2), "tokenising records", 2):
            if number:
                assert said.get(timeout=60) == "tokenising records: 1 of 2"
                break
    assert said.empty()


def test_a_log_gets_no_line_that_says_nothing_new(monkeypatch: pytest.MonkeyPatch) -> None:
    said: Queue[str] = Queue()
    monkeypatch.setattr("shoal.utils.waiting.QUIET_S", 0.01)
    activities = chain(["loading"] * 5, ["step 1"] * 5, repeat("saving"))
    with Heartbeat(lambda: next(activities), said.put):
        lines = [said.get(timeout=60) for _ in range(3)]
    assert [re.sub(r" \([\d.:]+( s)?\)$", "", line) for line in lines] == ["loading", "step 1", "saving"]


@pytest.mark.system
def test_a_run_names_its_phases_and_reports_its_first_step_at_once(
    shoal: Callable[..., Any], tiny_job: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    activities: list[str] = []
    update = Progress.__call__
    monkeypatch.setattr(
        Progress, "__call__", lambda self, report: update(self, report) or activities.append(self.activity)
    )
    ran = shoal("train", tiny_job, "--workers", 1)
    assert ran.status == 0 and re.search(r"\nstep 1/6  the first step took .* m?s\nstep 2/6  loss", ran.out)
    phases = ["training: step 1 of 6", "saving a checkpoint after step 3", "evaluating after step 6"]
    phases.append("generating sample text after step 6")
    assert [activity for activity in dict.fromkeys(activities) if activity in phases] == phases


def test_the_silence_of_an_earlier_phase_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    said: Queue[str] = Queue()
    monkeypatch.setattr("shoal.utils.waiting.QUIET_S", 3600.0)
    with Heartbeat(lambda: "planning", said.put, Silence(since=time.monotonic() - 3600.0)):
        assert said.get(timeout=60).startswith("planning")
    assert said.empty()


def test_a_terminal_has_one_status_line_from_the_imports_on(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TTY_COMPATIBLE", "1")
    monkeypatch.setenv("TERM", "xterm")
    streams = sys.stdout, sys.stderr
    with starting(silent=False):
        assert (sys.stdout, sys.stderr) == streams  # imported libraries keep them
    assert "status" not in {thread.name for thread in threading.enumerate()}  # the fork server is forked next
    with waiting("planning", silent=False):
        pass
    shown = re.sub(r"\x1b\[[\d;?]*\w", "", capsys.readouterr().err)
    assert {*re.findall(r"[⠀-⣿] ([a-zA-Z ]*[a-z])", shown)} == {"loading PyTorch", "planning"}


def test_elapsed_times_are_whole_seconds() -> None:
    assert [with_time("planning", seconds) for seconds in (0.000684, 3.01)] == ["planning", "planning (3 s)"]


def test_what_is_quick_or_silent_leaves_no_line(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("shoal.utils.waiting.QUIET_S", 3600.0)
    for silent in (False, True):
        with waiting("planning", silent=silent) as tell:
            tell(1, 2, "gossip")
    assert capsys.readouterr().err == ""


@pytest.mark.system
def test_a_run_whose_mixing_is_open_says_how_far_the_choice_is(
    shoal: Callable[..., Any], tiny_job: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    told: list[str] = []

    @contextmanager
    def listening(title: str, *, silent: bool, silence: Silence) -> Iterator[Tell]:
        told.append(title)
        yield lambda done, total, what: told.append(what)

    monkeypatch.setattr(terminal, "waiting", listening)
    chosen = ("--set", 'mixing={name="auto"}')
    assert shoal("simulate", tiny_job, "--timing", *chosen).status == 0
    phases = [line for line, _ in groupby(line for line in told if not line.startswith("tokenising"))]
    choosing = [line for line in phases if line.endswith("choosing how gradients are sent")]
    assert choosing and phases == [
        "planning the run",
        "measuring the model",
        *choosing,
        "planning the run",
        "planning: measuring the model's layers",
        "planning micro-batches of 2",
    ]
