"""DisCo: is the joint choice of compiled regions and buckets better than either alone? Simulated timing.

    python benchmarks/claims/disco_fusion.py  # about 30 s of CPU

Times are per step, with the step's share of the compile time. The gain of compiling is an input, not a result: 4.5 %
as measured on a CPU, and 25 % as a what-if. `disco.py` measures the buckets in the lab.
"""

from __future__ import annotations

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent))

from _timing_jobs import gpt, machines, simulated, step_s

from shoal.job import recipes

DISCO = recipes.load("disco").overrides
KINDS = {"buckets only": ['mixing.bucket="auto"'], "compile all": ['plan.fuse=["blocks.*"]'], "disco": DISCO}
SIZES = {"layers": 4, "width": 256, "sequence": 128, "batch": 8}


def main() -> None:
    cluster = machines(2, "1 Gbps", "1 ms")
    for gain, steps in ((0.045, 1_000), (0.045, 100_000), (0.25, 100_000)):
        for kind, overrides in KINDS.items():
            more = [*overrides, f"plan.fuse_gain={gain}", f"run.steps={steps}"]
            job, plan = simulated(gpt(**SIZES, more=more), cluster)
            seconds = step_s(plan) + bool(job.plan.fuse) * job.plan.fuse_time / steps
            assert plan.prediction is not None
            bound_s = max(max(load.compute_s, load.send_s) for load in plan.prediction.loads.values())
            print(
                f"gain {gain:5.1%}, {steps:7,} steps, {kind:12} {seconds:.4f} s, {step_s(plan) / bound_s:.2f} x full"
                f" overlap; compiles {', '.join(job.plan.fuse or ['nothing'])}"
            )


if __name__ == "__main__":
    main()
