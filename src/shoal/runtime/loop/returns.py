"""A run folder's record of its returns to earlier checkpoints, and the removal of the checkpoints that they undo.

The record is written first. Whoever opens the folder next completes a removal that was interrupted.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from pydantic import TypeAdapter, ValidationError

from shoal.core.state import checkpoint, rotation, soundness
from shoal.core.state.checkpoint import Found
from shoal.core.state.soundness import Returns, Soundness
from shoal.errors import UserError
from shoal.runtime.loop.folder import RunFolder
from shoal.utils.files import write_whole

RECORD = "returns.json"
RETURNS = "returns"
"""The kind of the event with the returns so far, which a worker logs whenever it begins after one."""
SET_ASIDE = "set-aside"
"""The folder for undone checkpoints that a user may still want."""
_RETURNS = TypeAdapter(Returns)


class GoingBack(Exception):
    """Ends a worker's run, which begins again from a sound checkpoint."""


def stored(folder: RunFolder) -> Returns:
    """The returns of the run in `folder`. One that was begun from another's checkpoints has those of the newest.

    Raises:
        UserError: the record is damaged.
    """
    file = folder.root / RECORD
    if not file.exists():
        return _returns_of(max(_checkpoints(folder), key=lambda found: found.step, default=None))
    try:
        return _RETURNS.validate_json(file.read_bytes())
    except ValidationError as error:
        raise UserError("the record of returns is damaged", file=str(file), hint="delete it") from error


def order(folder: RunFolder, step: int) -> None:
    """Make the run in `folder`, which is not in progress here, and its other members go back to `step`."""
    record(folder, stored(folder).after_order(step))


def record(folder: RunFolder, returns: Returns) -> None:
    """Store `returns`, and remove the checkpoints that they undo."""
    content = _RETURNS.dump_json(returns, indent=1)
    rotation.with_room(folder.checkpoints, lambda: write_whole(folder.root / RECORD, content, durable=True))
    remove_undone(folder, returns)


def remove_undone(folder: RunFolder, returns: Returns) -> None:
    """Delete the checkpoints that `returns` have undone. A finished model is set aside instead, and so is the newest
    checkpoint if a user has ordered the return."""
    undone = [found for found in _checkpoints(folder) if found.step > returns.last_valid_step(_returns_of(found))]
    published = [found for found in undone if found.path.parent == folder.checkpoints]
    for found in undone:
        is_newest = found in published[-1:] and _returns_of(found).orders < returns.orders
        if is_newest or (found in published and found.meta.get(soundness.FINISHED)):
            _set_aside(found, folder.root / SET_ASIDE / str(len(returns.targets)))
        else:
            checkpoint.withdraw(found.path.parent, found.step)


def remove_unsound(folder: RunFolder, history: Soundness) -> None:
    """Delete the checkpoints that `history` does not know to be sound, except finished models."""
    for found in _checkpoints(folder):
        if not history.is_sound(found.step) and not found.meta.get(soundness.FINISHED):
            checkpoint.withdraw(found.path.parent, found.step)


def checkpoint_steps(folder: RunFolder) -> tuple[int, ...]:
    return tuple(sorted({found.step for found in _checkpoints(folder) if found.is_resumable}))


def _set_aside(found: Found, target: Path) -> None:
    target.mkdir(parents=True, exist_ok=True)
    with suppress(FileNotFoundError):  # another worker of this machine was first
        found.path.rename(target / found.path.name)


def _checkpoints(folder: RunFolder) -> Iterator[Found]:
    """The committed checkpoints, oldest first, and then the copies that a pool keeps."""
    for place in (folder.checkpoints, *folder.replicas("").glob("*/*/")):
        yield from rotation.readable(place).values()


def _returns_of(found: Found | None) -> Returns:
    history = None if found is None else soundness.in_meta(found.meta)
    return Returns() if history is None else history.returns
