"""`shoal.share` in real scripts with separate homes, in a network that has only loopback."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import psutil
import pytest
import torch

from offline import offline, unavailable
from task_jobs import save_model

pytestmark = [pytest.mark.system, pytest.mark.skipif(sys.platform != "linux", reason="needs a network namespace")]

SCRIPTS = Path(__file__).with_name("scripts")
DEADLINE_S = 240.0
SLOW_ROW_S = 0.08
"""At this pace, a run lasts until its friends have started."""


class Script:
    """One run of a script, in the home folder of its machine."""

    def __init__(self, home: Path, name: str, variables: dict[str, object]) -> None:
        self.home = home
        home.mkdir(exist_ok=True)
        folders = {f"XDG_{kind}_HOME": home / kind.lower() for kind in ("CONFIG", "CACHE", "STATE")}
        given = {**folders, "SCRIPT_HOME": home, **variables}
        environment = os.environ | {key: str(value) for key, value in given.items()}
        with (home / "out.txt").open("w") as out, (home / "errors.txt").open("w") as errors:
            command = [sys.executable, str(SCRIPTS / name)]
            self.process = subprocess.Popen(command, cwd=home, env=environment, stdout=out, stderr=errors)

    @property
    def errors(self) -> str:
        return (self.home / "errors.txt").read_text()

    def reports(self, key: str = "loss") -> dict[int, float]:
        """Step → the value of `key` that it has printed."""
        lines = (self.home / "out.txt").read_text().splitlines(keepends=True)
        reports = [json.loads(line) for line in lines if line.startswith('{"step"') and line.endswith("\n")]
        return {report["step"]: report[key] for report in reports if key in report}

    def until(self, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + DEADLINE_S
        while not condition():
            assert self.process.poll() is None and time.monotonic() < deadline, self.errors
            time.sleep(0.1)

    def says(self, pattern: str, times: int = 1) -> str:
        self.until(lambda: len(re.findall(pattern, self.errors)) >= times)
        return re.findall(pattern, self.errors)[-1]

    def invitation(self) -> dict[str, str]:
        return {"SHOAL_INVITATION": self.says(r"SHOAL_INVITATION=(\S+)\n")}

    def trains_with_a_friend(self) -> None:
        self.says("2 machines train")
        count = len(self.reports())
        self.until(lambda: len(self.reports()) >= count + 3)

    def result(self) -> dict[str, torch.Tensor]:
        assert self.process.wait(DEADLINE_S) == 0, self.errors
        assert "alone from here on" not in self.errors
        return torch.load(self.home / "model.pt")

    def left_behind(self) -> list[psutil.Process]:
        """The processes of this machine that are still alive after a while."""
        processes = psutil.process_iter(["environ"])
        own = [each for each in processes if (each.info["environ"] or {}).get("SCRIPT_HOME") == str(self.home)]
        return [each for each in psutil.wait_procs(own, timeout=30)[1] if each.status() != psutil.STATUS_ZOMBIE]


class Group:
    """Starts scripts, and sets the pace of all."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.scripts: list[Script] = []
        self.variables: dict[str, object] = {}
        self.pace(SLOW_ROW_S)

    def start(self, machine: str, script: str = "plain_loop.py", **variables: object) -> Script:
        variables = {"ROW_S": self._folder / "row_s", **self.variables, **variables}
        self.scripts.append(Script(self._folder / machine, script, variables))
        return self.scripts[-1]

    def pace(self, row_s: float) -> None:
        (self._folder / "row_s.new").write_text(str(row_s))
        (self._folder / "row_s.new").replace(self._folder / "row_s")


@pytest.fixture
def group(tmp_path: Path) -> Iterator[Group]:
    with offline() as inside:
        if not inside:
            unavailable("needs a network namespace of its own")
        group = Group(tmp_path)
        try:
            yield group
        finally:
            for script in group.scripts:
                script.process.kill()
                script.process.wait()
            left = [process for script in group.scripts for process in script.left_behind()]
            for process in left:
                process.kill()
        assert not left


def assert_equal(one: dict[str, torch.Tensor], other: dict[str, torch.Tensor]) -> None:
    torch.testing.assert_close(one, other, rtol=0, atol=0)


