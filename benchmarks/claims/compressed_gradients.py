"""All-reduce in few bytes: DoubleSqueeze and PowerSGD beside SGD, and 1-bit Adam beside AdamW.

    python benchmarks/claims/compressed_gradients.py           # a minute or two on two cores
    python benchmarks/claims/compressed_gradients.py --tune    # all rows at several learning rates

Eight workers with 100 Mbit/s and 20 ms between them, 200 steps. SGD trains a residual CNN on handwritten digits
(needs scikit-learn), AdamW a small GPT. Shown are ratios to plain all-reduce with the same optimizer in the same run:
held-out loss, bytes that a worker sends, seconds per step (simulated).

Results with one seed. None matches the uncompressed loss, as they do in their papers' longer runs.

                            loss    uncompressed   share of bytes
    DoubleSqueeze, sign     0.117   0.047          0.04
    PowerSGD, rank 2        0.059   0.047          0.17
    1-bit Adam              2.338   2.253          0.23
"""

from __future__ import annotations

import sys

from rows import Row, digits, run_all, tune

GROUPS = {
    "SGD with momentum": {
        "all-reduce": digits('name="all-reduce"', rate=0.3),
        "double-squeeze, sign": digits('name="all-reduce", codec="sign"', rate=0.1),
        "power-sgd, rank 2": digits('name="power-sgd", rank=2', rate=0.3),
    },
    "AdamW": {
        "all-reduce": Row(mixing='name="all-reduce"'),
        "1-bit adam": Row(mixing='name="one-bit-adam", freeze=40', rate=3e-3),
    },
}


def main() -> None:
    rows = {f"{group}: {name}": row for group, some in GROUPS.items() for name, row in some.items()}
    if "--tune" in sys.argv[1:]:
        tune(rows)
        return
    found = run_all(rows)
    for group, some in GROUPS.items():
        print(f"{group:30}{'held-out':>10}{'÷':>8}{'bytes ÷':>10}{'s/step ÷':>10}")
        base = found[f"{group}: all-reduce"]
        for name in some:
            each = found[f"{group}: {name}"]
            ratios = f"{each.loss / base.loss:8.3f}{each.step_bytes / base.step_bytes:10.3f}"
            print(f"  {name:28}{each.loss:10.4f}{ratios}{each.step_s / base.step_s:10.3f}")


if __name__ == "__main__":
    main()
