"""Polls a run as often as a small CPU budget allows, and shows it in a browser."""

from __future__ import annotations

import re
import secrets
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import count
from pathlib import Path

import psutil

from shoal.analysis.report.live.following import Follower, News, has_begun
from shoal.analysis.report.live.server import Server
from shoal.analysis.report.live.shown import Shown
from shoal.analysis.report.page.document import OF_STEPS, charts, parts, title_of
from shoal.errors import UserError
from shoal.runtime.worker import RunFolder
from shoal.utils.text import roughly

LOOK_S, LOOK_CLOSELY_S = 1.0, 5.0
"""The least time between two polls, and between two analyses of the spans."""

SHARE = 0.01
"""The fraction of one core that each of the two may use."""

LATEST_S, LATEST_CLOSELY_S = 4.0, 60.0
"""The most time between them, however long the last one took."""

BEGIN_S, POLL_S = 60.0, 0.25
"""How long to wait for a run that does not exist yet, and how often to check."""

PREPARING_S = 6 * 3600.0
"""The longest wait while a command is still preparing: it may download a model, or read a large corpus."""

_TRAINING_COMMAND = re.compile(r"\bshoal(\.exe)? (pretrain|finetune|train|host|join|simulate)\b|shoal\.launcher\.child")


def await_run(
    find: Callable[[], RunFolder], *, tell: Callable[[str], None], is_coming: Callable[[], bool] = lambda: False
) -> Follower:
    """A `Follower` of the run that `find` returns, once that run has begun.

    Args:
        tell: called with a message when a wait begins, and when it is extended.
        is_coming: whether a command may be preparing the run. It is asked every `BEGIN_S` seconds.

    Raises:
        UserError: from `find`, if there is still no run at the end of the wait.
    """
    began = time.monotonic()
    until = began + BEGIN_S
    announced = is_extended = False
    while True:
        late = time.monotonic() >= until
        if late and time.monotonic() < began + PREPARING_S and is_coming():
            if not is_extended:
                tell(f"a command is still running here: waiting for its run, for {roughly(PREPARING_S)} at most")
            until = time.monotonic() + BEGIN_S
            is_extended = True
            late = False
        try:
            folder = find()
            if late or has_begun(folder):
                return Follower(folder, find)
            doing = f"{folder.root} is being prepared"
        except UserError:
            if late:
                raise
            doing = "no such run yet"
        if not announced:
            tell(f"{doing}: waiting for it to begin, for {BEGIN_S:g} s at most")
            announced = True
        time.sleep(POLL_S)


def has_training_command(runs: Path) -> bool:
    """Whether a command that trains is running in a folder that contains `runs`. It may not have created them yet."""
    for process in psutil.process_iter(["cmdline", "cwd"]):
        words, folder = process.info["cmdline"], process.info["cwd"]
        if words and folder and _TRAINING_COMMAND.search(" ".join(words)) and runs.resolve().is_relative_to(folder):
            return True
    return False


def looks(look: Callable[..., News]) -> Iterator[News]:
    """Call a `Follower.look` forever, yielding what has changed. The caller's work counts towards the CPU budget."""
    due, closely_due = time.monotonic() + LOOK_S, time.monotonic() + LOOK_CLOSELY_S
    while True:
        time.sleep(max(0.0, due - time.monotonic()))
        closely, began = time.monotonic() >= closely_due, time.process_time()
        yield look(closely=closely)
        spent, now = time.process_time() - began, time.monotonic()
        due = now + min(LATEST_S, max(LOOK_S, 0.0 if closely else spent / SHARE))
        if closely:
            closely_due = now + min(LATEST_CLOSELY_S, max(LOOK_CLOSELY_S, spent / SHARE))


def watch_page(follower: Follower, *, port: int = 0, ready: Callable[[str], None]) -> None:
    """Serve a run's page until the user presses Ctrl-C.

    Args:
        port: 0 takes any free port.
        ready: called with the page's address.

    Raises:
        KeyboardInterrupt: the user pressed Ctrl-C.
        UserError: the port is taken.
    """
    made, numbers = secrets.token_hex(4), count()

    def shown(news: News, old: Shown | None = None) -> Shown:
        told = follower.told
        version = f"{made}-{next(numbers)}"
        if old is not None and news == "clock":
            return replace(old, version=version, parts={**old.parts, **parts(told, ["head"])})
        found = parts(told) if old is None or news == "all" else {**old.parts, **parts(told, OF_STEPS)}
        return Shown(version=version, title=title_of(told), parts=found, charts=charts(told))

    with Server(shown("all"), port=port) as server:
        ready(server.address)
        for news in looks(follower.look_at_newest):
            if news != "nothing":
                server.show(shown(news, server.shown))
