"""Spikes of the loss in fault schedules, and what must hold for the returns that follow them.

Schedules are short, so those with a spike judge their losses in windows of one report. The spike leaves huge
weights, which tell a spoilt model from a sound one without the run's own record.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Any

import pytest
from safetensors.torch import load_file
from torch import Tensor

from elastic import materials
from elastic.schedules import BATCH, MOST_STRIDE, TIMING, Schedule, Spiked
from runtime.worker.spikes import Spike
from shoal.core.state import checkpoint, soundness
from shoal.core.state.checkpoint import Found, ShardInfo
from shoal.elastic.stages.replica_store import CheckpointStore
from shoal.errors import Diverged
from shoal.runtime.step.trainer import Trainer
from shoal.utils.trace import Event

if TYPE_CHECKING:
    from elastic.playing import Played

SPIKES_FROM = 130_000
SHARE = 0.28
WINDOW = 4
MARGIN = 2
NOTICING_STEPS = 4 * WINDOW
"""From the onset to the return: a window in which it begins, two in which it lasts, and the meeting."""
CLEAR_STEPS = 2 * WINDOW + MARGIN
"""A checkpoint is clearly from before a spike if it is so many steps older."""
ASCENT = -100.0
OVERFLOWING_ASCENT = -1e5
"""The peak rates of spikes. A large descent may solve so simple a task."""
LARGEST_WEIGHT = 3.0
GOING_BACK = "going back to"


def with_spike(schedule: Schedule) -> Schedule:
    """After all events are drawn. It is followed by steps that show it, and preceded by a loss to compare with. A job
    with faulty members does not judge its losses. A latecomer still comes after the end."""
    random = Random(f"spike {schedule.seed}")
    is_possible = schedule.layout != TIMING and not schedule.of_kind("lapses")
    if schedule.seed < SPIKES_FROM or not is_possible or random.random() >= SHARE:
        return schedule
    earliest, after = (1, 3) if schedule.batch == BATCH else (2 * WINDOW, 3 * MOST_STRIDE)
    spike = Spiked(
        step=random.randint(random.choice((earliest, schedule.steps // 2)), schedule.steps - after),
        is_finite=random.random() < 0.6 and not schedule.defects,
        repeats=random.choices((1, 2, 3, soundness.MOST_TRIES + 1), weights=(14, 3, 1, 2))[0],
    )
    schedule = replace(schedule, spike=spike)
    late = schedule.of(schedule.latecomer or "", "join")
    others = tuple(event for event in schedule.events if event not in late)
    return replace(schedule, events=others).with_events(*(replace(e, at=lengthening(schedule) * e.at) for e in late))


def gives_up(schedule: Schedule) -> bool:
    return schedule.spike is not None and schedule.spike.repeats > soundness.MOST_TRIES


def lengthening(schedule: Schedule) -> float:
    """The most steps that a run takes, as a multiple of its length. Each return may lead to step 0."""
    if (spike := schedule.spike) is None:
        return 1.0
    return 1 + spike.repeats * min(1.0, (spike.step + NOTICING_STEPS) / schedule.steps)


def is_sound(weights: Mapping[str, Tensor]) -> bool:
    return all(bool((tensor.abs() < LARGEST_WEIGHT).all()) for tensor in weights.values())


@dataclass
class Disks:
    """Watches the checkpoints in all members' run folders under `root`.

    Args:
        history: around each deletion, the steps of the sound ones.
    """

    root: Path
    history: list[set[int]] = field(default_factory=list)
    _is_sound: dict[str, bool] = field(default_factory=dict)
    _manifests: dict[tuple[Path, int], Found] = field(default_factory=dict)

    def look(self) -> None:
        self.history.append({step for step, is_sound in self.checkpoints("*") if is_sound})

    def checkpoints(self, member: str) -> list[tuple[int, bool]]:
        """The step and the soundness of each checkpoint whose shards are all on the disks of this `member` pattern."""
        patterns = f"{member}/checkpoints/step-*", f"{member}/replicas/*/*/step-*"
        stored = [self._read(file) for each in patterns for file in self.root.glob(f"{each}/{checkpoint.MANIFEST}")]
        local = {info.sha256: found.path / info.file for found in stored for info in _local_shards(found)}
        for digest in local.keys() - self._is_sound.keys():
            tensors = load_file(local[digest])
            self._is_sound[digest] = is_sound({key: tensors[key] for key in tensors if key.startswith("model/")})
        digests = [(found.step, {info.sha256 for info in found.shards.values()}) for found in stored]
        return [(step, all(map(self._is_sound.get, shards))) for step, shards in digests if shards <= local.keys()]

    def _read(self, manifest: Path) -> Found:
        key = manifest, manifest.stat().st_mtime_ns
        if key not in self._manifests:
            self._manifests[key] = checkpoint.find(manifest.parents[1], int(manifest.parent.name.removeprefix("step-")))
        return self._manifests[key]


def _local_shards(found: Found) -> list[ShardInfo]:
    return [found.shards[peer] for peer in checkpoint.local_shards(found)]


def inject(patch: pytest.MonkeyPatch, schedule: Schedule, disks: Disks) -> None:
    """Also log each step's generation, which is the number of returns before it, and watch the `disks`."""
    if (spike := schedule.spike) is None:
        return
    patch.setattr(soundness, "WINDOW", WINDOW)
    patch.setattr(soundness, "MARGIN", MARGIN)
    patch.setattr("shoal.runtime.loop.divergence.MARGIN", MARGIN)
    times = (ASCENT if spike.is_finite else OVERFLOWING_ASCENT) / materials.job_of(schedule).optimizer.lr
    Spike(range(spike.step, spike.step + MOST_STRIDE), times, spike.repeats).inject(patch)
    patch.setattr(Trainer, "step", _logging_generation(Trainer.step))
    for owner, name in (checkpoint, "withdraw"), (CheckpointStore, "confirm"):
        patch.setattr(owner, name, _watched(getattr(owner, name), disks))


