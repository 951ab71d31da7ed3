"""A weak host, an invited friend and a lent machine, all behind routers in the lab. Users type no special option."""

from __future__ import annotations

import os
import re
import signal
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from typer.testing import CliRunner

import forks
import iroh_relay
from cli.test_joining import JOB, SHORT_BURSTS
from pacing import Gate
from shoal.cli import joining
from shoal.cli.main import app
from shoal.simulation import lab as labs
from simulation.lab.conftest import own_labs
from simulation.lab.hosts import make

pytestmark = [pytest.mark.system, pytest.mark.timeout(600)]

__all__ = ["own_labs"]

HOSTS = {"laptop": "h-1", "friend": "h-2", "lender": "h-3"}
SAMPLE_S = {"laptop": 0.3, "friend": 0.1, "lender": 0.1}
"""For as long as the file `EVENING` exists, so that the friends are worth their traffic."""
EVENING = "evening"
STEPS = 80
PATIENCE_S = 150.0
RUN = "runs/tiny-open/1"
KEEPING = r"keeping it for laptop-\w+ with the device free, for up to (\d+) hours"
PROGRAM = """
import os, sys, time, torch
from shoal.simulation.lab import namespaces
from shoal.models.gpt import GPT
import iroh_relay, lenders
namespaces.enter({net!r}, user={user!r})
iroh_relay.make_public({relay!r})
os.dup2(1, 2)
sys.stdout.reconfigure(line_buffering=True)

def brake(module, inputs, output):
    if isinstance(module, GPT) and torch.is_grad_enabled() and os.path.exists({evening!r}):
        time.sleep({sample_s} * len(inputs[0]))

torch.nn.modules.module.register_module_forward_hook(brake)
if sys.argv[1] == "lend":
    lenders.fork_launchers(3)
from shoal.cli.main import main
main()
"""


class Screen:
    """What a command prints."""

    def __init__(self, program: forks.Program) -> None:
        self.program = program
        self._lines: list[str] = []
        self._seen = 0
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        for line in self.program.stdout:
            self._lines.append(line)

    @property
    def text(self) -> str:
        return "".join(self._lines)

    def until(self, pattern: str) -> re.Match[str]:
        """The next line that matches."""
        deadline = time.monotonic() + PATIENCE_S
        while True:
            is_open = self._reader.is_alive() and time.monotonic() < deadline
            while self._seen < len(self._lines):
                self._seen += 1
                if match := re.search(pattern, self._lines[self._seen - 1]):
                    return match
            assert is_open, f"no {pattern!r} in:\n{self.text}"
            time.sleep(0.05)

    def exits(self, status: int = 0) -> str:
        assert self.program.wait(PATIENCE_S) == status, self.text
        self._reader.join(5.0)
        return self.text


class Homes:
    """The machines of `HOSTS`, each with a home of its own."""

    def __init__(self, lab: labs.Lab, root: Path, relay: str) -> None:
        self.screens: list[Screen] = []
        self._lab = lab
        self._root = root
        self._relay = relay
        for name in HOSTS:
            (root / name).mkdir()
        (root / EVENING).touch()
        (root / "laptop" / "text.txt").write_text("the quick brown fox jumps over the lazy dog. " * 100)
        (root / "laptop" / "job.toml").write_text(JOB)
        Gate(root).hold(STEPS - 20)

    def type(self, name: str, *words: str) -> Screen:
        home = self._root / name
        own = {f"XDG_{kind}_HOME": str(home / kind.lower()) for kind in ("CONFIG", "CACHE", "STATE")}
        place = {"net": self._lab.nets[HOSTS[name]], "user": self._lab.user, "relay": self._relay}
        code = SHORT_BURSTS + PROGRAM.format(**place, evening=str(self._root / EVENING), sample_s=SAMPLE_S[name])
        machine = ("--name", name, "--threads", "1") if words[0] in ("host", "join", "lend") else ()
        argv = [sys.executable, "-c", code, *words, *machine]
        self.screens.append(Screen(forks.Program(argv, cwd=home, environment=os.environ | own)))
        return self.screens[-1]

    def gather(self, *options: str) -> tuple[Screen, Screen, Screen]:
        """Start the run with all three."""
        standing = self.type("laptop", "borrow", "--relay", "public").exits()
        lender = self.type("lender", "lend", re.findall(r"shoal lend (shoal1\w+)", standing)[0])
        laptop = self.type("laptop", "host", "job.toml", "--relay", "public", "--steps", str(STEPS), *options)
        friend = self.type("friend", "join", laptop.until(r"shoal join (shoal1\w+)")[1])
        return laptop, friend, lender

    def lid(self, action: str) -> None:
        argv = [sys.executable, "-m", "shoal", "lab", action, HOSTS["laptop"], "--lab", self._lab.name]
        ended = forks.run(argv)
        assert ended.returncode == 0, ended.stderr

    def hurry(self) -> None:
        (self._root / EVENING).unlink()
        Gate(self._root).open()

    def require_equal_exports(self) -> None:
        models = []
        for name in HOSTS:
            (run,) = (self._root / name / "runs").rglob("tiny-open/1")
            assert f"after {STEPS} steps" in self.type(name, "export", str(run)).exits()
            (file,) = (run / "export").glob("*.safetensors")
            models.append(load_file(file))
        for model in models:
            torch.testing.assert_close(model, models[0], rtol=0, atol=0)


