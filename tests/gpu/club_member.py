"""Events for a club's member in `gpu.scale_model`, and counts of what its passes do."""

import json
from functools import partial
from pathlib import Path

from gpu import counting
from shoal.core.plan import split
from shoal.core.state import soundness
from shoal.core.world import Work
from shoal.elastic.replicas import bases
from shoal.elastic.replicas.tuning import Tuner
from shoal.mixing.capabilities import rounds_of
from shoal.runtime.loop.epoch_loop import Training
from shoal.runtime.step.step import Step
from shoal.runtime.step.trainer import Trainer

LOG = "member.jsonl"
SPIKE_FACTOR = 300.0


def entries(folder):
    return [*map(json.loads, (folder / LOG).read_text().splitlines())]


def _log(path, **entry):
    with path.open("a") as file:
        file.write(json.dumps(entry) + "\n")


def train_together():
    """All members have equal shares, although a batch this small would be faster on one machine."""
    Tuner._divisions = lambda tuner, trials: [(0.0, split(tuner.batch, [*tuner.speeds]))]
    Tuner._loses_progress = lambda tuner, shares: False


def undo_rounds_every(steps):
    """All members take back the same two rounds, as after a failure. They then encode a snapshot, as for a newcomer."""
    path = Path(LOG).resolve()
    after_step = Training._after_step

    def encode(blocks):
        for block in blocks:
            bases._encoded(block)

    async def undoing(training, done):
        rounds = rounds_of(training.parts.mixing)
        if rounds is not None and done % steps == 0:
            await rounds.apply_overdue()
            if rounds.undoable_rounds >= 2:
                await rounds.undo(2)
                await training.world.run(partial(encode, training.parts.blocks), Work("copy", lane="update", slow=True))
                _log(path, undone=done)
        await after_step(training, done)

    Training._after_step = undoing


def spike_in_company(steps):
    """Spoil the model once, when this member has taken so many steps with another. The spike is judged by short
    windows, since a step takes many seconds here."""
    soundness.WINDOW = 3
    soundness.MARGIN = 2
    prepare = Trainer._prepare_step
    together = set()

    def prepared(trainer, t):
        prepare(trainer, t)
        if len(trainer.world.peers) > 1:
            together.add(t)
        if not trainer.returns.targets and len(together) > steps:
            for block in trainer.blocks:
                block.lr *= SPIKE_FACTOR

    Trainer._prepare_step = prepared


def count_passes():
    """Log the bytes and the synchronisations of each pass. Matrix products are then neither computed nor counted."""
    path = Path(LOG).resolve()
    backward = Step._compute_backward

    def counted(step, *arguments):
        counting.counts.clear()
        with counting.Counting():
            result = backward(step, *arguments)
        _log(path, **counting.counts)
        return result

    Step._compute_backward = counted
