"""Writes an export aside, so that its folder changes only once all files are complete."""

from __future__ import annotations

import os
import shutil
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from shoal.errors import UserError
from shoal.hub import repositories
from shoal.utils import system

STAGE = ".export.part"
"""The folder, inside the export's own, in which it is written. Only a process that is killed leaves it behind."""
_WEIGHTS = (*repositories.WEIGHT_FILES, *repositories.ADAPTER_WEIGHTS)


class Stage:
    """The new files of the folder `out`, which are written to `folder`."""

    def __init__(self, out: Path) -> None:
        self.out = out
        self.folder = out / STAGE / "new"
        self._replaced = out / STAGE / "old"

    def clear(self) -> None:
        shutil.rmtree(self.folder, ignore_errors=True)
        self.folder.mkdir()

    def files(self) -> list[str]:
        paths = (path for path in self.folder.rglob("*") if path.is_file())
        return sorted(path.relative_to(self.folder).as_posix() for path in paths)

    def commit(self, obsolete: Collection[str]) -> None:
        """Move the files to `out`, and delete the `obsolete` ones there. A failure restores what `out` had.

        The old weights go first and the new ones come last, so no program can load a mixture of two exports.

        Raises:
            UserError: a folder has the name of one of the files.
        """
        new = sorted(self.files(), key=lambda name: name in _WEIGHTS)
        if taken := [name for name in new if (self.out / name).is_dir()]:
            raise UserError("is a folder", file=str(self.out / taken[0]), hint="move it, or write another --out")
        old = [name for name in {*new, *obsolete} if os.path.lexists(self.out / name)]
        old = sorted((name for name in old if not (self.out / name).is_dir()), key=lambda name: name not in _WEIGHTS)
        moves = [(self.out / name, self._replaced / name) for name in old]
        moves += [(self.folder / name, self.out / name) for name in new]
        try:
            for source, target in moves:
                target.parent.mkdir(parents=True, exist_ok=True)
                system.rename(source, target)
        except BaseException:
            for source, target in reversed(moves):
                if os.path.lexists(target) and not os.path.lexists(source):
                    system.rename(target, source)
            raise
        system.sync(self.out)


@contextmanager
def staging(out: Path) -> Iterator[Stage]:
    """An empty stage for `out`. Unless it is committed, nothing remains, not even the folders that it has created.

    Raises:
        UserError: `out` cannot be written, or another export is writing to it.
    """
    created = [folder for folder in (out, *out.parents) if not folder.exists()]
    root = out / STAGE
    try:
        root.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise UserError(f"cannot be written: {error.strerror}", file=str(out), hint="write another --out") from error
    with system.locked(root) as is_own:
        if not is_own:
            raise UserError("another export is writing to it", file=str(out), hint="wait, or write another --out")
        stage = Stage(out)
        try:
            stage.clear()
            yield stage
        finally:
            shutil.rmtree(root, ignore_errors=True)
            for folder in created:
                with suppress(OSError):  # it has the export
                    folder.rmdir()
    shutil.rmtree(root, ignore_errors=True)  # Windows keeps the file of a lock while it is held
