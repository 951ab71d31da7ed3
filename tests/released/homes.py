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
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, chdir, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest import mock

from cli.test_joining import Machine, until
from forks import Program
from offline import CLONE_NEWNET, offline, unavailable
from released import runs
from released.projects import MORE, PROJECT, tensor_summary
from released.stored import command, losses

HOMES = runs.HERE / "members"
ROOT = Path("/tmp/shoal-homes")
HOST, FRIEND = "anna", "bob"
SECOND_FRIEND = "guest"
PROMPT = "2 + 2?"
STANDING_INVITATION = "invitation.txt"
IMAGE_CLASSES = ("T-shirt / top", "Coat")
SMALL = ("--set=model.adapt.name=lora", "--set=model.adapt.rank=2", "--set=run.threads=1", "--set=run.keep=1")
LEARNING = ("--set=optimizer.lr=0.01", "--set=schedule.name=constant")
OVERFITTING = (*LEARNING, "--set=run.eval_every=1")
LOGGED = "--set=run.log_every=1"
PERIOD = '--set=mixing={name="adaptive", period=2}'
TEXTS = ("sums.txt", "products.txt")
WINDOWS = ("--set=data.sequence=16", "--set=batch.size=6")
NEW_MODEL = (
    *("--size=150k", "--set=model.args.hidden_size=8", "--set=model.args.head_dim=8", "--set=run.sample=0"),
    *("--set=model.args.num_hidden_layers=1", "--set=model.args.intermediate_size=8", "--set=run.threads=1"),
    *("--set=run.keep=1", "--set=run.eval_batches=1", "--set=schedule.warmup=0", LOGGED, *WINDOWS),
)
PAGES = tuple(f"notes/page-{number}.txt" for number in range(4))
SEVERAL_BLOCKS = """
from shoal.data.shards import indexing, surveying
surveying.SMALL_BYTES = 2000
surveying.shard_bytes = lambda total_bytes: 1024
indexing.BLOCK_SHARDS = indexing.FEWEST_BLOCK_SHARDS = 2
"""
"""A prelude with which a few kB of text are sharded like a large corpus."""
MODIFIED_AT = 1_700_000_000
"""The time of the data files, which a run compares and git does not keep."""
HOSTED = (f"--name={HOST}", "--set=run.stop_grace=3 min", "--set=run.peer_deadline=30 s", "--set=run.sample=0")


@dataclass(frozen=True, slots=True)
class Run:
    """A stored run.

    Args:
        words: the host's command, after ``shoal``.
        files: the host's job and data.
        friend: the arguments of a second member's ``shoal join``, after the invitation; None for a run on one machine.
        evaluated: ``shoal evaluate`` has followed the training.
        second_friend: a third member has joined with the same arguments.
        interrupted: a run on one machine was stopped with Ctrl-C.
        prelude: precedes each of its commands.
        rederived: the keys that the release chose anew for the few steps of `Homes.resumed_alone`, with its values.
    """

    release: str
    words: tuple[str, ...]
    files: tuple[str, ...]
    friend: tuple[str, ...] | None = None
    evaluated: bool = False
    second_friend: bool = False
    interrupted: bool = False
    prelude: str = ""
    rederived: Mapping[str, int] = field(default_factory=dict)

    @property
    def members(self) -> tuple[str, ...]:
        if self.friend is None:
            return (HOST,)
        return (HOST, FRIEND, SECOND_FRIEND) if self.second_friend else (HOST, FRIEND)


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
    "deltas": Run(
        "81679313",
        ("finetune", "llama", "anna.jsonl", "--host", PERIOD, *LEARNING, LOGGED, *SMALL, *HOSTED),
        ("anna.jsonl",),
        friend=(),
    ),
    "stages": Run(
        "81679313",
        ("host", "adapter.toml", "--set=plan.name=even", "--memory=2 GB", *HOSTED),
        ("adapter.toml", "sums.jsonl"),
        friend=("--memory=2 GB",),
    ),
    "lent": Run(  # it has chosen streamed deltas by itself
        "81679313",
        ("finetune", "llama", "anna.jsonl", "--host", *LEARNING, LOGGED, *SMALL, *HOSTED),
        ("anna.jsonl",),
        friend=(),
    ),
    "dataset": Run(  # it has finished, and its first step was the best
        "81679313",
        ("finetune", "llama", "zoo/sums", "--validation=zoo/sums:test", "--host", *OVERFITTING, *SMALL, *HOSTED),
        (),
        friend=(),
    ),
    "text": Run(
        "d72f893e",
        ("finetune", "llama", *TEXTS, *WINDOWS, *LEARNING, LOGGED, *SMALL),
        TEXTS,
        interrupted=True,
        rederived={"schedule.warmup": 0, "run.eval_every": 2},
    ),
    "three": Run(  # on raw text
        "d72f893e",
        ("finetune", "llama", *TEXTS, "--host", PERIOD, *WINDOWS, *LEARNING, LOGGED, *SMALL, *HOSTED),
        TEXTS,
        friend=(),
        second_friend=True,
        rederived={"schedule.warmup": 3},
    ),
    "shards": Run("f0f3beeb", ("pretrain", "notes", *NEW_MODEL), PAGES, prelude=SEVERAL_BLOCKS),
    "marked": Run("f0f3beeb", ("pretrain", "marked.jsonl", *NEW_MODEL), ("marked.jsonl",)),
    "club": Run(  # it has read the ignored file
        "f0f3beeb",
        ("pretrain", "notes", "--host", *NEW_MODEL, *HOSTED),
        (*PAGES, "notes/.gitignore", "notes/diary.txt"),
        friend=(),
        prelude=SEVERAL_BLOCKS,
    ),
    "ignored": Run(  # so has this one
        "f0f3beeb",
        ("finetune", "llama", "chats", *LEARNING, LOGGED, *SMALL),
        ("chats/.gitignore", "chats/anna.jsonl", "chats/private/bob.jsonl"),
    ),
}
HOSTED_STEPS = 2000
"""More than the members of a hosted run reach before they are stopped."""
PACED = f"import pacing; pacing.install(); pacing.ENDLESS_STEPS = {HOSTED_STEPS}; pacing.REPORT_S = 0.1\n"
"""A prelude with which such a run rests between its steps."""
GIVES_ALL_SAMPLES = """
tuning.Tuner._divisions = lambda tuner, *_: iter([(0.0, {peer: 6 // len(tuner.speeds) for peer in tuner.speeds})])
"""
"""A prelude with which every member of the run "three" computes, as it would with a large model."""
ENTER = f"import ctypes, os, sys; assert not ctypes.CDLL(None).setns(os.open(sys.argv[1], 0), {CLONE_NEWNET})\n"


