"""Replays a recorded run in a simulation, and compares every loss and parameter digest bit for bit.

A run's results depend on its job, its initial state and the order in which its workers received racing messages. All
three are in the run folder, so a failure in real processes can be debugged in a single one. The partial log of a killed
worker is enough.
"""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from pydantic import TypeAdapter

from shoal.cluster import Cluster
from shoal.core.plan import Plan
from shoal.core.state.checkpoint import step_folder
from shoal.core.state.soundness import Returns
from shoal.core.world import World
from shoal.errors import UserError
from shoal.job import Job
from shoal.runtime.loop import returns
from shoal.runtime.worker import Outcome, Report, RunFolder, work
from shoal.simulation.virtual.simulation import Simulation, recorded_takes
from shoal.utils.installation import full_version
from shoal.utils.trace import Event, Trace
from shoal.worlds.settings import WorldSettings

What = Literal["loss", "parameters"]
Fact = tuple[int, What, str]
"""(step, what, peer); facts are compared in this order, so the first difference is the earliest one."""
_LOGGED: dict[str, tuple[What, str]] = {"step": ("loss", "loss"), "digest": ("parameters", "digest")}
"""Event kind → the quantity that it records, and the field with the value."""
_STOPPING = "stop-"
"""Prefix of the message kinds with which workers agree to stop. A replay gives them the last step in advance, since a
worker that ran one step further could affect the others."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Recording:
    """A recorded run.

    Args:
        events: each peer's log since the latest start or resume. Only the part after the last return is kept.
        folder: holds the checkpoints.
        versions: those of Shoal that wrote the `events`; an empty string for an unknown one.
    """

    job: Job
    cluster: Cluster
    plan: Plan
    events: Mapping[str, Sequence[Event]]
    folder: RunFolder
    versions: Collection[str] = ()

    def __post_init__(self) -> None:
        object.__setattr__(self, "events", {peer: _since_return(events) for peer, events in self.events.items()})

    @property
    def first_step(self) -> int:
        """The step count of the checkpoint that the run resumed from; 0 for a fresh start."""
        return max((e.fields["step"] for e in self.events_of("resume")), default=0)

    @property
    def steps_done(self) -> int:
        """Steps that some worker has logged, those before `first_step` included."""
        return max((e.fields["step"] + 1 for e in self.events_of("step")), default=self.first_step)

    @property
    def last_step(self) -> int:
        """The step after which the replay stops: the agreed last step, or the one in which the run ended."""
        if dropped := [event.fields["step"] for event in self.events_of("dropped")]:
            return min(dropped) - 1
        return max((e.fields["step"] for e in self.events_of("stopping")), default=self.steps_done)

    @property
    def saves(self) -> set[int]:
        """The steps with a time-triggered checkpoint, which the replay's own clock would not reproduce."""
        return {e.fields["step"] for e in self.events_of("saving")}

    @property
    def losses(self) -> list[Event]:
        """The peer failures that the workers logged, earliest first."""
        return sorted(self.events_of("peer-lost"), key=lambda e: (e.at, e.peer))

    def events_of(self, *kinds: str) -> list[Event]:
        """All events of these kinds, peer by peer."""
        return [event for peer in sorted(self.events) for event in self.events[peer] if event.kind in kinds]


def _since_return(events: Sequence[Event]) -> Sequence[Event]:
    return events[max((k for k, event in enumerate(events) if event.kind == returns.RETURNS), default=0) :]


@dataclass(frozen=True, slots=True, kw_only=True)
class Difference:
    """The first value that differs. Losses are written as `float.hex`; None: the replay did not get that far."""

    peer: str
    step: int
    what: What
    recorded: str
    replayed: str | None

    def __str__(self) -> str:
        recorded, replayed = _read(self.recorded), _read(self.replayed)
        what = "sum of losses" if self.what == "loss" else self.what
        return f"{self.peer}, step {self.step}: {what} {recorded} recorded, {replayed} replayed"


@dataclass(frozen=True, slots=True, kw_only=True)
class Replayed:
    """The result of a replay. `facts`: the number of values compared. `error`: the replay's own failure, if any."""

    steps: int
    workers: int
    facts: int
    difference: Difference | None
    error: Exception | None

    @property
    def equal(self) -> bool:
        return self.difference is None


