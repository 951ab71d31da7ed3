"""FPDeep: layers held by fractions of neighbours, beside whole-layer cuts, in virtual time.

    python benchmarks/claims/fpdeep.py    # two minutes

Few large layers on a chain of devices: a VGG-16 for images of 64 x 64, and a GPT of four wide blocks. Every cell is the
time of a step that the virtual world finds for the planner's plan (timing mode, 1F1B, 10 Gbit/s and 0.1 ms between
all), as a multiple of what computing alone takes if the devices share it exactly: total FLOPs / total FLOP/s.

The paper (Wang et al., IEEE Transactions on Computers 2020) cuts AlexNet, VGG-16 and VGG-19 for 83 FPGAs, and reports
speed-ups that grow with their number.
"""

from __future__ import annotations

from pathlib import Path

from torch import Tensor, nn

from shoal import cluster as clusters
from shoal import job as jobs
from shoal.cluster import Cluster
from shoal.core import loading
from shoal.planners import planning
from shoal.simulation.jobs import judge

EXAMPLES = Path(__file__).parent.parent.parent / "examples"
WIDTHS = 64, 64, 0, 128, 128, 0, 256, 256, 256, 0, 512, 512, 512, 0, 512, 512, 512, 0
"""Channels of VGG-16's convolutions; 0 is a pool."""
CHAINS = {
    "4 equal": (1.0, 1.0, 1.0, 1.0),
    "8 equal": (1.0,) * 8,
    "4 unequal": (1.0, 4.0, 2.0, 1.0),
    "8 unequal": (1.0, 4.0, 2.0, 1.0, 4.0, 1.0, 2.0, 1.0),
}
"""Speeds, as multiples of `SPEED`."""
SPEED = "500 GFLOP/s"
PLANNERS = {
    "equal-compute": 'plan={name="equal-compute"}',
    "fpdeep": 'plan={name="fpdeep"}',
}
JOBS = {
    "VGG-16": (
        EXAMPLES / "vision" / "job.toml",
        ('model={factory="fpdeep:VGG", args={}, loss="shoal.models.losses:classification"}', "data.args={size=64}"),
    ),
    "GPT, 4 blocks of width 1024": (
        EXAMPLES / "first-light" / "job.toml",
        ("model.args={layers=4, width=1024, heads=16}", "data.sequence=256"),
    ),
}
COMMON = ("batch={size=32, micro=1}", 'mixing={name="all-reduce"}', 'run.wait_deadline="24 h"')


class VGG(nn.Module):
    """VGG-16 (Simonyan and Zisserman, 2015), for images [B, 3, 64, 64]."""

    def __init__(self, classes: int = 10) -> None:
        super().__init__()
        layers: list[nn.Module] = []
        before = 3
        for width in WIDTHS:
            layers += [nn.Conv2d(before, width, 3, padding=1), nn.ReLU()] if width else [nn.MaxPool2d(2)]
            before = width or before
        self.features = nn.Sequential(*layers)
        dense = [nn.Linear(2048, 4096), nn.ReLU(), nn.Linear(4096, 4096), nn.ReLU(), nn.Linear(4096, classes)]
        self.classifier = nn.Sequential(nn.Flatten(), *dense)

    def forward(self, x: Tensor) -> Tensor:
        out: Tensor = self.classifier(self.features(x))
        return out


def chain(speeds: tuple[float, ...]) -> Cluster:
    """Devices of these speeds, each on a host of its own."""
    number, unit = SPEED.split()
    devices = "".join(
        f'[[device]]\nname = "d{k:02d}"\nisland = "rack"\nspeed = "{float(number) * speed} {unit}"\nmemory = "64 GB"\n'
        'memory_bandwidth = "400 GB/s"\n'
        for k, speed in enumerate(speeds)
    )
    links = '[defaults.within_island]\nlatency = "0.1 ms"\nbandwidth = "10 Gbps"'
    return clusters.parse(f'[[island]]\nname = "rack"\n{links}\n{devices}')


def main() -> None:
    for shape, (job_file, settings) in JOBS.items():
        print(f"\n{shape}{'':{30 - len(shape)}}" + "".join(f"{name:>12}" for name in CHAINS))
        loaded = None
        for planner, chosen in PLANNERS.items():
            cells = []
            for speeds in CHAINS.values():
                job, cluster = jobs.load(job_file, [*settings, *COMMON, chosen]), chain(speeds)
                loaded = loaded or loading.load(job)
                plan = planning.plan(job, cluster, loaded=loaded, judge=judge)
                assert plan.prediction is not None
                flops = plan.costs.forward_flops + plan.costs.backward_flops
                least = job.batch.size * flops / sum(device.flops for device in cluster.devices)
                cells.append(f"{plan.prediction.step_s / least:12.2f}")
            print(f"  {planner:28}" + "".join(cells), flush=True)


if __name__ == "__main__":
    main()
