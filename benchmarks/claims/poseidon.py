"""Poseidon: how much faster than one machine are eight, and what do its two ideas contribute? Simulated timing.

    python benchmarks/claims/poseidon.py      # about 20 s of CPU

A wide GPT on 1 Gbit/s Ethernet. Each machine takes the same samples as one alone would, so the speed-up is that of the
throughput. Factors pay only while a step has fewer tokens than the layers are wide.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parent.parent))

from _timing_jobs import gpt, machines, simulated, step_s

from shoal.job import recipes

KINDS = {
    "after the backward pass": ['mixing.bucket="1 GiB"'],
    "wait-free": [],
    "poseidon": recipes.load("poseidon").overrides,
}


def main() -> None:
    for tokens in (32, 256):
        sizes: dict[str, Any] = {"layers": 2, "width": 768, "sequence": tokens}
        alone_s = step_s(simulated(gpt(**sizes, batch=1), machines(1, "1 Gbps", "0.1 ms"))[1])
        for kind, overrides in KINDS.items():
            _, plan = simulated(gpt(**sizes, batch=8, more=overrides), machines(8, "1 Gbps", "0.1 ms"))
            assert plan.prediction is not None
            sent = max(load.sent_bytes for load in plan.prediction.loads.values())
            speed_up = 8 * alone_s / step_s(plan)
            print(f"{tokens:4} tokens each, {kind:24} {speed_up:4.2f} x one machine, {sent / 1e6:5.1f} MB sent by each")


if __name__ == "__main__":
    main()
