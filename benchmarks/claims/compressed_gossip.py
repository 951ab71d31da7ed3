"""Gossip in few bytes: do CHOCO and DeepSqueeze learn as gossip in full precision does?

    python benchmarks/claims/compressed_gossip.py           # about two minutes on two cores
    python benchmarks/claims/compressed_gossip.py --tune    # all rows at several learning rates

A small GPT on a ring of eight workers, as in the papers: both neighbours, weights of a third, 100 Mbit/s and 20 ms
between them. Shown are ratios to uncompressed gossip in the same run: held-out loss, bytes that a worker sends,
seconds per step (simulated).

Results after 200 steps with one seed, where uncompressed gossip reaches 2.351. With `int4`, which sends 0.13 of the
bytes, CHOCO reaches 2.364 and DeepSqueeze 2.338. CHOCO with the top 1 % sends 0.02 and reaches 2.524.
"""

from __future__ import annotations

import sys

from rows import Row, run_all, tune

RING = f'topology={{name="graph", edges={[[k, (k + 1) % 8] for k in range(8)]}}}, bucket="1 MiB"'
ROWS = {
    "gossip": Row(mixing=f'name="gossip", {RING}'),
    "choco, int8": Row(mixing=f'name="choco", codec="int8", {RING}'),
    "choco, int4": Row(mixing=f'name="choco", codec="int4", {RING}'),
    "choco, top 10 %": Row(mixing=f'name="choco", codec="top-k/0.1", gamma=0.2, {RING}', rate=3e-3),
    "choco, top 1 %": Row(mixing=f'name="choco", codec="top-k/0.01", gamma=0.05, {RING}', rate=3e-3),
    "deep-squeeze, int4": Row(mixing=f'name="deep-squeeze", codec="int4", eta=0.5, {RING}'),
    "the same without its memory": Row(mixing=f'name="gossip", codec="int4", order="adapt-then-combine", {RING}'),
}


def main() -> None:
    if "--tune" in sys.argv[1:]:
        tune(ROWS)
        return
    found = run_all(ROWS)
    base = found["gossip"]
    print(f"{'':30}{'held-out':>10}{'÷ gossip':>10}{'bytes ÷':>10}{'s/step ÷':>10}")
    for name, row in found.items():
        ratios = row.loss / base.loss, row.step_bytes / base.step_bytes, row.step_s / base.step_s
        print(f"{name:30}{row.loss:10.4f}" + "".join(f"{ratio:10.3f}" for ratio in ratios))


if __name__ == "__main__":
    main()
