"""Four stages behind slow links: what PPLL and a narrow model make of a step, and of the loss, beside 1F1B and codecs.

    python benchmarks/claims/far_stages.py            # about ten minutes on two cores
    python benchmarks/claims/far_stages.py PPLL int8  # 1F1B and these rows alone

A GPT of five blocks (width 64) on four devices of 20 GFLOP/s, 50 Mbit/s and 40 ms apart, with the same cuts in every
row. What is computed is computed; seconds and bytes of a step are simulated. Held-out losses are after equal samples,
with two seeds. "1F1B's steps" says after how many of its own 1F1B had the loss that a row ends with, and "sooner" how
many times longer it took for that. Its learning rate falls until the end, so half-way it is worse than it could be.

Results after 150 steps, relative to 1F1B. MAPL's paper finds learned projections better than fixed ones, in much longer
runs.

                             int8         top 10 %   fixed subspace   MAPL       PPLL
    loss of each seed, %     +0.9, -0.1   +15, +23   +12, +7          +25, +22   +5, +10
    sooner                   1.4          0.4        0.7              0.3        7.5
"""

from __future__ import annotations

import sys
from dataclasses import replace
from itertools import product
from statistics import median

from rows import Result, Row, at_once, run

SEEDS = (0, 1)
STEPS = 150
SIZES = "layers=5, width=64, heads=4"
FAR = Row(
    mixing='name="all-reduce"',
    workers=4,
    islands=4,
    far=("40 ms", "50 Mbps"),
    speed="20 GFLOP/s",
    steps=STEPS,
    settings=(
        f"model.args={{{SIZES}}}",
        "data.sequence=64",
        "batch={size=16, micro=4}",
        "run.eval_batches=32",
        'plan={name="manual", devices=["a", "b", "c", "d"], cuts=["blocks.1", "blocks.2", "blocks.3"]}',
    ),
)


def row(*settings: str, steps: int = STEPS) -> Row:
    return replace(FAR, settings=(*FAR.settings, *settings), steps=steps)


def subspace(rank: int) -> str:
    return f'model={{factory="shoal.models.subspace:SubspaceGPT", args={{rank={rank}, {SIZES}}}}}'


def projected(rank: int) -> tuple[str, str]:
    cuts = 'plan.cuts=["widen.0", "widen.1", "widen.2"]'
    return f'model={{factory="shoal.models.projected:ProjectedGPT", args={{rank={rank}, {SIZES}}}}}', cuts


FEW_BITS = 'compress={name="int8", gradients="int4/64/random"}'
ROWS = {
    "1F1B": row("run.eval_every=15"),
    "PPLL": row('model.local.after=["blocks.0", "blocks.1", "blocks.2"]'),
    "int8": row('compress={name="int8"}'),
    "top-k": row('compress={name="top-k", ratio=0.1, values="int8"}'),
    "subspace 8": row(subspace(8)),
    "projected 8": row(*projected(8)),
    "projected 8, few bits": row(*projected(8), FEW_BITS),
}
"""`top-k` is as many bytes as rank 8 in 32 bits, or nearly so."""


def _run(asked: tuple[str, int]) -> Result:
    """Losses of a run, and seconds and bytes of its steps alone, without evaluations."""
    name, seed = asked
    timed = run(replace(ROWS[name], timing=True))
    return replace(run(ROWS[name], seed=seed), step_s=timed.step_s, step_bytes=timed.step_bytes)


def main() -> None:
    names = ["1F1B", *(name for name in ROWS if name != "1F1B" and name in (sys.argv[1:] or ROWS))]
    titles = "step (s)", "sent (KB)", "held-out", "1F1B's steps", "sooner"
    print(f"{'':24}" + "".join(map("{:>14}".format, titles)) + "   loss to 1F1B, by seed")
    results, plain = at_once(_run, product(names, SEEDS)), list[Result]()
    for name in names:
        found = [next(results) for _ in SEEDS]
        plain = plain or found
        pairs = list(zip(found, plain, strict=True))
        steps = min(STEPS, median(of.steps_to(one.loss) for one, of in pairs))
        sooner = steps * plain[0].step_s / (STEPS * found[0].step_s)
        apart = " ".join(f"{one.loss / of.loss - 1:+.1%}" for one, of in pairs)
        figures = f"{found[0].step_s:14.3f}{found[0].step_bytes * FAR.workers / 1e3:14.0f}"
        loss = median(one.loss for one in found)
        print(f"{name:24}{figures}{loss:14.4f}{steps:14.0f}{sooner:14.1f}   {apart}", flush=True)


if __name__ == "__main__":
    main()
