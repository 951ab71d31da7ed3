"""HiTopKComm, homomorphic compression and MZHybrid beside their uncompressed baselines. Times are simulated.

    python benchmarks/claims/traffic.py          # about 40 s of CPU
    python benchmarks/claims/traffic.py 200      # more steps

Four workers in two islands, with 1 Gbit/s within an island and 20 Mbit/s between them, train a small GPT. Values and
bytes are real, so lossless packets have their true sizes. Shown are ratios to the first row of each group.
"""

from __future__ import annotations

import sys

from rows import LAN, Row, run

from shoal.job import recipes

STEPS = 40
SMALL = ("batch={size=8, micro=2}", "schedule.warmup=5", "run.eval_batches=16")
PIPELINES = ('plan={name="megatron", pipeline=2, tensor=1}',)


def recipe(name: str, *more: str) -> tuple[str, ...]:
    return (*recipes.load(name).overrides, *more)


GROUPS = {
    "data parallel": {
        "direct-all-reduce": (),
        "hitopkcomm": recipe("hitopkcomm"),
        "homomorphic": recipe("homomorphic"),
        "all-reduce with int8": ('mixing={name="all-reduce", codec="int8"}',),
    },
    "2 replicas of 2 stages": {
        "zero": ('mixing={name="zero"}', *PIPELINES),
        "mzhybrid": recipe("mzhybrid", *PIPELINES),
    },
}


def main() -> None:
    steps = int(sys.argv[1]) if sys.argv[1:] else STEPS
    for group, rows in GROUPS.items():
        print(f"{group:26}{'held-out':>10}{'÷':>8}{'bytes ÷':>10}{'s/step ÷':>10}")
        base = None
        for name, settings in rows.items():
            links = {"workers": 4, "islands": 2, "near": LAN, "far": ("5 ms", "20 Mbps")}
            each = run(Row(mixing='name="direct-all-reduce"', steps=steps, settings=(*SMALL, *settings), **links))
            base = base or each
            ratios = f"{each.loss / base.loss:8.3f}{each.step_bytes / base.step_bytes:10.3f}"
            print(f"  {name:24}{each.loss:10.4f}{ratios}{each.step_s / base.step_s:10.3f}", flush=True)


if __name__ == "__main__":
    main()
