"""Decides which of a run's checkpoints stay on its disk.

The newest ones stay, and so do a few older ones, which are ever further apart. A finished model, the best one and the
last sound one stay in any case. So does the next one, which will take that one's place once it is found sound.
"""

from __future__ import annotations

import errno
import shutil
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from pathlib import Path

from shoal.core.state import checkpoint, soundness
from shoal.core.state.checkpoint import Found
from shoal.core.state.soundness import Soundness
from shoal.core.world import Peer
from shoal.errors import UserError

OLDER_DISK_SHARE = 0.25
"""The older checkpoints take at most this share of the space that would be free without them."""


def prune(folder: Path, keep: int, *, older: int = 0, mine: Peer | None = None) -> list[int]:
    """Delete all but the newest `keep` committed checkpoints and some `older` ones, and unfinished ones that are older
    than the newest intact one. That one stays too, and so do files that Shoal did not write.

    Args:
        mine: the calling peer. If peers do not share a disk, a checkpoint counts as intact when this peer's shard and
            all other local ones are; at least two are kept then, since another peer may not know of the newest yet.

    Returns:
        The steps deleted, oldest first.
    """
    steps = checkpoint.begun(folder)
    stay = staying(folder, max(keep, 1), older)
    if {*steps} <= stay:  # nothing could go, so no shard need be hashed
        return []
    intact = next((step for step in reversed(steps) if checkpoint.is_intact(folder, step, mine)), None)
    if intact is None:
        return []
    newest = checkpoint.find(folder, intact)
    if len(checkpoint.local_shards(newest)) < len(newest.shards):
        stay.update(checkpoint.committed(folder)[-2:])
    gone = [step for step in steps if step < intact and step not in stay]
    for step in gone:
        checkpoint.withdraw(folder, step)
    return gone


def staying(folder: Path, keep: int, older: int) -> set[int]:
    """The steps of the committed checkpoints that a rotation keeps."""
    stored = readable(folder)
    recent = checkpoint.committed(folder)[-keep:]
    history = _newest_history(stored)
    wanted = checkpoint.best_step(folder), history and next_sound(stored, history)
    stay = {*recent, *_indispensable(stored, history), *(step for step in stored if step in wanted)}
    others = [step for step in stored if step not in stay and (history is None or history.is_sound(step))]
    sizes = {step: _local_bytes(stored[step]) for step in others}
    room = OLDER_DISK_SHARE * (shutil.disk_usage(folder).free + sum(sizes.values())) if others else 0.0
    while others and (len(others) > older or sum(sizes[step] for step in others) > room):
        others.remove(_most_redundant(others, recent))
    return {*stay, *others}


def _most_redundant(steps: list[int], recent: list[int]) -> int:
    """That of the older `steps` whose neighbours differ least in age, as a ratio. Step 0 counts as the oldest."""
    ages = [recent[-1] + 1 - step for step in (0, *steps, recent[0])]
    return steps[min(range(len(steps)), key=lambda k: ages[k] / ages[k + 2])]


def readable(folder: Path) -> dict[int, Found]:
    """The committed checkpoints with an intact manifest, oldest first."""
    stored: dict[int, Found] = {}
    for step in checkpoint.committed(folder):
        with suppress(UserError):
            stored[step] = checkpoint.find(folder, step)
    return stored


def last_sound(steps: Collection[int], history: Soundness) -> int | None:
    return max(filter(history.is_sound, steps), default=None)


def next_sound(steps: Collection[int], history: Soundness) -> int | None:
    """The oldest of these `steps` that has yet to be judged."""
    return min((step for step in steps if step > history.sound), default=None)


def _newest_history(stored: Mapping[int, Found]) -> Soundness | None:
    return next(filter(None, (soundness.in_meta(found.meta) for found in reversed([*stored.values()]))), None)


def _indispensable(stored: Mapping[int, Found], history: Soundness | None) -> set[int]:
    """The finished models, and the last sound checkpoint. The last one without any record may be either."""
    steps = {step for step, found in stored.items() if found.meta.get(soundness.FINISHED)}
    unjudged = [step for step, found in stored.items() if soundness.KEY not in found.meta]
    steps.update(unjudged[-1:])
    resumable = [step for step, found in stored.items() if found.is_resumable]
    if history is not None and (sound := last_sound(resumable, history)) is not None:
        steps.add(sound)
    return steps


def _local_bytes(found: Found) -> int:
    return sum(found.shards[peer].nbytes for peer in checkpoint.local_shards(found))


def expendable(folder: Path, history: Soundness | None = None) -> list[int]:
    """The committed checkpoints that a full disk may delete, in that order: the best one last, after `next_sound`.

    Args:
        history: of the model in training, which may know a later checkpoint to be sound than their records do.
    """
    stored = readable(folder)
    history = history or _newest_history(stored)
    best = checkpoint.best_step(folder)
    needed = _indispensable(stored, history)
    steps = [step for step in checkpoint.committed(folder)[:-1] if step not in needed]
    return sorted(steps, key=lambda step: (step == best, history is not None and step == next_sound(stored, history)))


def make_room(folder: Path, history: Soundness | None = None) -> bool:
    """Delete the most `expendable` checkpoint, if the local shards of a newer one are intact. False if none is."""
    for step, found in reversed(readable(folder).items()):
        older = [each for each in expendable(folder, history) if each < step]
        local = checkpoint.local_shards(found)
        if older and local and checkpoint.is_intact(folder, step, local[0]):
            checkpoint.withdraw(folder, older[0])
            return True
    return False


def with_room[T](folder: Path, write: Callable[[], T], history: Soundness | None = None) -> T:
    """Call `write`, and again after each `make_room` in `folder` for as long as the disk is full."""
    while True:
        try:
            return write()
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT) or not make_room(folder, history):
                raise
