"""Caramel: how much shorter is a step than with all-reduce? Simulated timing.

    python benchmarks/claims/caramel.py       # about 30 s of CPU

A GPT on two machines, with one micro-batch per step. Both sides use their best bucket sizes. With clipping, a timing
simulation assumes that every step may be clipped, so that all updates wait for the last sum.
"""

from __future__ import annotations

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent))

from _timing_jobs import gpt, machines, simulated, step_s

from shoal.job import recipes

CARAMEL = recipes.load("caramel").overrides
SIZES = {"layers": 4, "width": 256, "sequence": 128, "batch": 8}


def main() -> None:
    for bandwidth in ("1 Gbps", "500 Mbps", "100 Mbps"):
        cluster = machines(2, bandwidth, "1 ms")
        plain_s, open_s, clipped_s = (
            step_s(simulated(gpt(**SIZES, more=overrides), cluster)[1])
            for overrides in (['mixing.bucket="auto"'], CARAMEL, [*CARAMEL, "optimizer.clip=1.0"])
        )
        print(
            f"{bandwidth:9} all-reduce {plain_s:.3f} s, caramel {open_s:.3f} s: {plain_s / open_s:.2f} x as fast;"
            f" {plain_s / clipped_s:.2f} x in steps that may be clipped"
        )


if __name__ == "__main__":
    main()
