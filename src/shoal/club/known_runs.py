"""Finds this machine's folder of an elastic run by the run's identity, which an invitation also carries."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from shoal.errors import UserError
from shoal.roster.active_runs import state_folder
from shoal.roster.credentials import NetworkFolder
from shoal.runtime.worker import RunFolder
from shoal.utils.files import write_whole

DEFAULT_RUNS = Path("runs")


def remember(folder: RunFolder) -> None:
    """Note where the run is, so that `folder_of` finds it from any working folder."""
    with suppress(OSError):
        note = _note(NetworkFolder(folder.root).charter.run)
        note.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_whole(note, bytes(folder.root.resolve()))


def folder_of(run: bytes, runs: Path) -> RunFolder | None:
    """The folder of the run with the ID `run`: the one that was used last, or else the newest in `runs`.

    If the user has chosen `runs`, perhaps because another disk is full, folders outside it do not count.
    """
    roots = list[Path]()
    with suppress(OSError):
        charters = sorted(runs.glob("*/*/network/charter"), key=lambda path: path.stat().st_mtime, reverse=True)
        roots = [charter.parents[1] for charter in charters]
    with suppress(OSError):
        last = Path(_note(run).read_text(encoding="utf-8", errors="surrogateescape"))
        inside = [root for root in roots if root.resolve() == last]
        if inside or runs == DEFAULT_RUNS:
            roots = [*inside, last, *roots]
    for root in roots:
        with suppress(UserError):
            if NetworkFolder(root).charter.run == run and RunFolder(root).job.is_file():
                return RunFolder(root)
    return None


def folders() -> list[RunFolder]:
    """Where each run was last started. It may have been moved or deleted since."""
    known = list[RunFolder]()
    for note in sorted((state_folder() / "runs").glob("[!.]*")):
        with suppress(OSError):
            known.append(RunFolder(Path(note.read_text(encoding="utf-8", errors="surrogateescape"))))
    return known


def _note(run: bytes) -> Path:
    return state_folder() / "runs" / run.hex()
