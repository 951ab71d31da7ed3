"""A pytest plug-in that records each test's CPU time, with its fixtures and processes, and names the heaviest."""

from __future__ import annotations

import os
import time
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path

import pytest

PROPERTY = "cpu_s"
BUDGET_S = 2.0
"""For a case on the reference machine. One that starts processes may take twice as much."""
REFERENCE_LOOP_S = 0.007
SHOWN = 10
BRIEF_S = 0.1
"""After a briefer test, the processes are not searched. Their time goes to the next longer one."""
_START = pytest.StashKey[tuple[float, float]]()
_COUNTED_S = pytest.StashKey[float]()


def descendants_s(pid: int) -> float:
    """The CPU time of a process's descendants, living or reaped; 0 without ``/proc``."""
    seconds = 0.0
    with suppress(OSError):
        seconds = _times(pid)[1]
        for thread in os.listdir(f"/proc/{pid}/task"):
            with suppress(OSError):
                for child in map(int, Path(f"/proc/{pid}/task/{thread}/children").read_bytes().split()):
                    seconds += _times(child)[0] + descendants_s(child)
    return seconds


def _times(pid: int) -> tuple[float, float]:
    """Of a process, and of its reaped children."""
    ticks = [*map(int, Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[11:15])]
    return sum(ticks[:2]) / os.sysconf("SC_CLK_TCK"), sum(ticks[2:]) / os.sysconf("SC_CLK_TCK")


def slowness() -> float:
    """How many times slower than the reference machine this one runs a fixed loop."""
    times = []
    for _ in range(5):
        began = time.process_time()
        sum(len(str(number)) for number in range(100_000))
        times.append(time.process_time() - began)
    return max(0.1, min(times) / REFERENCE_LOOP_S)


def new_children_s(config: pytest.Config) -> float:
    """The CPU time of this process's descendants since the last call."""
    before_s = config.stash[_COUNTED_S]
    config.stash[_COUNTED_S] = descendants_s(os.getpid())
    return max(0.0, config.stash[_COUNTED_S] - before_s)


def pytest_sessionstart(session: pytest.Session) -> None:
    session.config.stash[_COUNTED_S] = descendants_s(os.getpid())


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> None:
    item.stash[_START] = time.process_time(), time.monotonic()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None]:
    try:
        return (yield)
    finally:
        cpu_start, start = item.stash[_START]
        own_s = time.process_time() - cpu_start
        children_s = new_children_s(item.config) if time.monotonic() - start > BRIEF_S else 0.0
        item.user_properties += [(PROPERTY, round(own_s + children_s, 3)), ("children_s", round(children_s, 3))]


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    budget_s = BUDGET_S * slowness()
    heavy = []
    for report in terminalreporter.getreports(""):
        times = dict(report.user_properties)
        if PROPERTY in times and times[PROPERTY] > budget_s * (2 if times["children_s"] else 1):
            heavy.append((times[PROPERTY], report.nodeid))
    if heavy:
        terminalreporter.section(
            f"{len(heavy)} over the budget of {budget_s:.1f} CPU seconds, twice that with processes"
        )
        for seconds, name in sorted(heavy, reverse=True)[:SHOWN]:
            terminalreporter.write_line(f"{seconds:6.1f} s  {name}")
