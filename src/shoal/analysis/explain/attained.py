"""A finished run's durations, for the next prediction: its cluster, with the speeds that its devices attained."""

from __future__ import annotations

from dataclasses import replace

from shoal.analysis.explain.recorded import recorded
from shoal.analysis.explain.resimulation import Replayer
from shoal.cluster import Cluster
from shoal.runtime.worker import RunFolder


def attained(folder: RunFolder) -> Cluster:
    """The cluster of a run, each device as fast as it was there: in computing by the model's passes, and in reading and
    writing by what was done to blocks (updates, sums). Links stay as they were written.

    Raises:
        UserError: it is no run, or too short to say anything.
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
    """To four digits: no run says more."""
    return float(f"{speed:.4g}")
