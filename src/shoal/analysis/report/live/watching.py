"""Polls a run as often as a small CPU budget allows, and shows it in a browser."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import count

from shoal.analysis.report.live.following import Follower, News, has_begun
from shoal.analysis.report.live.server import Server
from shoal.analysis.report.live.shown import Shown
from shoal.analysis.report.page.document import OF_STEPS, charts, parts, title_of
from shoal.errors import UserError
from shoal.runtime.worker import RunFolder

LOOK_S, LOOK_CLOSELY_S = 1.0, 5.0
"""The least time between two polls, and between two analyses of the spans."""

SHARE = 0.01
"""The fraction of one core that each of the two may use."""

LATEST_S, LATEST_CLOSELY_S = 4.0, 60.0
"""The most time between them, however long the last one took."""

BEGIN_S, POLL_S = 60.0, 0.25
"""How long to wait for a run that does not exist yet, and how often to check."""


def await_run(find: Callable[[], RunFolder], *, tell: Callable[[str], None]) -> Follower:
    """A `Follower` of the run that `find` returns, once that run has begun.

    Args:
        tell: called once with a message if there is a wait.

    Raises:
        UserError: from `find`, if there is still no run after `BEGIN_S` seconds.
    """
    until, announced = time.monotonic() + BEGIN_S, False
    while True:
        late = time.monotonic() >= until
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
