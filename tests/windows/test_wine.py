"""Shoal's commands in a Windows build of Python under Wine, alone and with a Linux host. `make test-windows` runs them.

Wine's server owns all sockets, and starts inside the tests' network, which has no way out.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import tiny_llama
from cli.test_joining import ALL_REDUCE, JOB, Machine, machines, started, until

FOLDER = Path(sys.prefix) / "windows"
PYTHON = FOLDER / "python" / "python.exe"

pytestmark = [
    pytest.mark.system,
    pytest.mark.windows,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not PYTHON.exists(), reason="make test-windows installs Python for Windows"),
]

__all__ = ["machines", "started"]

WAITS_WHILE_ALONE = """
from shoal.runtime.loop.epoch_loop import Training
advance = Training.advance

async def slowly(self):
    await self.world.sleep(10.0 if len(self.peers) == 1 else 0.0)
    await advance(self)

Training.advance = slowly
"""


class Windows:
    """A Windows machine with a working folder on its drive C."""

    def __init__(self, prefix: Path) -> None:
        self.environment = {key: value for key, value in os.environ.items() if not key.startswith(("XDG_", "PYTHON"))}
        self.environment |= {
            "WINEPREFIX": str(prefix),
            "WINEDEBUG": "-all",
            "WINEDLLOVERRIDES": "ucrtbase=n,b;mscoree,mshtml=",  # Python's own C runtime, and no downloads
            "KMP_AFFINITY": "disabled",  # it needs a NUMA call that Wine lacks
            "HF_HUB_OFFLINE": "1",
        }
        self.prefix = prefix
        self.home = prefix / "drive_c" / "my shoal"

    def call(self, *command: str) -> None:
        silent: dict[str, Any] = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        subprocess.run(command, env=self.environment, timeout=300, check=False, **silent)

    def start(self, *words: object) -> Any:
        command = ["wine", str(PYTHON), "-m", "shoal", *map(str, words)]
        streams: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        return subprocess.Popen(command, cwd=self.home, env=self.environment, encoding="utf-8", **streams)

    def run(self, *words: object) -> str:
        program = self.start(*words)
        out, err = program.communicate(timeout=600)
        assert program.returncode == 0, out + err
        return out


@pytest.fixture
def windows(machines: Callable[[str], Machine]) -> Iterator[Windows]:
    with tempfile.TemporaryDirectory(dir=FOLDER) as prefix:
        machine = Windows(Path(prefix))
        machine.call("wine", "winecfg", "-v", "win10")
        machine.call("wineserver", "--wait")
        machine.call("wineserver", "--persistent")
        machine.call("wine", "wineboot")  # its services would otherwise inherit the pipes of the first command
        machine.home.mkdir()
        try:
            yield machine
        finally:
            machine.call("wineserver", "--kill")
            machine.call("wineserver", "--wait")


def test_finetune_stops_resumes_exports_and_answers(
    windows: Windows, machines: Callable[[str], Machine], started: list[Any]
) -> None:
    from peft import PeftModel
    from transformers import AutoModelForCausalLM

    steps = 24
    tiny_llama.write_inputs(windows.home)
    started.append(first := windows.start(*tiny_llama.finetune(steps)))
    until(first, "step")
    first.send_signal(signal.SIGINT)
    stopped = until(first, "summary")
    assert stopped["status"] == "stopped" and 0 < stopped["step"] < steps
    assert first.wait(60) == 130

    reports = [json.loads(line) for line in windows.run(*tiny_llama.finetune(steps, "--resume")).splitlines()]
    assert next(report for report in reports if report["kind"] == "start")["first_step"] == stopped["step"]
    linux = machines("linux")
    tiny_llama.write_inputs(linux.home)
    assert reports[-1]["held_out_loss"] == tiny_llama.loss_alone(linux, steps)

    windows.run("export", r"runs\tiny\1", "--out", "adapter")
    base = AutoModelForCausalLM.from_pretrained(linux.home / "llama")
    adapted = PeftModel.from_pretrained(base, windows.home / "adapter")
    assert {bool(p.any()) for name, p in adapted.named_parameters() if "lora_B" in name} == {True}

    options = ("--max-tokens", "4", "--temperature", "0", "--json")
    answer = json.loads(windows.run("chat", r"runs\tiny\1", "100:", *options).splitlines()[-1])["text"]
    started.append(server := windows.start("serve", r"runs\tiny\1", "--port", "0", "--json"))
    body = {"model": "tiny", "prompt": "100:", "max_tokens": 4, "temperature": 0}
    url = f"{json.loads(server.stdout.readline())['url']}/completions"
    request = urllib.request.Request(url, json.dumps(body).encode(), {"Content-Type": "application/json"})
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as response:
        assert json.load(response)["choices"][0]["text"] == answer
    server.send_signal(signal.SIGINT)
    assert server.wait(60) == 130


@pytest.mark.parametrize("offer", [(), tiny_llama.OFFER], ids=["data parallel", "pool"])
def test_a_windows_member_is_killed_and_returns(
    windows: Windows, machines: Callable[[str], Machine], started: list[Any], offer: tuple[str, ...]
) -> None:
    steps = 60
    host = machines("host")
    tiny_llama.write_inputs(host.home)
    hosted = (*tiny_llama.POOL, *offer) if offer else ("--host",)
    started.append(hosting := host.start(*tiny_llama.finetune(steps, *hosted), prelude=WAITS_WHILE_ALONE))
    options = ("--json", "--threads", "1", *offer)
    started.append(member := windows.start("join", until(hosting, "invitation")["invitation"], *options))
    assert len(until(member, "start")["peers"]) == 2
    saved = until(member, "checkpoint")["step"]
    member.kill()

    started.append(member := windows.start("join", r"runs\tiny-open\1", *options))
    start = until(member, "start")
    assert len(start["peers"]) == 2 and saved <= start["first_step"] < steps
    summaries = [until(program, "summary") for program in (member, hosting)]
    assert [summary["held_out_loss"] for summary in summaries] == [tiny_llama.loss_alone(host, steps)] * 2
    assert min(summaries[0]["work_shares"].values()) > 0 and member.wait(60) == 0


def test_two_workers_train_and_a_host_is_joined_and_leaves(
    windows: Windows, machines: Callable[[str], Machine], started: list[Any]
) -> None:
    findings = [json.loads(line) for line in windows.start("doctor", "--json").communicate(timeout=300)[0].splitlines()]
    assert {"torch", "device", "disk", "lab"} <= {each["check"] for each in findings if each["state"] != "fail"}

    (windows.home / "text.txt").write_text("the quick brown fox jumps over the lazy dog. " * 60)
    (windows.home / "job.toml").write_text(JOB)
    summary = json.loads(windows.run("train", "job.toml", "--steps", 20, "--json").splitlines()[-1])
    assert (summary["status"], summary["workers"]) == ("done", 2)

    started.append(hosting := windows.start("host", "job.toml", "--json", *ALL_REDUCE))
    started.append(friend := machines("friend").start("join", until(hosting, "invitation")["invitation"], "--json"))
    assert len(until(friend, "start")["peers"]) == 2
    until(friend, "step")
    leaving = windows.start("leave")
    assert until(hosting, "summary")["status"] == "stopped" and leaving.wait(60) == 0
    assert any(len(until(friend, "members")["peers"]) == 1 for _ in range(50))
    assert [*windows.prefix.glob("drive_c/users/*/AppData/Local/shoal/config/key")]