def _logging_generation(step: Callable[[Trainer, int], Any]) -> Callable[[Trainer, int], Any]:
    def logged(trainer: Trainer, t: int) -> Any:
        trainer.world.event("generation", step=t, number=len(trainer.returns.targets))
        return step(trainer, t)

    return logged


def _watched(delete: Callable[..., None], disks: Disks) -> Callable[..., None]:
    def watched(*arguments: Any) -> None:
        if not any(disks.history):
            disks.look()
        delete(*arguments)
        disks.look()

    return watched


def with_generations(schedule: Schedule, events: Sequence[Event]) -> list[Event]:
    """`events`, each with the generation of its member's last step, and whether the spike has spoilt that step."""
    if (spike := schedule.spike) is None:
        return [*events]
    latest = defaultdict[str, dict[str, Any]](dict)
    marked = []
    for event in events:
        if event.kind == "generation":
            number = event.fields["number"]
            is_spoilt = number < spike.repeats and event.fields["step"] >= spike.step
            latest[event.peer] = {"generation": number, "is_spoilt": is_spoilt}
        marked.append(replace(event, fields={**event.fields, **latest[event.peer]}))
    return marked


def was_missed(played: Played) -> bool:
    """Whether a member has gone back more than a step after another."""
    times = [event.at for event in played.events_of("returned") if event.fields["number"] == 1]
    return bool(times) and max(times) > min(times) + played.schedule.step_s


def problems(played: Played) -> Iterator[str]:
    yield from _explained_returns(played)
    if played.schedule.spike is not None and not _has_solved_the_task(played):
        for check in _lasting_sound_checkpoint, _sound_results, _sound_failures, _announced_returns:
            yield from check(played)


def _has_solved_the_task(played: Played) -> bool:
    """Whether a spike has by chance led to huge weights that are right, so that they do not show a spoilt model."""
    return any(fields["loss"] == 0.0 for launch in played.launches for fields in launch.fields("eval"))


def _explained_returns(played: Played) -> Iterator[str]:
    """There is a return only for each time that the spike occurs."""
    spike = played.schedule.spike
    for event in played.events_of("returned"):
        if event.fields["number"] > (0 if spike is None else spike.repeats):
            yield f"return: {event.peer} goes back at {event.at:.0f} s without a spike: {event.fields['reason']}"


def _lasting_sound_checkpoint(played: Played) -> Iterator[str]:
    """Once there is a checkpoint from clearly before the spike, there is always a sound one."""
    clear_step = played.schedule.spike.step - CLEAR_STEPS
    had = set[int]()
    for steps in played.checkpoints.history:
        if had and not steps:
            yield f"sound: no sound checkpoint is left, although step {max(had)} had one"
            return
        had |= {step for step in steps if step <= clear_step}


def _sound_results(played: Played) -> Iterator[str]:
    """No member offers a spoilt model, or finishes with one. A faulty one may have spoilt its own."""
    for member, weights in (*played.announced.items(), *played.exports.items()):
        if not is_sound(weights) and member not in played.schedule.faulty:
            yield f"sound: {member} has finished with a spoilt model"


def _sound_failures(played: Played) -> Iterator[str]:
    """The newest checkpoint of a member that has given up is sound."""
    for member in played.schedule.speeds:
        launch = played.last_launch(member)
        if launch is not None and isinstance(launch.error, Diverged) and member not in played.schedule.faulty:
            step, is_good = max(played.checkpoints.checkpoints(member), default=(0, True))
            if not is_good:
                yield f"sound: {member} gives up, and its newest checkpoint, of step {step}, is spoilt"


def _announced_returns(played: Played) -> Iterator[str]:
    """A member says so between a spoilt step and its first step of a later generation."""
    for member in played.schedule.speeds:
        launches = [launch for launch in played.launches if launch.member == member]
        notes = [at for each in launches for at, report in each.reports if GOING_BACK in report.fields.get("text", "")]
        for launch in launches:
            steps = [e for e in played.events_of("step") if e.peer == member and launch.began < e.at <= launch.ended]
            for before, after in pairwise(steps):
                has_returned = before.fields["is_spoilt"] and before.fields["generation"] < after.fields["generation"]
                if has_returned and not any(before.at <= at <= after.at for at in notes):
                    yield f"return: {member} goes back from step {before.fields['step']} without a word"
