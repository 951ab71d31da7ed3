"""The drop-in: decentralised training inside a training loop that is the user's own, started by torchrun or Slurm.

The loop keeps its optimizer, schedulers, scaler, clipping and checkpoints. What `shoal.runtime.worker` does around a
job,
three parts do here around the loop: `Background` keeps a process's world and its event loop in a thread, `Round` lets
a mixing update all blocks of one optimizer while that optimizer waits, and `Stepping` hooks both into the backward pass
and the optimizer's step. Mixings, blocks and worlds are those of the worker.
"""

from shoal.dropin.wrapper import DecentralizedDataParallel

__all__ = ["DecentralizedDataParallel"]
