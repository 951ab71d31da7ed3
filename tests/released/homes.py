"""Members' home folders as a release left them: ``members/RUN/MEMBER/`` has the member's data, run folder and cache.

Runs are recorded in `ROOT`. `restore` replaces that path, so that a run finds its files as it does on the machine that
wrote it. Checkpoints have digests, and keep the old path.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import threading
from collections.abc import Iterator
from contextlib import ExitStack, chdir, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

from cli.test_joining import Machine, until
from forks import Program
from offline import offline, unavailable
from released import runs
from released.projects import FIRST, MORE, PROJECT, tensor_summary
from released.stored import command, losses

HOMES = runs.HERE / "members"
ROOT = Path("/tmp/shoal-homes")
HOST, FRIEND = "anna", "bob"
PROMPT = "2 + 2?"
RECORDS = {
    "pairs.jsonl": [{"prompt": f"{n} + 1?", "chosen": f"It is {n + 1}.", "rejected": "No."} for n in range(20)],
    "labels.jsonl": [{"text": f"{n} + {n % 3}", "label": ("even", "odd")[n % 2]} for n in range(20)],
    "prompts.jsonl": [{"prompt": f"{n} + 1?"} for n in range(20)],
    "anna.jsonl": [{"question": f"{n} + 10?", "answer": f"It is {n + 10}."} for n in range(20)],
    "bob.jsonl": [{"question": f"{n} * 2?", "answer": f"It is {n * 2}."} for n in range(30)],
    "other.jsonl": [{"question": f"{n} + 10?", "answer": "QXZ#~^" * 8} for n in range(4)],
}
SMALL = ("--set=model.adapt.name=lora", "--set=model.adapt.rank=2", "--set=run.threads=1", "--set=run.keep=1")
OVERFITTING = ("--set=optimizer.lr=0.01", "--set=schedule.name=constant", "--set=run.eval_every=1")
HOSTED = (f"--name={HOST}", "--set=run.stop_grace=3 min", "--set=run.peer_deadline=30 s", "--set=run.sample=0")


@dataclass(frozen=True, slots=True)
class Run:
    """A stored run.

    Args:
        words: the host's command, after ``shoal``.
        files: the host's job and data.
        friend: the arguments of a second member's ``shoal join``, after the invitation; None for a run on one machine.
        evaluated: ``shoal evaluate`` has followed the training.
    """

    release: str
    words: tuple[str, ...]
    files: tuple[str, ...]
    friend: tuple[str, ...] | None = None
    evaluated: bool = False

    @property
    def members(self) -> tuple[str, ...]:
        return (HOST,) if self.friend is None else (HOST, FRIEND)


RUNS = {
    "pooled": Run(
        "f373017b",
        ("host", "adapter.toml", "--set=plan.name=equal-compute", "--memory=2 GB", *HOSTED),
        ("adapter.toml", "sums.jsonl"),
        friend=("--memory=2 GB",),
    ),
    "private": Run(
        "f373017b",
        ("finetune", "llama", "anna.jsonl", "--host", "--private", "--set=mixing.period=2", *SMALL, *HOSTED),
        ("anna.jsonl",),
        friend=("--data=bob.jsonl",),
    ),
    "dpo": Run("f373017b", ("finetune", "llama", "pairs.jsonl", *SMALL), ("pairs.jsonl",)),
    "classifier": Run("f373017b", ("finetune", "llama", "labels.jsonl", *SMALL), ("labels.jsonl",)),
    "grpo": Run(
        "a50665bc",
        ("finetune", "llama", "prompts.jsonl", "--reward=scores.py:low_ids", "--set=grpo.max_tokens=6", *SMALL),
        ("prompts.jsonl", "scores.py"),
    ),
    "best": Run(
        "a50665bc",
        ("finetune", "llama", "anna.jsonl", "--validation=other.jsonl", *OVERFITTING, *SMALL),
        ("anna.jsonl", "other.jsonl"),
        evaluated=True,
    ),
}
HOSTED_STEPS = 2000
"""More than the members of a hosted run reach before they are stopped."""


class Homes:
    """The members of the run `name`, with their homes in `root`."""

    def __init__(self, name: str, root: Path, network: str, programs: ExitStack) -> None:
        self.run = RUNS[name]
        self._name = name
        self._root = root
        self._programs = programs
        self._machines = {member: Machine(root / member, network) for member in self.run.members}
        shutil.copytree(PROJECT / "llama", root / HOST / "llama")
        for number, member in enumerate(self.run.members):
            key = root / member / "config/shoal/key"  # a worker's name follows from it
            key.parent.mkdir(parents=True, mode=0o700)
            key.write_text(str(number) * 64)
            key.chmod(0o600)

    def restore(self) -> None:
        """Put the stored files into the homes."""
        shutil.copytree(HOMES / self._name, self._root, dirs_exist_ok=True)
        for file in self._root.rglob("*"):
            if file.is_file() and not file.parent.match("step-*") and bytes(ROOT) in file.read_bytes():
                file.write_bytes(file.read_bytes().replace(bytes(ROOT), bytes(self._root)))
        for network in self._root.glob("*/runs/*/1/network"):
            network.chmod(0o700)  # git keeps neither this mode nor empty folders
            (network / "peers").mkdir()
            (network.parent / "spans").mkdir()

    def folder(self, member: str) -> Path:
        """The member's only run folder."""
        (folder,) = (self._root / member).glob("runs/*/[0-9]*")
        return folder

    def start(self, member: str, *words: object) -> Program:
        program = self._machines[member].start(*words, "--json")
        self._programs.callback(program.kill)
        return program

    def opened(self, member: str) -> dict[str, Any]:
        """The tensors that the member exports, and its model's answer to `PROMPT`."""
        machine = self._machines[member]
        folder = self.folder(member)
        with mock.patch.dict(os.environ, machine.environment), chdir(machine.home):
            output = command("export", folder, "--out=export")
            exported = {file.name: tensor_summary(file) for file in Path("export").glob("*.safetensors")}
            assert exported, output
            output = command("chat", folder, PROMPT, "--max-tokens=6", "--json")
        answers = [json.loads(line) for line in output.splitlines() if line.startswith("{")]
        assert answers, output
        answers[0].pop("seconds", None)
        return {"exported": exported, "answer": answers[0]}

    def resumed_alone(self) -> list[list[Any]]:
        """The losses of `MORE` further steps on the host alone."""
        folder = self.folder(HOST)
        before = len(losses(folder))
        program = self.start(HOST, *self.run.words, "--resume", f"--steps={last_step(folder) + MORE}")
        _, errors = program.communicate()
        assert program.returncode == 0, errors
        return losses(folder)[before:]

    def store(self) -> None:
        """Train the run, and copy the homes to `HOMES`."""
        for file in self.run.files:
            _write_input(self._root / HOST / file)
        if self.run.friend is None:
            self._machines[HOST].run(*self.run.words, f"--steps={FIRST}")
        else:
            self._train_together(self.run.friend)
        if self.run.evaluated:
            self._machines[HOST].run("evaluate", self.folder(HOST), "--max-tokens=6")
        kept = HOMES / self._name
        shutil.rmtree(kept, ignore_errors=True)
        left_out = shutil.ignore_patterns("llama", "config", "timeline.json", "logs", "spans", "peers", "__pycache__")
        shutil.copytree(self._root, kept, ignore=left_out)

    def _train_together(self, arguments: tuple[str, ...]) -> None:
        if "--private" in self.run.words:
            _write_input(self._root / FRIEND / "bob.jsonl")
        host = self.start(HOST, *self.run.words, f"--steps={HOSTED_STEPS}")
        invitation = until(host, "invitation")["invitation"]
        friend = self.start(FRIEND, "join", invitation, f"--name={FRIEND}", *arguments)
        for _ in range(2):
            until(friend, "step")
        stop(friend, host)


@contextmanager
def homes(name: str, root: Path) -> Iterator[Homes]:
    """Homes without stored files, in a network that has only loopback."""
    with offline() as inside, ExitStack() as programs:
        if not inside:
            unavailable("needs a network namespace of its own")
        yield Homes(name, root, f"/proc/{os.getpid()}/task/{threading.get_native_id()}/ns/net", programs)


def stop(*programs: Program) -> list[dict[str, Any]]:
    """Press Ctrl-C in all of them at once, and return their summaries."""
    for program in programs:
        program.send_signal(signal.SIGINT)
    summaries = [until(program, "summary") for program in programs]
    for program in programs:
        program.communicate()
    return summaries


def last_step(folder: Path) -> int:
    return json.loads((folder / "summary.json").read_text())["step"]


def _write_input(file: Path) -> None:
    if file.name in RECORDS:
        file.write_text("".join(json.dumps(record) + "\n" for record in RECORDS[file.name]))
    else:
        shutil.copy(PROJECT / file.name, file)
