"""The elastic runs that are active on this machine, so that commands find them from any folder."""

from __future__ import annotations

import json
import os
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from shoal.errors import UserError
from shoal.roster.credentials import NetworkFolder
from shoal.utils import system
from shoal.utils.files import write_whole

LEAVE_POLL_S = 0.25


@dataclass(frozen=True, slots=True)
class ActiveRun:
    """An elastic run that is active on this machine, and its launcher's process."""

    folder: Path
    process: int

    def ask_to_leave(self) -> None:
        _leave_request(self.process).touch()


def _leave_request(process: int) -> Path:
    """A file stands in for SIGTERM, which Windows cannot send."""
    return state_folder() / "open" / f"{process}.leave"


def _await_leave_request(request: Path, over: threading.Event) -> None:
    while not over.wait(LEAVE_POLL_S):
        with suppress(OSError):
            request.unlink()
            signal.raise_signal(signal.SIGTERM)


@contextmanager
def noted(folder: Path) -> Iterator[None]:
    """Register this process as a participant of the run while entered, so that `going` finds it from any folder."""
    place = state_folder() / "open"
    place.mkdir(mode=0o700, parents=True, exist_ok=True)
    path = place / f"{os.getpid()}.json"
    aside = path.with_name(f".{path.name}")
    write_whole(aside, json.dumps({"folder": str(folder.resolve())}))
    request = _leave_request(os.getpid())
    request.unlink(missing_ok=True)
    over = threading.Event()
    with system.locked(aside):  # the lock ends with the process, whereas its PID may be reused
        system.rename(aside, path)
        threading.Thread(target=_await_leave_request, args=(request, over), name="leave", daemon=True).start()
        try:
            yield
        finally:
            over.set()
            path.unlink(missing_ok=True)


def going() -> list[ActiveRun]:
    """The elastic runs that this user's processes take part in, sorted by folder."""
    runs = []
    for path in (state_folder() / "open").glob("[!.]*.json"):
        with suppress(OSError, ValueError, LookupError):
            folder = Path(json.loads(path.read_bytes())["folder"])
            process = int(path.stem)
            if is_going_on(path) and is_going_on(folder):
                runs.append(ActiveRun(folder, process))
            else:  # it was killed
                path.unlink()
    return sorted(runs, key=lambda run: run.folder)


def refuse_twice(run: bytes) -> None:
    """A machine has one identity in a run, so only one of its commands can take part.

    Raises:
        UserError: this machine is already in the run with the ID `run`.
    """
    if (active := active_run(run)) is not None:
        hint = "`shoal peers` shows it; for more workers here, type `shoal leave` and join again with --workers N"
        raise UserError("this machine is in that run already", file=str(active.folder), hint=hint)


def active_run(run: bytes) -> ActiveRun | None:
    """The run with the ID `run`, if this machine is in it."""
    for each in going():
        with suppress(UserError):
            if NetworkFolder(each.folder).charter.run == run:
                return each
    return None


def is_going_on(run: Path) -> bool:
    """Whether a local process is working on the run in this folder."""
    with system.locked(run) as acquired:
        return not acquired


def find(run: Path | None) -> ActiveRun:
    """The active run in the folder `run`, or the only active run if `run` is None.

    Raises:
        UserError: no active run matches, or several do.
    """
    runs = going()
    if run is not None:
        root = run.resolve()
        runs = [each for each in runs if root in (each.folder, each.folder.parent)]
    if len(runs) == 1:
        return runs[0]
    names = ", ".join(str(each.folder) for each in runs)
    if runs:
        raise UserError(f"several elastic runs are active here: {names}", key="RUN", hint="name one of them")
    hint = "`shoal host JOB` starts one, `shoal join INVITATION` joins one"
    raise UserError("no such elastic run is active here", key="RUN", value=run and str(run), hint=hint)


def state_folder() -> Path:
    """``~/.local/state/shoal`` by default."""
    return system.user_folder("state")
