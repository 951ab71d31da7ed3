"""DiLoCo and its kin: eight workers go on training a language model, and what network that needs.

    python benchmarks/claims/diloco.py    # about three minutes on two cores

All rows go on from the same small GPT, which was trained by all-reduce for 100 steps (the papers begin with a trained
model, too), for 300 steps, with an outer step every 50. A run goes on with the optimizer that it had, so all have the
learning rate that is best for all-reduce. Shown are held-out losses, their ratios to all-reduce at every step and to
one worker alone (the mean of eight that never meet), and the slowest link with which workers compute for 90 % of the
time (simulated, 0.1 ms; computing takes 0.05 s a step). Then, how long workers wait at an outer step (simulated).

Results with one seed. The loss exceeds all-reduce's by 8 to 9 % for DiLoCo, NoLoCo and Streaming DiLoCo, by 12 % for
SparseLoCo, and by 11 % without synchronisation. The four need 50, 20, 1 and 1 Mbit/s, and all-reduce 2,000.
"""

from __future__ import annotations

import tempfile
from pathlib import Path

from rows import Row, run, run_all

BEGIN, STEPS, PERIOD = 100, 300, 50
BUSY = 0.9
LINKS = (0.2, 0.5, 1, 2, 5, 10, 20, 50, 100, 200, 500, 1000, 2000, 5000, 10000)
"""Mbit/s."""
PARTNERS = 'topology="random-matching", outer_momentum=0.5, nesterov=false'
SIZES = (8, 32, 128)
FIRST = Row(mixing='name="all-reduce"', steps=BEGIN, settings=('schedule={name="constant", warmup=20}',))
MIXINGS = {
    "all-reduce": 'name="all-reduce"',
    "one worker alone": 'name="none"',
    "diloco": f'name="diloco", period={PERIOD}',
    "noloco": f'name="diloco", period={PERIOD}, {PARTNERS}',
    "sparseloco": f'name="sparse-loco", period={PERIOD}',
    "sparseloco, keep": f'name="sparse-loco", period={PERIOD}, keep=0.5',
    "streaming diloco, int4": f'name="diloco", period={PERIOD}, fragments=4, overlap=5, bucket="64 KiB", codec="int4"',
}


def losses() -> dict[str, float]:
    """Of all mixings at the end, from the same beginning."""
    with tempfile.TemporaryDirectory() as folder:
        run(FIRST, folder=Path(folder))
        rows = {name: Row(mixing=mixing, steps=BEGIN + STEPS, after=Path(folder)) for name, mixing in MIXINGS.items()}
        return {name: result.loss for name, result in run_all(rows).items()}


def needed() -> dict[str, float]:
    """The slowest of `LINKS` on which a step takes at most 1 / `BUSY` of what it takes alone."""
    timed = {
        (name, link): Row(mixing=mixing, near=("0.1 ms", f"{link} Mbps"), steps=2 * PERIOD, timing=True)
        for name, mixing in MIXINGS.items()
        for link in LINKS
    }
    step = {each: result.step_s for each, result in run_all(timed).items()}
    alone = step["one worker alone", LINKS[0]]
    return {name: next((link for link in LINKS if alone / step[name, link] >= BUSY), float("inf")) for name in MIXINGS}


def waits() -> dict[str, list[float]]:
    """Seconds that an outer step takes beside computing, for `SIZES` workers 20 ms and 100 Mbit/s apart."""
    how = {"one worker alone": 'name="none"', "diloco": 'name="diloco", period=1'}
    how["noloco"] = f"{how['diloco']}, {PARTNERS}"
    batch = (f"batch={{size={max(SIZES)}, micro=1}}",)
    rows = {(n, k): Row(mixing=how[n], workers=k, steps=10, timing=True, settings=batch) for n in how for k in SIZES}
    step = {each: result.step_s for each, result in run_all(rows).items()}
    return {name: [step[name, k] - step["one worker alone", k] for k in SIZES] for name in ("diloco", "noloco")}


def main() -> None:
    found, links = losses(), needed()
    print(f"{'':26}{'held-out':>10}{'÷ all-reduce':>14}{'÷ alone':>9}{'Mbit/s needed':>15}")
    for name, loss in found.items():
        ratios = f"{loss / found['all-reduce']:14.3f}{loss / found['one worker alone']:9.3f}"
        print(f"{name:26}{loss:10.4f}{ratios}{links[name]:15g}")
    print(f"\n{'seconds at an outer step':26}" + "".join(f"{k:8} workers" for k in SIZES))
    for name, seconds in waits().items():
        print(f"{name:26}" + "".join(f"{each:16.3f}" for each in seconds))


if __name__ == "__main__":
    main()
