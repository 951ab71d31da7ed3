"""The members of a scenario while it runs. Every wait watches all commands for tracebacks, hangs and early ends."""

from __future__ import annotations

import os
import re
import shutil
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from shoal.devices.heap import MEMBER_BYTES

from . import materials
from .machines import Command, Machine
from .network import Network
from .pace import Brake, Pace
from .scripts import Script, members_needed

STEPS = 60
PERIOD = 2
"""The steps of a round of a private run."""
LAST_STEPS = 8
"""The steps that are kept for all members to train together after the last action."""
ACTION_S = 2.5
"""The expected time for which an action needs the members to train."""
USUAL_LOAD = 2.0
"""Runnable processes per core. With more, actions take longer."""
HOLD_S = 3.0
"""The time of a step while the tester waits for something else."""
LONGEST_STEP_S = 6.0
POOL_BYTES = 1.6e6
"""Two members with this much beyond their overhead can hold the model, and one cannot."""
POLL_S = 0.05
REFUSED = (2, 3)
"""The exit statuses of an error that a command explains."""
_CRASH = re.compile(r"Traceback \(most recent call last\)|Exception ignored|panicked at|Fatal Python error")


class Violation(Exception):
    """The product has broken an invariant."""


class Inconclusive(Exception):
    """The scenario has not tested what it should, through no fault of the product."""


@dataclass(eq=False)
class Member:
    """A machine's part in the run.

    Args:
        data: the file that it was last told to train on, in its working folder.
        folder: its run folder, once it has one.
        commands: those with which it has taken part; the last may be running.
        lent: its command is `shoal lend`, which joins only while the host is there.
        may_end: the tester has ended its command, or expects a refusal.
        was_full: its disk has been full since that command began.
        acquainted: the members that it has met; one of the two can dial the other.
    """

    machine: Machine
    brake: Brake
    data: str = "notes.jsonl"
    marker: str = ""
    folder: Path | None = None
    commands: list[Command] = field(default_factory=list)
    acquainted: set[Member] = field(default_factory=set)
    lent: bool = False
    running: bool = False
    may_end: bool = False
    suspended: bool = False
    expelled: bool = False
    moved: bool = False
    was_full: bool = False
    present_since: float = 0.0

    @property
    def name(self) -> str:
        return self.machine.name

    @property
    def command(self) -> Command:
        return self.commands[-1]

    @property
    def active(self) -> bool:
        return self.running and not self.suspended and not self.expelled

    @property
    def is_keeping(self) -> bool:
        """It has finished, and waits for the host."""
        news = self.command.last("(keeping it for|final model has reached|loading the final|waiting for a run)")
        return self.running and news == "keeping it for"

    @property
    def has_trained(self) -> bool:
        return any(command.steps for command in self.commands)

    @property
    def has_checkpoint(self) -> bool:
        return any(command.last(r"^step \S+  (checkpoint) ") for command in self.commands)

    @property
    def has_model(self) -> bool:
        """It has the trained model on its disk, or in the memory of its latest command."""
        return self.has_checkpoint or (bool(self.commands) and bool(self.command.steps) and not self._awaits_model)

    @property
    def _awaits_model(self) -> bool:
        """While a joiner receives the model, its screen shows the steps of the others."""
        note = self.command.last("(synchronisation: .*|training goes on .*)") or ""
        return f"{self.name.lower()}-" in note.partition("the model is sent to")[2]

    @property
    def run(self) -> str:
        """Its run folder, as its user would type it."""
        assert self.folder is not None
        return str(self.folder.relative_to(self.machine.work))


