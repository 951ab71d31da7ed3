"""Learning@home: what late and missing experts cost, beside waiting for all of them.

    python benchmarks/claims/learning_at_home.py    # about four minutes on two cores

Eight workers share the sixteen experts of each layer. Every worker is away for a share of the time, five seconds each
time, at random moments; it freezes, with its experts, and then goes on. Shown are simulated seconds a step, and the
held-out loss after equally many samples. Who waits for all experts has ``plan.least = 2`` and a long ``plan.grace``.
"""

from __future__ import annotations

import argparse
import math
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from random import Random

from rows import GPT, JOB, SETTINGS, Row, at_once, cluster_of

from shoal import cluster as clusters
from shoal import job as jobs
from shoal.planners import planning
from shoal.runtime.worker import Report
from shoal.simulation.jobs import rehearse
from shoal.simulation.virtual.faults import Freeze

WORKERS, STEPS, TIMED = 8, 150, 40
AWAY_S = 5.0
SHARES = (0.0, 0.1, 0.2)
DELAYS = {"100 ms": "50 ms", "1000 ms": "500 ms"}
"""There and back; one way."""
PATIENCE = {
    "skips the late": 'least=1, grace="1 s", expiry="5 s"',
    "waits for all": 'least=2, grace="1 h", expiry="1 h"',
}
MODEL = 'factory="shoal.models.mixture_gpt:MixtureGPT", args={layers=2, width=64, heads=4, hidden=64}'
SAMPLES = (
    *GPT[1:],
    f"model={{{MODEL}}}",
    'mixing={name="diloco", period=20}',
    'optimizer={name="adamw", lr=6e-3, weight_decay=0.1, betas=[0.9, 0.95], clip=1.0}',
    'run.peer_deadline="2 h"',
    'run.wait_deadline="2 h"',
)


@dataclass(frozen=True, slots=True)
class Case:
    """`loss`: with numbers; else only how long steps take."""

    patience: str
    delay: str
    away: float
    loss: bool


def freezes(share: float, seconds: float) -> Iterator[Freeze]:
    """When each worker is away."""
    for n in range(WORKERS):
        random, at = Random(n), 0.0
        while share and at < seconds:
            at += random.expovariate(share / (1 - share) / AWAY_S)
            yield Freeze(f"a-{n}", at=at, seconds=AWAY_S)
            at += AWAY_S


def run(case: Case) -> float:
    """Seconds of a step, or the held-out loss."""
    with tempfile.TemporaryDirectory() as scratch:
        file = Path(scratch) / "cluster.toml"
        file.write_text(cluster_of(Row(mixing="", near=(DELAYS[case.delay], "100 Mbps"))), encoding="utf-8")
        cluster = clusters.load(file)
    steps = STEPS if case.loss else TIMED
    plan = f'plan={{name="experts", {PATIENCE[case.patience]}}}'
    job, said = jobs.load(JOB, (*SETTINGS, *SAMPLES, plan, f"run.steps={steps}")), list[Report]()
    faults = [*freezes(case.away, 3600.0)]
    done = rehearse(
        job, cluster, planning.plan(job, cluster), timing=not case.loss, faults=faults, tell=said.append
    ).or_raise()
    if not case.loss:
        return done.seconds / steps
    return next((report.fields["loss"] for report in reversed(said) if report.kind == "eval"), math.nan)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--no-loss", action="store_true", help="only how long steps take: some seconds")
    quick = parser.parse_args().no_loss
    timed = [Case(how, delay, away, False) for delay in DELAYS for away in SHARES for how in PATIENCE]
    learnt = [Case("skips the late", "1000 ms", away, True) for away in SHARES]
    learnt += [Case("waits for all", "1000 ms", 0.0, True)]
    found = dict(zip(timed, at_once(run, timed), strict=True))
    print(f"{'delay':>9}{'away':>7}" + "".join(f"{how:>18}" for how in PATIENCE) + f"{'ratio':>8}")
    for delay in DELAYS:
        for away in SHARES:
            skips, waits = (found[Case(how, delay, away, False)] for how in PATIENCE)
            print(f"{delay:>9}{away:7.0%}{skips:16.2f} s{waits:16.2f} s{skips / waits:8.2f}", flush=True)
    for case, loss in zip(learnt, at_once(run, learnt), strict=True) if not quick else ():
        print(f"{case.patience:>16}, {case.away:4.0%} away: held-out loss {loss:.4f}", flush=True)


if __name__ == "__main__":
    main()
