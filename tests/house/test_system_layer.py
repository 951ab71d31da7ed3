"""Only `shoal.utils.system`, and modules that Windows never runs, make calls that Windows lacks."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from shoal.utils import system

SOURCE = Path(__file__).parents[2] / "src" / "shoal"
LINUX_ONLY = (
    "simulation/lab/",
    "processes/managers/",
    "processes/forkserver.py",
    "devices/heap.py",
    "utils/prctl.py",
)
POSIX = re.compile(
    r"^\s*import (fcntl|resource|termios|pwd)\b|\bos\.(fork|kill|killpg|setsid|pread|pwrite|getuid|waitid|sysconf)\("
    r"|signal\.(SIG(KILL|HUP|USR\d|STOP)|pthread_sigmask)|AF_UNIX|\.(sendmsg|add_signal_handler|symlink_to)\("
    r"|start_new_session|SO_REUSEADDR|shlex\.(quote|join)",
    re.MULTILINE,
)


def test_no_other_module_makes_a_posix_call() -> None:
    texts = {file.relative_to(SOURCE).as_posix(): file.read_text(encoding="utf-8") for file in SOURCE.rglob("*.py")}
    callers = {name for name, text in texts.items() if POSIX.search(text) and not name.startswith(LINUX_ONLY)}
    assert callers == {"utils/system.py"}


@pytest.mark.parametrize(
    ("word", "typed"),
    [(r"runs\job\1", r"runs\job\1"), ("a & b", '"a & b"'), ("", '""'), ("it's $5", "'it''s $5'"), ("%A%", "'%A%'")],
)
def test_commands_are_quoted_for_the_shells_of_windows(monkeypatch: pytest.MonkeyPatch, word: str, typed: str) -> None:
    monkeypatch.setattr(system, "IS_WINDOWS", True)
    assert system.quoted(word) == typed
