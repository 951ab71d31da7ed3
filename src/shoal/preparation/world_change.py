"""Lets a run that was trained alone go on with friends, and a hosted run go on alone.

It goes on in a new folder, which shares the checkpoints' files through hard links. The former folder stays as it is,
since its members may still be training, and may return to it.
"""

from __future__ import annotations

import hashlib
import shutil
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from shoal.core.state import checkpoint
from shoal.errors import UserError
from shoal.job import Job
from shoal.job.given import Given, without
from shoal.job.paths import PATH_KEYS, value_of
from shoal.job.tables import Mix
from shoal.mixing.pricing.prices import ADAPTIVE
from shoal.preparation.stored_runs import Request, World, run_name, stored_job
from shoal.runtime.worker import RunFolder
from shoal.utils import toml
from shoal.utils.files import Source, duplicate

WORLDS: tuple[World, ...] = ("processes", "open")
REOPENED = ("run.peer_deadline", "run.precision", "memory.name", "compress.compact")
"""Keys whose defaults differ between the two worlds, besides those of ``[mixing]``."""


def is_possible(before: str, now: str) -> bool:
    """Whether a run can go from the world `before` into another one, `now`."""
    return {before, now} == {*WORLDS}


def has_saved(folder: RunFolder) -> bool:
    """Whether the run has a checkpoint, or as a pool's member a part of one."""
    return bool(checkpoint.committed(folder.checkpoints)) or any(folder.replicas("").rglob(checkpoint.MANIFEST))


def reopened(job: Source, given: Given) -> Source:
    """A stored `job` without what its former world has chosen. What the user has `given` stays."""
    mixing = job.value(("mixing",)) or {}
    paths = [toml.key_path(key) for key in REOPENED]
    is_plain_adaptive = mixing.get("name") == ADAPTIVE and mixing.keys() <= {"name", "bucket"}
    if "policy" in mixing:
        paths += [("mixing", key) for key in mixing if key != "policy"]
    elif mixing.get("name") == Mix().name or is_plain_adaptive:  # options of the latter need it, also alone
        paths += [("mixing", "name"), ("mixing", "bucket")]
    if job.value(("run", "precision")) == "float64":  # no default, and the type of the checkpoint's tensors
        paths.remove(("run", "precision"))
    own = given.source
    return without(job, [path for path in paths if own.value(path) is None])


def check(request: Request) -> None:
    """Raise a `UserError` unless the run of `request` can go on in the other world."""
    folder = request.folder
    assert folder is not None
    if request.job.data.private or (request.stored is not None and request.stored.data.private):
        problem = "a run with private data goes on only in the way that it began, hosted or not"
        hint = "repeat its command, or start a new run without --resume"
        raise UserError(problem, file=str(folder.root), hint=hint)
    with folder.claimed():  # it fails while the run is in progress
        pass
    if has_saved(folder) and not request.has_checkpoint:
        problem = "this machine has only its own stages of the pool's model"
        raise UserError(problem, file=str(folder.root), hint="resume it with `shoal host`, and let the pool finish")


def continued(folders: Sequence[RunFolder]) -> dict[RunFolder, RunFolder]:
    """Each of `folders` whose newest checkpoint another one has taken over → the first such one."""
    origins = {folder: Given.read(folder.given).origin for folder in folders}
    digests = {folder: _newest_digest(folder) for folder in folders} if any(origins.values()) else {}
    successors = dict[RunFolder, RunFolder]()
    for folder, digest in digests.items():
        for other in folders:
            if digest and other != folder and origins[other] == digest:
                successors.setdefault(folder, other)
    return successors


def last_continuation(folder: RunFolder) -> RunFolder:
    """The run that has gone on from `folder`, or from that run in turn; `folder` itself if none has."""
    job = stored_job(folder)
    if job is None:
        return folder
    runs = folder.root.parent.parent
    siblings = [each for world in WORLDS for each in RunFolder.newest_first(runs, run_name(job.name, world))]
    successors = continued(list(dict.fromkeys([folder, *siblings])))
    while folder in successors:
        folder = successors.pop(folder)
    return folder


def take_over(former: RunFolder, new: RunFolder) -> str:
    """Give the `new` run the checkpoints, inputs and metrics of the `former` one. Returns its `Given.origin`.

    Raises:
        UserError: the former run is in progress.
        OSError: the new folder cannot be written.
    """

    def link(source: str, target: str) -> None:
        duplicate(Path(source), Path(target), link=True)

    link_tree = partial(shutil.copytree, copy_function=link, dirs_exist_ok=True)
    with former.claimed():
        for step in checkpoint.committed(former.checkpoints):
            link_tree(checkpoint.step_folder(former.checkpoints, step), checkpoint.step_folder(new.checkpoints, step))
        if former.inputs.is_dir():
            link_tree(former.inputs, new.inputs)
        if former.metrics.is_file():
            duplicate(former.metrics, new.metrics)
        return _newest_digest(former)


def with_own_inputs(job: Job, former: RunFolder, new: RunFolder) -> Job:
    """`job` with the copies in the `new` run, in the place of those in the `former` one, which may be deleted."""
    copies = former.inputs.absolute()
    values = dict[str, str]()
    for key in PATH_KEYS:
        if isinstance(path := value_of(job, key), str) and Path(path).is_relative_to(copies):
            values[key] = str(new.inputs.absolute() / Path(path).relative_to(copies))
    return job.with_values(values).with_inputs(job.inputs and new.inputs.absolute())


def _newest_digest(folder: RunFolder) -> str:
    """Of the newest checkpoint's manifest, which has those of its shards; empty if there is none."""
    for step in checkpoint.committed(folder.checkpoints)[-1:]:
        manifest = checkpoint.step_folder(folder.checkpoints, step) / checkpoint.MANIFEST
        return hashlib.sha256(manifest.read_bytes()).hexdigest()
    return ""
