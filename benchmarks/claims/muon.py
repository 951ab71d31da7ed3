"""Muon beside AdamW at equal samples: in one process, with mean gradients, and with gossip, whose means come late.

    python benchmarks/claims/muon.py           # about two minutes on two cores
    python benchmarks/claims/muon.py --tune    # losses at several learning rates, for half the steps, on another seed

The small GPT of the other claims, 200 steps of 32 samples, each row at the rate that is best for it.

Result with one seed: Muon's loss is at most 0.9 % below AdamW's.
"""

from __future__ import annotations

import sys

from rows import ADAMW, Row, run_all, tune

MUON = ADAMW.replace('"adamw"', '"muon"')
ROWS = {
    "one process, AdamW": Row(mixing='name="none"', workers=1),
    "one process, Muon": Row(mixing='name="none"', workers=1, optimizer=MUON, rate=1.2e-2),
    "all-reduce, AdamW": Row(mixing='name="all-reduce"'),
    "all-reduce, Muon": Row(mixing='name="all-reduce"', optimizer=MUON, rate=1.2e-2),
    "gossip, AdamW": Row(mixing='name="gossip", topology="one-peer-exponential"'),
    "gossip, Muon": Row(mixing='name="gossip", topology="one-peer-exponential"', optimizer=MUON, rate=1.2e-2),
}


def main() -> None:
    if "--tune" in sys.argv:
        tune(ROWS)
        return
    for name, result in run_all(ROWS).items():
        print(f"{name:22}{result.loss:8.4f}")


if __name__ == "__main__":
    main()
