"""The runs that are stored on this machine, and a request to start or resume one."""

from __future__ import annotations

import json
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Literal

from shoal.core import inputs
from shoal.core.state import checkpoint
from shoal.errors import UserError
from shoal.job import Job
from shoal.job.given import Given
from shoal.job.paths import LOCAL_KEYS
from shoal.job.stored import load_stored
from shoal.preparation import relocation
from shoal.roster.credentials import NetworkFolder
from shoal.runtime.worker import RunFolder
from shoal.utils import toml
from shoal.utils.files import Source
from shoal.utils.units import FILE

World = Literal["processes", "virtual", "lab", "open"]
"""Runs of different worlds are kept apart, so that ``--resume`` never mistakes a simulation for a real run."""
COMMANDS = {"processes": "train", "virtual": "simulate", "lab": "train --world lab", "open": "host"}
"""World → the command that starts its runs."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """A job, and the run that it resumes.

    Args:
        given: the record that the run will keep.
        folder: None for a new run.
        stored: that run's job; None if it is unreadable, or the run starts over because it has saved nothing.
        changed: the dotted keys that the user has typed now, or edited in the job file.
        omits_settings: the run was started with settings of its training that the user has not repeated.
        named: the user has named the run.
        moves: the run was trained alone and is now hosted, or the reverse. It goes on in a new folder.
        time_s: the training time that a hosted run is to keep to from now on.
        from_step: the checkpoint to go back to.
    """

    job: Job
    given: Given = field(default_factory=Given)
    folder: RunFolder | None = None
    stored: Job | None = None
    changed: Collection[str] = ()
    omits_settings: bool = False
    named: bool = False
    moves: bool = False
    time_s: float | None = None
    from_step: int | None = None

    @property
    def has_checkpoint(self) -> bool:
        return self.folder is not None and bool(checkpoint.committed(self.folder.checkpoints))

    @property
    def steps_done(self) -> int:
        """The steps of the checkpoint that it goes on from."""
        if self.folder is None or self.from_step is not None:
            return self.from_step or 0
        return max(checkpoint.committed(self.folder.checkpoints), default=0)

    def changes(self, job: Job) -> dict[str, tuple[object, object]]:
        """Each of the `changed` keys whose value in `job` is not the stored one → both values, the stored one first."""
        if self.stored is None:
            return {}
        sources = [Source(raw=each.model_dump(context=FILE, exclude_none=True)) for each in (self.stored, job)]
        paths = {key: toml.key_path(key) for key in self.changed if key not in (*LOCAL_KEYS, "folder", "run.serve")}
        values = {key: (sources[0].value(path), sources[1].value(path)) for key, path in paths.items()}
        return {key: (before, now) for key, (before, now) in values.items() if before != now}


def run_name(name: str, world: World) -> str:
    """The folder of the runs of the job `name`."""
    return name if world == "processes" else f"{name}-{world}"


def is_run(folder: RunFolder) -> bool:
    """A user's own folder may also have a job, a cluster and a plan."""
    with suppress(OSError, ValueError):
        written = folder.job.read_text(encoding="utf-8").startswith("# A complete job")
        has_logs = folder.checkpoints.is_dir() or (folder.root / "events").is_dir()
        return written and has_logs and folder.cluster.is_file() and folder.plan.is_file()
    return False


def world_of(folder: RunFolder) -> str:
    if (record := inputs.record_in(folder.inputs)) is not None:
        return record.world
    if NetworkFolder(folder.root).root.is_dir():
        return "open"
    suffix = folder.root.resolve().parent.name.rpartition("-")[2]
    return suffix if suffix in ("virtual", "lab") else "processes"


def stored_job(folder: RunFolder) -> Job | None:
    """The run's job; None if it is missing or unreadable."""
    try:
        return relocation.restored(load_stored(folder.job), folder)
    except UserError:
        return None


def interrupted_step(before: RunFolder) -> int:
    """The step of the newest checkpoint if the run ended without a summary (its machine went down or its launcher was
    killed); otherwise 0."""
    saved = checkpoint.committed(before.checkpoints)
    try:
        with before.claimed():  # fails while the run is active
            summarised = json.loads(before.summary.read_bytes())["step"] if before.summary.exists() else -1
    except UserError, OSError, ValueError, LookupError, TypeError:
        return 0
    return saved[-1] if saved and saved[-1] > summarised else 0
