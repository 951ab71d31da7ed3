"""Starts a run's ranks through a cluster manager: ``shoal train --on spark`` and ``--on ray``. What each rank then does
is in `shoal.processes.external`.

The manager only places one task per worker. Each task runs ``shoal train`` as one rank, as under torchrun.

    driver.py ──starts──► submitter.py ──► spark.py or ray.py ──places──► task.py ──starts──► shoal train
        ▲─────────────────── output and exit status; signals in return ──────┘

The package re-exports nothing, and only the ranks import torch.
"""
