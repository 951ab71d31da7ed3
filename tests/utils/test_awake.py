"""Idle sleep is inhibited, against mocks of each system's service."""

from __future__ import annotations

import ctypes
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from unittest import mock

import psutil
import pytest

from shoal.utils import system

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="the mock programs are shell scripts")

PROGRAMS = ("caffeinate", "gnome-session-inhibit", "systemd-inhibit")
MOCK = """#!/bin/sh
for last; do :; done
echo "$$ ${{0##*/}} $*" > "{record}"
exec "$last"
"""
HOLDER = """
import sys
from shoal.utils import system
with system.awake("a reason"):
    sys.stdin.read()
"""


@pytest.fixture
def record(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The file in which a mock writes its process ID and command. The path has only the mocks and ``cat``."""
    record = tmp_path / "record"
    record.touch()
    for name in PROGRAMS:
        (tmp_path / name).write_text(MOCK.format(record=record))
        (tmp_path / name).chmod(0o755)
    (tmp_path / "cat").symlink_to(str(shutil.which("cat")))
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("XDG_CURRENT_DESKTOP", "KDE")
    monkeypatch.delenv(system.KEEP_AWAKE)
    return record


def wait_for(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 30.0
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.005)


def inhibitor(record: Path) -> tuple[int, str]:
    wait_for(lambda: record.read_text().endswith("\n"))
    pid, command = record.read_text().split(maxsplit=1)
    return int(pid), command


def is_running(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


@pytest.mark.parametrize(
    ("platform", "desktop", "start"),
    [
        ("darwin", "", "caffeinate -i "),
        ("linux", "ubuntu:GNOME", "gnome-session-inhibit --app-id Shoal --reason a reason --inhibit suspend "),
        ("linux", "KDE", "systemd-inhibit --what=idle "),
    ],
)
def test_the_systems_program_runs_for_as_long_as_the_block(record, monkeypatch, platform, desktop, start) -> None:
    monkeypatch.setattr(system, "sys", mock.Mock(platform=platform))
    monkeypatch.setenv("XDG_CURRENT_DESKTOP", desktop)
    with system.awake("a reason"):
        pid, command = inhibitor(record)
        assert command.startswith(start) and is_running(pid)
    assert not is_running(pid)


@pytest.mark.usefixtures("record")
def test_an_error_of_the_run_is_not_taken_for_a_missing_service() -> None:
    with pytest.raises(OSError, match="a full disk"), system.awake("a reason"):
        raise OSError("a full disk")


def test_a_killed_command_releases_the_machine(record: Path) -> None:
    with subprocess.Popen([sys.executable, "-c", HOLDER], stdin=subprocess.PIPE) as holder:
        pid, _ = inhibitor(record)
        assert is_running(pid)
        os.kill(holder.pid, signal.SIGKILL)
    wait_for(lambda: not is_running(pid))


@pytest.mark.usefixtures("record")
@pytest.mark.parametrize(("variable", "value"), [(system.KEEP_AWAKE, "0"), ("XDG_CURRENT_DESKTOP", "")])
def test_nothing_starts_if_the_user_declines_or_has_no_desktop(monkeypatch, variable, value) -> None:
    monkeypatch.setattr(system, "sys", mock.Mock(platform="linux"))
    monkeypatch.setenv(variable, value)
    with mock.patch.object(subprocess, "Popen") as start, system.awake("a reason"):
        start.assert_not_called()


@pytest.mark.parametrize("script", [None, "#!/bin/sh\necho refused >&2\nexit 1\n"], ids=["missing", "refusing"])
def test_a_run_goes_on_silently_without_the_service(record: Path, capfd, script: str | None) -> None:
    for name in PROGRAMS:
        if script is None:
            record.with_name(name).unlink()
        else:
            record.with_name(name).write_text(script)
    with system.awake("a reason"):
        print("trained")  # noqa: T201
    assert capfd.readouterr() == ("trained\n", "")


@pytest.mark.usefixtures("record")
def test_windows_is_asked_to_keep_the_system_but_not_the_display_on(monkeypatch: pytest.MonkeyPatch) -> None:
    states = list[int]()
    kernel = mock.Mock(SetThreadExecutionState=lambda state: states.append(state.value))
    monkeypatch.setattr(ctypes, "windll", mock.Mock(kernel32=kernel), raising=False)
    monkeypatch.setattr(system, "IS_WINDOWS", True)
    with system.awake("a reason"):
        assert states == [0x8000_0001]
    assert states == [0x8000_0001, 0x8000_0000]
