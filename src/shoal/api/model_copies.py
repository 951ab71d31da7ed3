"""Folders in ``runs/models``, each named after its contents. One is complete or absent, and never changes."""

from __future__ import annotations

import hashlib
import tempfile
import warnings
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import torch
from torch import Tensor

from shoal.core.state.checkpoint import committed
from shoal.errors import Notice, UserError
from shoal.job import Job
from shoal.job.paths import absolute
from shoal.models import weight_files
from shoal.preparation.stored_runs import stored_job
from shoal.runtime.loop.folder import RunFolder
from shoal.utils import system
from shoal.utils.files import make_untracked

FOLDER = "models"

Lasting = Callable[[str, Tensor], Tensor]
"""From a tensor's name and values, the part of it that is not drawn at random when its model is made."""


def resumed_job(runs: Path, data: Sequence[str]) -> Job | None:
    """That of the run in `runs` which has last saved a checkpoint, preferably on the files `data`."""
    folders = [RunFolder(file.parent) for file in runs.glob("*/*/job.toml")]
    folders = [folder for folder in folders if committed(folder.checkpoints)]
    folders.sort(key=lambda folder: folder.checkpoints.stat().st_mtime_ns, reverse=True)
    with warnings.catch_warnings(action="ignore", category=Notice):  # the run shows them
        jobs = [job for job in map(stored_job, folders) if job is not None]
    files = absolute(data, Path.cwd())
    return next((job for job in jobs if absolute(job.data.files, job.base) == files), next(iter(jobs), None))


def copy_named(runs: Path, job: Job | None, path: str | None, name: str) -> Path | None:
    """The copy in `runs` at the `path` that `job` has; None unless that is one of the model `name`."""
    if job is None or path is None or not Path(path).name.startswith(f"{name}-"):
        return None
    folder = runs / FOLDER / Path(path).name
    return folder if folder.is_dir() and folder.resolve() == (job.base / path).resolve() else None


def stored(
    save: Callable[[Path], None],
    runs: Path,
    name: str,
    *,
    earlier: Path | None = None,
    lasting: Lasting = lambda name, values: values,
) -> Path:
    """The folder that has what `save` writes.

    Args:
        earlier: the copy of a run that is resumed. It is taken if it differs only in what is not `lasting`.

    Raises:
        UserError: it cannot be written.
    """
    parent = runs / FOLDER
    try:
        make_untracked(parent)
        with tempfile.TemporaryDirectory(prefix=".", dir=parent) as aside:
            draft = Path(aside) / name
            draft.mkdir()
            save(draft)
            digests = _digests(draft)
            whole = hashlib.sha256(b"".join(file.encode() + digest for file, digest in digests.items()))
            folder = parent / f"{name}-{whole.hexdigest()[:8]}"
            if earlier is not None and earlier != folder and _is_alike(draft, digests, earlier, lasting):
                return earlier
            _place(draft, folder)
    except (OSError, ValueError, RuntimeError) as error:
        raise UserError(f"it cannot be copied to {parent} ({error})", key="model") from error
    return folder


def _place(draft: Path, folder: Path) -> None:
    try:
        if not folder.is_dir():
            system.rename(draft, folder)
    except OSError:
        if not folder.is_dir():  # otherwise another program was quicker
            raise


def _digests(folder: Path) -> dict[str, bytes]:
    digests = dict[str, bytes]()
    for path in sorted(path for path in folder.rglob("*") if path.is_file()):
        with path.open("rb") as file:
            digests[path.relative_to(folder).as_posix()] = hashlib.file_digest(file, "sha256").digest()
    return digests


def _is_alike(folder: Path, digests: Mapping[str, bytes], earlier: Path, lasting: Lasting) -> bool:
    before = _digests(earlier)
    changed = [file for file in {*digests, *before} if digests.get(file) != before.get(file)]
    if digests.keys() != before.keys() or not all(file.endswith(".safetensors") for file in changed):
        return False
    for file in changed:
        new, old = weight_files.index(folder / file), weight_files.index(earlier / file)
        if {name: each.shape for name, each in new.items()} != {name: each.shape for name, each in old.items()}:
            return False
        for name in new:
            if not torch.equal(*(lasting(name, weight_files.read(sources[name])) for sources in (new, old))):
                return False
    return True
