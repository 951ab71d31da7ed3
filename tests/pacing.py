"""Paces the runs of forked commands, so that they do not compute while their test waits for something else.

A run of `ENDLESS_STEPS` or more rests between its steps. A `Gate` holds any run at a step, so a few steps suffice for
members to join and fail.
"""

import os
from pathlib import Path
from weakref import WeakKeyDictionary

from shoal.runtime.loop.epoch_loop import Training

ENDLESS_STEPS = 100_000
REPORT_S = 0.3
"""An endless run rests for this long from one report of its steps to the next."""
ALONE_FACTOR = 2.5
BRISK_STEPS = 2
"""Steps without a pause after each change of members."""
POLL_S = 0.04
GATE = "gate"
_advance = Training.advance
_first_steps = WeakKeyDictionary()


class Gate:
    """For the commands whose working folders are in `root`.

    A change of members takes effect with a later step, so each lets a step or two pass. So does a request to stop.
    """

    def __init__(self, root):
        self._file = root / GATE

    def hold(self, steps):
        """Let runs go on without pauses until they have done so many steps."""
        draft = self._file.with_suffix(".draft")
        draft.write_text(str(steps))
        draft.replace(self._file)

    def open(self):
        self._file.unlink()


def _allowed_steps():
    """None if there is no gate."""
    try:
        return int(Path(os.pardir, GATE).read_text())
    except FileNotFoundError:
        return None


def _pause_s(training):
    run = training.job.run
    done = training.history.done
    if run.steps < ENDLESS_STEPS or done < _first_steps.setdefault(training, done) + BRISK_STEPS:
        return 0.0
    return REPORT_S / run.log_every * (1 if len(training.peers) > 1 else ALONE_FACTOR)


async def _paced(training):
    world = training.world
    rested_at = world.now() + _pause_s(training)
    while world.numeric:  # not in a prediction
        allowed = _allowed_steps()
        is_due = world.now() >= rested_at if allowed is None else training.history.done < allowed
        if is_due or world.change_agreed() or training.run_options.should_stop():
            break
        await world.sleep(POLL_S)
    await _advance(training)


def install():
    Training.advance = _paced