class Homes:
    """The members of the run `name`, with their homes in `root`."""

    def __init__(self, name: str, root: Path, network: str, programs: ExitStack) -> None:
        self.run = RUNS[name]
        self._name = name
        self._root = root
        self._programs = programs
        self._machines = {member: Machine(root / member, network) for member in self.run.members}
        shutil.copytree(PROJECT / "llama", root / HOST / "llama")
        write_keys(root, self.run.members)

    def restore(self) -> None:
        """Put the stored files into the homes."""
        restore_files(HOMES / self._name, self._root)
        self.date_files()

    def date_files(self) -> None:
        for file in self.run.files:
            os.utime(self._root / HOST / file, (MODIFIED_AT, MODIFIED_AT))

    def folder(self, member: str) -> Path:
        """The member's only run folder."""
        (job,) = (self._root / member).glob("runs/**/[0-9]/job.toml")
        return job.parent

    def start(self, member: str, *words: object, prelude: str = "") -> Program:
        """Start a command after the Python statements in `prelude`, which have no way out either."""
        program = self._machines[member].start(*words, "--json", prelude=ENTER + PACED + self.run.prelude + prelude)
        self._programs.callback(program.kill)
        return program

    def lend(self, prelude: str = "") -> Program:
        """Lend the friend's machine with its stored line."""
        line = (self._root / FRIEND / STANDING_INVITATION).read_text()
        prelude += "import lenders; lenders.fork_launchers(2)\n"
        return self.start(FRIEND, "lend", line, f"--name={FRIEND}", "--threads=1", prelude=prelude)

    @contextmanager
    def at_home(self, member: str) -> Iterator[None]:
        """This process has the member's folders."""
        machine = self._machines[member]
        with mock.patch.dict(os.environ, machine.environment), chdir(machine.home):
            yield

    def opened(self, member: str) -> dict[str, Any]:
        """The tensors that the member exports, and its model's answer to `PROMPT`."""
        folder = self.folder(member)
        with self.at_home(member):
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
        before = len({(kind, step) for kind, step, _ in losses(folder)})  # a resume drops repeated lines
        settings = [f"--set={key}={value}" for key, value in self.run.rederived.items()]
        program = self.start(HOST, *self.run.words, *settings, "--resume", f"--steps={last_step(folder) + MORE}")
        _, errors = program.communicate()
        assert program.returncode == 0, errors
        return losses(folder)[before:]


def restore_files(stored: Path, root: Path) -> None:
    """Copy the `stored` homes into `root`, with its path in the place of `ROOT`."""
    shutil.copytree(stored, root, dirs_exist_ok=True)
    for file in root.rglob("*"):
        if file.is_file() and not file.parent.match("step-*") and bytes(ROOT) in file.read_bytes():
            file.write_bytes(file.read_bytes().replace(bytes(ROOT), bytes(root)))
    for folder in (*root.glob("*/config/shoal"), *root.glob("*/**/network")):
        folder.chmod(0o700)  # git keeps neither this mode nor empty folders
    for network in root.glob("*/**/network"):
        (network / "peers").mkdir()
    for job in root.glob("*/**/[0-9]/job.toml"):
        (job.parent / "spans").mkdir()


def write_keys(root: Path, members: tuple[str, ...]) -> None:
    """Give each member its fixed key, from which its worker's name follows."""
    for number, member in enumerate(members):
        key = root / member / "config/shoal/key"
        key.parent.mkdir(parents=True, mode=0o700, exist_ok=True)
        key.write_text(str(number) * 64)
        key.chmod(0o600)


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
