"""Members of an elastic run as real commands in the lab, and a scenario of failures; benchmarks use them too."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import forks
from shoal import cluster as clusters
from shoal.simulation import lab as labs
from shoal.simulation.lab.nat import Kind

CLUSTER = """
defaults.within_island = { latency = "20 ms", bandwidth = "%s" }
device = [{ name = "h", count = 6, speed = "40 GFLOP/s", memory = "1 GB" }]
"""
RUN = "runs/pooled-open/1"
"""The folder of a job named ``pooled`` in each member's home."""
PATIENCE_S = 900.0
Line = dict[str, Any]
BEGAN = time.monotonic()


def say(text: str) -> None:
    print(f"{time.monotonic() - BEGAN:6.1f}  {text}", flush=True)  # noqa: T201


def _output(argv: Sequence[str], folder: Path, environment: Mapping[str, str], *, forked: bool) -> str:
    if forked:
        ended = forks.run(argv, cwd=folder, environment=environment)
        assert ended.returncode == 0, ended.stderr
        return ended.stdout
    return subprocess.run(argv, cwd=folder, env=environment, check=True, stdout=subprocess.PIPE, text=True).stdout


class Member:
    """A command on one host of the lab, and the lines that it prints.

    A `forked` one starts at once, but its memory can be neither limited nor measured.
    """

    def __init__(
        self,
        lab: labs.Lab,
        host: str,
        home: Path,
        *words: str,
        kilobytes: int | str = "unlimited",
        hub: bool = False,
        forked: bool = False,
        environment: Mapping[str, str] = {},
    ) -> None:
        home.mkdir()
        self.home, self.lines, self._seen = home, list[Line](), 0
        own = {f"XDG_{name}_HOME": str(home / name.lower()) for name in ("CONFIG", "CACHE", "STATE")}
        cache = os.environ.get("HF_HOME", str(Path.home() / ".cache" / "huggingface")) if hub else str(home / "hub")
        self.environment = os.environ | own | {"HF_HUB_OFFLINE": "1", "HF_HOME": cache} | environment
        self.forked = forked
        command = [sys.executable, "-m", "shoal", *words, "--name", home.name, "--json"]
        if forked:
            self.process = forks.Program(lab.command(host, command), cwd=home, environment=self.environment)
        else:
            argv = lab.command(host, ["sh", "-c", f'ulimit -d {kilobytes} && exec "$@"', "sh", *command])
            self.process = subprocess.Popen(argv, cwd=home, env=self.environment, stdout=subprocess.PIPE, text=True)
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        for text in self.process.stdout:
            self.lines.append(line := json.loads(text) | {"at": time.monotonic()})
            shown = {
                key: line[key] for key in ("step", "loss", "text", "layers", "spares", "rolled_back") if key in line
            }
            if line.get("kind") in ("plan", "waiting", "step", "eval", "unsaved"):
                say(f"{self.home.name} {line['kind']} {shown}")

    def until(self, kind: str | None, fits: Callable[[Line], bool] = lambda line: True) -> Line:
        deadline = time.monotonic() + PATIENCE_S
        while time.monotonic() < deadline:
            ended = self.process.poll() is not None
            time.sleep(0.05)
            while self._seen < len(self.lines):
                line, self._seen = self.lines[self._seen], self._seen + 1
                if line.get("kind") == kind and fits(line):
                    return line
            if ended:
                break
        message = f"{self.home.name} has not reported {kind}"
        if self.forked:  # otherwise its errors have been printed
            self.process.kill()
            message += f": {self.process.communicate()[1]}"
        raise AssertionError(message)

    def invitation(self) -> str:
        """Waits for it, and passes over no other report: the first step may be reported earlier."""
        seen = self._seen
        invitation = self.until("invitation")["invitation"]
        self._seen = seen
        return invitation

    def run(self, *words: str) -> str:
        """The output of another command in this member's home; it must not need the network."""
        argv = [sys.executable, "-m", "shoal", *words]
        return _output(argv, self.home, self.environment, forked=self.forked)

    def from_now(self) -> Member:
        self._seen = len(self.lines)
        return self

    def signal(self, number: int) -> None:
        """To the launcher and its worker."""
        pid = self.process.pid
        for process in (*map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split()), pid):
            os.kill(process, number)

    def end(self) -> None:
        self.process.kill()
        self.process.wait()


@contextmanager
def homes(
    root: Path, bandwidth: str, *, kilobytes: int | str = "unlimited", forked: bool = False
) -> Iterator[Callable[..., Member]]:
    """Yields ``start(name, *words)``, which runs a command on the next host. All but the first are behind routers."""
    cluster = clusters.parse(CLUSTER % bandwidth)
    routers: tuple[tuple[str, Kind], ...] = tuple((host, "home") for host in list(cluster.hosts)[1:])
    with labs.up(cluster, labs.Settings(routers=routers)) as lab, ExitStack() as stack:
        hosts = iter(lab.hosts)

        def start(name: str, *words: str, hub: bool = False) -> Member:
            member = Member(lab, next(hosts), root / name, *words, kilobytes=kilobytes, hub=hub, forked=forked)
            stack.callback(member.end)
            return member

        yield start


def with_members(count: int) -> Callable[[Line], bool]:
    return lambda plan: len(plan["layers"]) + len(plan["spares"]) == count


def scenario(
    start: Callable[..., Member],
    job: Path,
    *,
    suspend_s: float,
    flags: Sequence[str] = (),
    on_failure: Callable[[], object] = lambda: None,
) -> tuple[Member, float]:
    """Four members train; the first host is killed, a fifth member joins, and the third is suspended and returns.

    Returns the fifth member and its held-out loss.

    Args:
        flags: for ``host`` and ``join``.
        on_failure: called after the kill, and after the suspension.
    """
    relay = start("relay", "relay").until(None)["invitation"]
    first = start("first", "host", str(job), "--relay", relay, *flags, hub=True)
    invitation = first.invitation()
    second = start("second", "join", invitation, *flags, hub=True)  # its cache stands in for the Hub
    third = start("third", "join", invitation, *flags)
    start("fourth", "join", invitation, *flags)
    second.until("plan", with_members(4))
    second.until("checkpoint")

    first.signal(signal.SIGKILL)
    say("the first host is killed")
    on_failure()
    fifth = start("fifth", "join", invitation, *flags)
    fifth.until("plan", with_members(4))
    fifth.until("step")

    third.signal(signal.SIGSTOP)
    say("the third is suspended")
    on_failure()
    time.sleep(suspend_s)
    third.from_now().signal(signal.SIGCONT)
    say("the third returns")
    third.until("plan", with_members(4))
    loss = fifth.until("summary")["held_out_loss"]
    assert fifth.process.wait(60) == 0
    return fifth, loss


@dataclass(frozen=True)
class Checked:
    """The held-out loss of one undisturbed process; and whether each B factor that peft loads is trained."""

    alone: float
    trained: list[bool]


def check(member: Member, job: Path, model: str) -> Checked:
    """Export the adapter on `member`, load it with peft, and train `job` in a single process."""
    from peft import PeftModel
    from transformers import AutoModelForCausalLM

    member.run("export", RUN, "--layout", "huggingface", "--out", "adapter")
    train = [sys.executable, "-m", "shoal", "train", job.name, "--workers", "1", "--json"]
    lines = _output(train, job.parent, os.environ, forked=member.forked).splitlines()
    loaded = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(model), member.home / "adapter")
    trained = [bool(p.any()) for name, p in loaded.named_parameters() if "lora_B" in name]
    return Checked(json.loads(lines[-1])["held_out_loss"], trained)
