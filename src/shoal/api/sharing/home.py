"""The run folder of a shared script. It holds keys, so it is in Shoal's state folder and not among the script's
output."""

from __future__ import annotations

import hashlib
import shutil
import tomllib
from contextlib import ExitStack, suppress
from itertools import count
from pathlib import Path

from shoal.errors import UserError
from shoal.roster.active_runs import active_run, going, state_folder
from shoal.shared_scripts.terms import agree
from shoal.transport.peering.invitation import Invitation
from shoal.utils import system

VISITED = "visited"
"""The name of a marker file, which shows that a friend has been in the host's run."""


class ScriptFolder:
    """A script's run folder. Its name is a digest of the terms with which the script has first used it.

    Args:
        terms: the script's encoded description.
        resumes: the script continues from a checkpoint, so a host continues its run, with the same invitation.

    Attributes:
        environment: variables for the launcher, which give a further script on a machine, as for a second GPU, a key of
            its own.

    Raises:
        UserError: the script would replace a run that it is still hosting.
    """

    def __init__(self, invitation: str | None, terms: str, *, resumes: bool) -> None:
        self._lock = ExitStack()
        self.environment: dict[str, str] = {}
        if invitation is None:
            self.folder = _host_folder(terms, resumes=resumes)
            return
        run = Invitation.find(invitation).admits.run
        for number in count(0 if active_run(run) is None else 1):
            self.folder = _folder(f"{run.hex()} {number} {terms}")
            if self._lock.enter_context(system.locked(self.folder)):
                if number:
                    self.environment = {f"XDG_{kind}_HOME": str(self.folder) for kind in ("CONFIG", "STATE")}
                return

    @property
    def was_visited(self) -> bool:
        return (self.folder / VISITED).exists()

    def note_visit(self) -> None:
        with suppress(OSError):  # a full disk
            (self.folder / VISITED).touch()

    def close(self, *, is_finished: bool) -> None:
        """Unlock the folder, and delete it if the run `is_finished`."""
        self._lock.close()
        if is_finished:
            shutil.rmtree(self.folder, ignore_errors=True)


def _host_folder(terms: str, *, resumes: bool) -> Path:
    folder = _earlier_folder(terms) or _folder(f"{Path.cwd()} {terms}")
    if any(run.folder.resolve().is_relative_to(folder.resolve()) for run in going()):
        hint = "to join it, put its invitation in SHOAL_INVITATION"
        raise UserError("this script is running in this folder already", file=str(Path.cwd()), hint=hint)
    if not resumes:
        shutil.rmtree(folder)
        return _folder(f"{Path.cwd()} {terms}")
    return folder


def _earlier_folder(terms: str) -> Path | None:
    """The folder of a run that this script has hosted from the working folder. Its terms may be more or fewer, since
    they depend on Shoal's version and on the time that reading the data took."""
    for file in sorted(state_folder().glob("scripts/*/job.toml")):
        with suppress(OSError, ValueError, KeyError, UserError):
            stored = tomllib.loads(file.read_text(encoding="utf-8"))["model"]["args"]["terms"]
            if file.parent.name == _name(f"{Path.cwd()} {stored}") and agree(terms, stored):
                return file.parent
    return None


def _folder(key: str) -> Path:
    folder = state_folder() / "scripts" / _name(key)
    folder.mkdir(parents=True, exist_ok=True)
    return folder


def _name(key: str) -> str:
    return hashlib.sha256(key.encode(errors="replace")).hexdigest()[:16]
