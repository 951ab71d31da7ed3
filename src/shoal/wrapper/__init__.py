"""`DecentralizedDataParallel`: a DDP-like wrapper for an existing training loop, started by torchrun or Slurm. Adapters
for training frameworks are in `shoal.integrations`.

The loop keeps its optimizer, schedulers, scaler, clipping and checkpoints. These parts connect it to the
synchronisation algorithms, parameter buckets and `World` that `shoal.runtime.worker` also uses:

* `Background` runs the world and its event loop in a thread.
* `Rounds` runs the algorithm's bucket updates on that loop, and suspends them while the optimizer steps.
* `Stepping` hooks both into ``backward()`` and, through `Steps`, into ``optimizer.step()``.
* `Replica` owns all of them, and follows what a framework does between steps: loading, unfreezing and evaluating.
"""

from shoal.wrapper.wrapper import DecentralizedDataParallel

__all__ = ["DecentralizedDataParallel"]