@pytest.fixture
def homes(own_labs: None, tmp_path: Path) -> Iterator[Homes]:
    settings = labs.Settings(routers=tuple((host, "home") for host in HOSTS.values()))
    cluster = make(1 + len(HOSTS), latency="10 ms", bandwidth="20 Mbps")
    with labs.up(cluster, settings) as lab, iroh_relay.running(lab, "h-0") as relay:
        homes = Homes(lab, tmp_path, relay)
        yield homes
        for screen in homes.screens:
            screen.program.kill()
            print(screen.text)  # noqa: T201 - shown after a failure


def both_train(*screens: Screen) -> None:
    for screen in screens:
        screen.until(r"^step .*\(friend-\w+ [1-9]\d*%.* lender-\w+ [1-9]\d*%")


def sleep_through_the_end(homes: Homes, laptop: Screen, friend: Screen, lender: Screen) -> str:
    """Returns the laptop's screen."""
    homes.lid("pause")
    homes.hurry()
    assert [screen.until(KEEPING)[1] for screen in (friend, lender)] == ["24", "168"]
    homes.lid("resume")
    morning = laptop.exits()
    assert re.search(rf"^done +{STEPS} of {STEPS} steps", morning, re.MULTILINE)
    assert "the final model has reached laptop-" in friend.exits()
    lender.until("the device is free; waiting for a run")
    homes.type("laptop", "borrow", "--end", "all").exits()
    lender.exits()
    homes.require_equal_exports()
    return morning


def test_a_laptop_sleeps_through_the_end_of_its_run_and_wakes_to_the_model(homes: Homes) -> None:
    laptop, friend, lender = homes.gather()
    both_train(friend, lender)
    morning = sleep_through_the_end(homes, laptop, friend, lender)
    work = re.compile(r"^work +(.*)", re.MULTILINE)
    assert work.findall(morning) == work.findall(friend.text) != []


@pytest.mark.slow
def test_a_laptop_that_cannot_hold_the_model_hosts_it_over_night(homes: Homes) -> None:
    laptop, friend, lender = homes.gather("--memory", "2 kB")
    for screen in (friend, lender):
        screen.until(r"laptop-\w+  spare")
    laptop.until(r"^step \S+  loss")
    sleep_through_the_end(homes, laptop, friend, lender)


@pytest.mark.slow
def test_the_host_ends_its_run_after_it_has_left_and_while_it_takes_part(homes: Homes) -> None:
    laptop, friend, lender = homes.gather()
    both_train(friend, lender)
    assert "only its host can end this run" in homes.type("friend", "end").exits(2)
    laptop.program.send_signal(signal.SIGINT)
    assert f"to stop them too: shoal end {RUN}" in laptop.exits(128 + signal.SIGINT)
    homes.type("laptop", "end", RUN).exits()
    assert re.search(r"^ended +by laptop-", friend.exits(128 + signal.SIGTERM), re.MULTILINE)
    lender.until(r"^ended +by laptop-")
    lender.until("the device is free")
    assert "nothing to end" in homes.type("laptop", "end", RUN).exits()

    laptop = homes.type("laptop", "host", RUN, "--resume", "--relay", "public")
    lender.until(r"^step \S+  loss")
    homes.type("laptop", "end").exits()
    assert f"shoal host {RUN}" in laptop.exits(128 + signal.SIGTERM)
    lender.until(r"^ended +by laptop-")
    lender.until("the device is free")
    assert "not in this run" not in lender.text


@pytest.mark.parametrize(
    ("options", "seconds"),
    [((), 24 * 3600), (("--json",), 0), (("--json", "--keep-for", "2h"), 7200), (("--keep-for", "0"), 0)],
)
def test_only_a_persons_command_keeps_the_result_by_default(
    monkeypatch: pytest.MonkeyPatch, options: tuple[str, ...], seconds: float
) -> None:
    specs = []
    monkeypatch.setattr(joining, "launch_and_exit", lambda spec, as_json: specs.append(spec))
    assert CliRunner().invoke(app, ["join", "shoal1", *options]).exit_code == 0
    assert [spec.source.keep_s for spec in specs] == [seconds]
