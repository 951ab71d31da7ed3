"""The device speeds that a finished run attained, as a cluster for later predictions."""

from __future__ import annotations

from dataclasses import replace

from shoal.analysis.explain.recorded import recorded
from shoal.analysis.explain.resimulation import Replayer
from shoal.cluster import Cluster
from shoal.runtime.worker import RunFolder


def attained(folder: RunFolder) -> Cluster:
    """The run's cluster with measured devices: FLOP/s from the model's passes, and memory bandwidth from the work on
    buckets (updates, sums). Links are unchanged.

    Raises:
        UserError: the folder is not a run, or has too few steps.
    """
    again = Replayer(recorded(folder))
    cluster = again.recorded.prepared.cluster
    return replace(
        cluster,
        devices=tuple(
            replace(
                device,
                flops=_rounded(device.flops / again.longer(device.name, passes=True)),
                memory_bandwidth_bytes_per_s=_rounded(
                    device.memory_bandwidth_bytes_per_s / again.longer(device.name, passes=False)
                ),
            )
            for device in cluster.devices
        ),
    )


def _rounded(speed: float) -> float:
    """Four significant digits: no run is more precise."""
    return float(f"{speed:.4g}")