def test_a_loop_trains_as_before_until_a_friend_joins_and_both_end_with_one_model(group: Group) -> None:
    group.variables = {"STEPS": 300}
    host = group.start("host")
    friend = group.start("friend", **host.invitation())
    friend.trains_with_a_friend()
    group.pace(0.002)
    assert_equal(host.result(), friend.result())

    group.pace(0)
    plain = group.start("plain", PLAIN=1)
    plain.result()
    losses, alone = host.reports(), plain.reports()
    joined_at = min(friend.reports())
    assert joined_at > 1 and all(losses[step] == alone[step] for step in range(joined_at - 1))
    rows = [script.reports("rows") for script in (host, friend)]
    shared = [step for step in rows[0].keys() & rows[1].keys() if step > joined_at + 8]
    assert shared and {rows[0][step] + rows[1][step] for step in shared} <= {16, 4}
    assert sum([*losses.values()][-20:]) < 0.3 * sum(alone[step] for step in range(20))


@pytest.mark.slow
@pytest.mark.parametrize("trainer", ["Trainer", "SFTTrainer", "DPOTrainer"])
def test_a_trainer_trains_with_a_friend(group: Group, tmp_path: Path, trainer: str) -> None:
    save_model(tmp_path / "model", "llama", num_hidden_layers=1)
    group.variables = {"TRAINER": trainer, "MODEL": tmp_path / "model", "STEPS": 160}
    group.pace(2 * SLOW_ROW_S)
    host = group.start("host", "trl_script.py")
    friend = group.start("friend", "trl_script.py", **host.invitation())
    friend.trains_with_a_friend()
    group.pace(0.01)
    assert_equal(host.result(), friend.result())
    held_out = host.reports("eval_loss")
    assert friend.reports("eval_loss") and friend.reports("eval_loss").items() <= held_out.items()
    assert host.reports()[159] < 0.9 * host.reports()[0]
    files = [script.home / "out" / "checkpoint-160" / "adapter_model.safetensors" for script in (host, friend)]
    assert files[0].read_bytes() == files[1].read_bytes()


@pytest.mark.slow
def test_a_trainer_without_friends_has_the_losses_that_it_has_without_the_line(group: Group, tmp_path: Path) -> None:
    save_model(tmp_path / "model", "llama", num_hidden_layers=1)
    group.variables = {"TRAINER": "SFTTrainer", "MODEL": tmp_path / "model", "STEPS": 60}
    host = group.start("host", "trl_script.py")
    host.invitation()
    group.pace(0.01)
    plain = group.start("plain", "trl_script.py", PLAIN=1)
    assert_equal(host.result(), plain.result())
    assert host.reports() == plain.reports() and host.reports("eval_loss") == plain.reports("eval_loss")


@pytest.mark.slow
def test_another_rate_is_refused_and_a_killed_friend_returns(group: Group) -> None:
    group.variables = {"STEPS": 400}
    host = group.start("host")
    other = group.start("other", RATE=0.1, **host.invitation())
    friend = group.start("friend", **host.invitation())
    assert other.process.wait(DEADLINE_S) == 1
    assert "the learning rate differs: this script has 0.1, and the host's has 0.01" in other.errors
    friend.trains_with_a_friend()
    friend.process.kill()
    host.says("this machine trains alone")
    assert not friend.left_behind()
    friend = group.start("friend", **host.invitation())
    friend.trains_with_a_friend()
    group.pace(0.002)
    assert_equal(host.result(), friend.result())


@pytest.mark.slow
def test_the_host_outlasts_a_script_that_hangs_and_then_raises(group: Group) -> None:
    group.variables = {"STEPS": 300}
    host = group.start("host")
    friend = group.start("friend", **host.invitation())
    friend.trains_with_a_friend()
    (friend.home / "hang").touch()
    host.says("this machine trains alone")
    (friend.home / "raise").touch()
    (friend.home / "hang").unlink()
    assert friend.process.wait(DEADLINE_S) == 1 and "the script has failed" in friend.errors
    group.pace(0.002)
    host.result()
    assert max(host.reports()) == 299


@pytest.mark.slow
def test_an_interrupted_host_resumes_into_its_friends_run(group: Group) -> None:
    group.variables = {"STEPS": 400, "SAVES": 1}
    host = group.start("host")
    friend = group.start("friend", **host.invitation())
    friend.trains_with_a_friend()
    host.until((host.home / "checkpoint.pt").exists)
    host.process.send_signal(signal.SIGINT)
    assert host.process.wait(DEADLINE_S) != 0 and not host.left_behind()
    friend.says("this machine trains alone")
    host = group.start("host")
    host.trains_with_a_friend()
    group.pace(0.002)
    assert_equal(host.result(), friend.result())