def replay(
    recording: Recording,
    *,
    tell: Callable[[Report], None] = lambda report: None,
    should_stop: Callable[[], bool] = lambda: False,
) -> Replayed:
    """Run `recording` again from the same start, with its order of arrival, up to the last step that a worker logged.

    Args:
        should_stop: end early; what was not reached is then not compared.

    Raises:
        UserError: no step was logged, the checkpoint that the run resumed from is gone, or another version of Shoal
            made the run and computed other values.
    """
    if recording.steps_done <= recording.first_step:
        hint = "replay a run that has completed a step"
        raise UserError("nothing to replay: no worker has logged a step", file=str(recording.folder.root), hint=hint)
    if not any(e.fields.get("weight", 1.0) for e in recording.events_of("step")):
        hint = "replay a run that was not in timing mode"
        raise UserError("nothing to compare: no values were computed", file=str(recording.folder.root), hint=hint)
    if recording.job.compress.every:
        hint = "train with compress.every = 0 to keep to the plan's codecs"
        raise UserError("its codecs followed measured times", key="compress.every", hint=hint)
    if recording.job.run.on_failure == "continue":
        hint = 'train with run.on_failure = "stop"'
        raise UserError("its workers' shares followed measured speeds", key="run.on_failure", hint=hint)
    with tempfile.TemporaryDirectory(prefix="shoal-replay-") as scratch:
        folder = _with_start(recording, RunFolder(Path(scratch)).make())
        traces, error, ended_early = _run(recording, folder, tell, should_stop)
    recorded = _facts(recording.events)
    replayed = _facts({peer: trace.events for peer, trace in traces.items()})
    compared = [fact for fact in sorted(recorded) if not ended_early or fact in replayed]
    wrong = next((fact for fact in compared if recorded[fact] != replayed.get(fact)), None)
    if wrong is not None and (others := sorted({*recording.versions} - {full_version()})):
        problem = f"another version of Shoal{others[-1] and f' ({others[-1]})'} made this run, and computes other bits"
        raise UserError(problem, file=str(recording.folder.root), hint="replay it with that version")
    steps = {step for step, what, _ in compared if what == "loss"}
    return Replayed(
        steps=len(steps),
        workers=len(recording.plan.peers),
        facts=len(compared),
        difference=None if wrong is None else _difference(wrong, recorded[wrong], replayed.get(wrong)),
        error=error,
    )


def _run(
    recording: Recording, folder: RunFolder, tell: Callable[[Report], None], should_stop: Callable[[], bool]
) -> tuple[Mapping[str, Trace], Exception | None, bool]:
    job = recording.job
    made = recording.events_of("take", "decision")
    takes = [e for e in made if not e.fields.get("message_kind", "").startswith(_STOPPING)]
    simulation = Simulation(recording.cluster, WorldSettings.of(job), arrivals=recorded_takes(takes))

    async def program(world: World) -> Outcome:
        return await work(
            world,
            job,
            recording.plan,
            folder=folder,
            resume=recording.first_step > 0,
            tell=tell,
            should_stop=should_stop,
            last_step=recording.last_step,
            saves=recording.saves,
        )

    error: Exception | None = None
    try:
        simulation.run(program, peers=recording.plan.peers)
    except Exception as caught:  # a deterministic failure recurs; the comparison decides
        error = caught
    return simulation.traces, error, should_stop()


def _with_start(recording: Recording, scratch: RunFolder) -> RunFolder:
    """Copy the checkpoint that the run resumed from into `scratch`, so that the run's own folder is untouched."""
    for event in recording.events_of(returns.RETURNS)[:1]:
        returns.record(scratch, TypeAdapter(Returns).validate_python(event.fields))
    if recording.first_step > 0:
        start = step_folder(recording.folder.checkpoints, recording.first_step)
        if not start.is_dir():
            raise UserError(
                f"the run resumed from step {recording.first_step}, and that checkpoint is gone",
                file=str(start),
                hint="keep more checkpoints (run.keep) in runs that you want to replay",
            )
        shutil.copytree(start, scratch.checkpoints / start.name)
        scratch.plan.write_text(recording.plan.to_json(), encoding="utf-8")  # it helps to read the checkpoint
    return scratch


def _facts(events: Mapping[str, Sequence[Event]]) -> dict[Fact, str]:
    facts: dict[Fact, str] = {}
    for peer, logged in events.items():
        for event in logged:
            if event.kind in _LOGGED:
                what, value = _LOGGED[event.kind]
                facts[event.fields["step"], what, peer] = str(event.fields[value])
    return facts


def _difference(fact: Fact, recorded: str, replayed: str | None) -> Difference:
    step, what, peer = fact
    return Difference(peer=peer, step=step, what=what, recorded=recorded, replayed=replayed)


def _read(value: str | None) -> str:
    """A hexadecimal float with its decimal value beside it; anything else as it is."""
    if value is None:
        return "not"
    try:
        return f"{float.fromhex(value)!r} ({value})" if "0x" in value else value
    except ValueError:
        return value