class Session:
    """One scenario in progress.

    Args:
        root: gets the homes, the screens and the exports.
        model: the folder of the base model.
        patience_s: a wait that takes longer is a hang.
    """

    def __init__(self, script: Script, root: Path, model: Path, patience_s: float) -> None:
        self.script = script
        self.network = Network(script)
        self.root = root
        self.model = model
        self.patience_s = patience_s
        self.batch = 2 if script.kind == "pooled" else 4
        self.needed = members_needed(script.kind)
        self.pace = Pace(HOLD_S)
        self.actions_left: int | None = len(script.actions)
        """None lets the run finish at full speed."""
        self.commands: list[Command] = []
        self.members = {name: self.new_member(name, slowness) for name, slowness in script.members.items()}
        self.host = self.members[script.host]
        self.markers: set[str] = set()
        """Of the files that were given to the run."""
        self.other_runs: list[tuple[Member, Path, materials.Adapter]] = []
        """The folders of second runs, with what they exported when they stopped."""
        self.revoked = False
        self._unused_markers = iter(materials.MARKERS)
        self._lines_checked: dict[Command, int] = {}
        self._began = time.monotonic()
        (root / "screens").mkdir()

    def new_member(self, name: str, slowness: float) -> Member:
        joined_rows = self.script.start == "finetune" or self.script.rewarded
        brake = Brake(self.pace, slowness, self.batch, self.script.stalls, joined_rows)
        return Member(Machine(name, self.root / "homes" / name, self.network), brake, lent=name == self.script.lent)

    def log(self, text: str) -> None:
        with (self.root / "log.txt").open("a") as file:
            file.write(f"{time.monotonic() - self._began:6.1f} s  step {self.step:2}  {text}\n")

    # ------------------------------------------------------------------------------------------------ what users type

    def write_data(self, machine: Machine, name: str) -> str:
        """Write a file of records, and return its marker."""
        marker = next(self._unused_markers)
        materials.write_records(machine.work / name, marker)
        return marker

    def hosting_words(self, machine: Machine, data: str) -> list[str]:
        """The command that starts a run on `data`. Puts the model, and a job file if it needs one, on `machine`."""
        script = self.script
        private = script.kind == "private"
        if not (machine.work / "model").exists():
            shutil.copytree(self.model, machine.work / "model")
        if script.start == "finetune":
            words = ["finetune", "model", data, "--host", *(["--private"] if private else [])]
        else:
            job = data.replace("/", "-").replace(".jsonl", ".toml")
            (machine.work / job).write_text(materials.job_text(data, private=private))
            words = ["host", job]
        settings = [
            f"run.steps={STEPS}",
            "run.log_every=1",
            "run.sample=2",
            f"batch.size={self.batch}",
            "model.adapt.targets=['q_proj']",
            "model.adapt.rank=128",  # a smaller update would run on the event loop, unlike a real model's
            "optimizer.eps=1e-5",  # with less, Adam makes whole steps of the rounding in gradients near zero
            *([f"mixing.period={PERIOD}"] if private else []),
            *script.settings,
        ]
        if script.rewarded:
            (machine.work / "scores.py").write_text(materials.REWARD)
            settings += materials.REWARD_SETTINGS
        if script.overfits:
            materials.write_unlike_records(machine.work / "unlike.jsonl")
            settings += materials.OVERFITTING_SETTINGS
        return [
            *words,
            *self.network.relay_words,
            *self.offer,
            *(word for setting in settings for word in ("--set", setting)),
        ]

    @property
    def offer(self) -> list[str]:
        return ["--memory", f"{MEMBER_BYTES + POOL_BYTES:.0f} B"] if self.script.kind == "pooled" else []

    def start(self, machine: Machine, words: Sequence[str], brake: Brake | None = None) -> Command:
        screen = self.root / "screens" / f"{len(self.commands) + 1:02}-{machine.name}-{words[0]}.txt"
        command = Command(machine, words, screen, brake)
        self.commands.append(command)
        self._lines_checked[command] = 0
        self.log(f"    {screen.name}: {command.text[:150]}")
        return command

    def run(self, machine: Machine, *words: str, may_refuse: bool = False) -> Command:
        """Run a command that needs no step of the run to its end."""
        command = self.start(machine, words)
        self.wait(lambda: command.status is not None, f"{command} to end", hold=True)
        require_success(command, may_refuse=may_refuse)
        return command

    def launch(self, member: Member, words: Sequence[str]) -> Command:
        """Start a command with which `member` trains."""
        command = self.start(member.machine, words, member.brake)
        member.commands.append(command)
        member.running = True
        member.was_full = member.machine.is_full
        return command

    def take_part(self, member: Member, words: Sequence[str], *, may_refuse: bool = False) -> bool:
        """`launch`, and wait until the command has opened a run folder. False if it has ended instead."""
        command = self.launch(member, words)
        member.may_end = may_refuse
        self.wait(lambda: command.folder is not None or not member.running, f"{command} to open a run", hold=True)
        member.may_end = False
        member.present_since = time.monotonic()
        return command.folder is not None

    def export(self, member: Member, run: str, *options: str, may_refuse: bool = False) -> materials.Adapter | None:
        out = self.root / "exports" / f"{len(self.commands) + 1:02}-{member.name}"
        command = self.run(member.machine, "export", run, "--out", str(out), *options, may_refuse=may_refuse)
        return materials.read_adapter(out) if command.status == 0 else None

    # ---------------------------------------------------------------------------------------------------------- waits

    @property
    def step(self) -> int:
        """The highest step that any member has last reported."""
        latest = (member.command.steps[-1:] for member in self.members.values() if member.commands)
        return max((step.number for steps in latest for step in steps), default=0)

    @property
    def sends_signs(self) -> bool:
        """Whether members have streamed deltas. A sign is never zero, so markers then show data that was not given."""
        return any(command.last("(with one bit per parameter)") for command in self.commands)

    @property
    def healthy(self) -> list[Member]:
        members = [member for member in self.members.values() if member.active and not member.machine.is_full]
        return [member for member in members if not member.lent or self.host in members]

    def can_train(self, members: Sequence[Member]) -> bool:
        """Whether the manual promises that `members` find each other and train."""
        if len(members) < self.needed:
            return False
        if self.host not in members and (self.script.kind == "pooled" or self.script.rewarded):
            return False  # nobody else need have all of the base model, or the reward function
        if self.host not in members and not any(member.has_model for member in members):
            return False
        reached = {members[0]}
        for _ in members:
            reached |= {other for member in reached for other in member.acquainted if other in members}
        return len(reached) == len(members)

    def settle(self) -> bool:
        """Wait until the healthy members take a step together. False if they need not be able to."""
        seen = {member: len(member.command.steps) for member in self.healthy}

        def together() -> bool:
            members = self.healthy
            if not self.can_train(members):
                return True
            first, *others = (member.command.steps[seen[member] :] for member in members)
            return any(all(any(map(step.is_shared_with, steps)) for steps in others) for step in first)

        self.wait(together, f"{', '.join(member.name for member in seen)} to take a step together")
        if not self.can_train(self.healthy):
            return False
        for member in self.healthy:
            member.acquainted |= set(self.healthy)
        return True

    def pause(self, seconds: float) -> None:
        until = time.monotonic() + seconds
        self.wait(lambda: time.monotonic() > until, "a pause to end")

    def wait(self, condition: Callable[[], object], what: str, *, hold: bool = False, share: float = 1.0) -> None:
        """Watch all commands until `condition` holds.

        Args:
            hold: it needs no step of the run, so steps are slow meanwhile.
            share: of the patience.
        """
        patience_s = share * self.patience_s
        deadline = time.monotonic() + patience_s
        while True:
            self._watch()
            if condition():
                return
            if time.monotonic() > deadline:
                raise Violation(f"hang: waited {patience_s:g} s for {what}")
            self.pace.step_s = self._step_s(hold)
            time.sleep(POLL_S)

    def _step_s(self, hold: bool) -> float:
        """The step time with which the run lasts through the remaining actions."""
        if self.actions_left is None:
            return 0.0
        action_s = ACTION_S * max(1.0, os.getloadavg()[0] / os.cpu_count() / USUAL_LOAD)
        spread_s = action_s * (self.actions_left + 1) / max(0.1, STEPS - LAST_STEPS - self.step)
        return min(LONGEST_STEP_S, max(spread_s, HOLD_S if hold else 0.0))

    def _watch(self) -> None:
        for command in self.commands:
            command.poll()
            for line in command.lines[self._lines_checked[command] :]:
                if _CRASH.search(line):
                    raise Violation(f"traceback: {command} printed one")
            self._lines_checked[command] = len(command.lines)
        for member in self.members.values():
            if member.machine.is_full:
                member.machine.fill()  # a deleted checkpoint has made room
            if member.running and member.command.status is not None:
                member.running = False
                self._check_end(member)

    def _check_end(self, member: Member) -> None:
        command = member.command
        self.log(f"    {command.screen.name}: exit status {command.status}")
        if member.may_end:
            return
        if command.status == 0 and self.actions_left is not None and self.step == STEPS:
            raise Inconclusive("the run finished before the last action")
        lacks_model = member is not self.host and not member.has_model
        others = (other for other in self.healthy if other is not member and other in member.acquainted)
        helpers = [other for other in others if not other.may_end and (other is self.host or other.has_model)]
        deserted = not any(other.present_since < command.began for other in helpers)
        require_success(command, may_refuse=member.was_full or (lacks_model and deserted))
        if command.status == 0 and self.actions_left is not None:
            raise Violation(f"early end: {command} ended without an error at step {self.step} of {STEPS}")


def require_success(command: Command, *, may_refuse: bool = False) -> None:
    """With `may_refuse`, it may instead have explained why it cannot work."""
    error = command.last(r"^shoal: (.*)")
    if command.status != 0 and not (may_refuse and command.status in REFUSED and error):
        raise Violation(f"failure: {command} ended with status {command.status}: {error}")
