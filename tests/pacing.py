"""Paces the runs of forked commands, so that they do not compute while their test waits for something else."""

from shoal.runtime.loop.epoch_loop import Training

ENDLESS_STEPS = 100_000
PAUSE_S = 0.02
PAUSE_ALONE_S = 0.05


def install():
    """A run that lasts until its test stops it would keep a core busy while the test waits for something else."""
    advance = Training.advance

    async def paced(training):
        if training.parts.trainer.pipeline.job.run.steps >= ENDLESS_STEPS:
            await training.world.sleep(PAUSE_S if len(training.peers) > 1 else PAUSE_ALONE_S)
        await advance(training)

    Training.advance = paced
