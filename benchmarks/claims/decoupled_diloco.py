"""Decoupled DiLoCo beside DiLoCo where one of eight workers is 4 × slower, and another sleeps for a quarter of the run.

    python benchmarks/claims/decoupled_diloco.py    # about three minutes on two cores

A small GPT, 20 ms and 100 Mbit/s between workers, computing takes 0.05 s a step (simulated), an outer step every 24.
The slow worker leaves out steps under Decoupled DiLoCo, which therefore does more steps here, until as many samples
have been seen. Shown are samples per second (÷ those of DiLoCo undisturbed), how many samples each run has seen, and
the held-out loss at its end.

Result: Decoupled DiLoCo keeps 86 % of its throughput, and DiLoCo 42 %.
"""

from __future__ import annotations

import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

from rows import Row, at_once, cluster_of, job_of

from shoal import cluster as clusters
from shoal.core.world import World
from shoal.planners import planning
from shoal.runtime.worker import Outcome, work
from shoal.simulation.virtual.faults import Freeze, Jitter
from shoal.simulation.virtual.simulation import Simulation
from shoal.worlds.settings import WorldSettings

STEPS, PERIOD, STEP_S = 240, 24, 0.05
SLOW, SLEEPY = "a-7", "a-3"
LOST = 3 / 4 + 1 / 4
"""Of eight workers' samples: what the slow one leaves out, and what the other one sleeps through."""
DILOCO = f'name="diloco", period={PERIOD}, fragments=4, bucket="64 KiB"'
DECOUPLED = f'name="decoupled-diloco", period={PERIOD}, bucket="64 KiB"'


@dataclass(frozen=True, slots=True)
class Found:
    samples: float
    seconds: float
    loss: float


def run(case: tuple[str, bool, int]) -> Found:
    """A mixing, whether it is disturbed, and for how many steps."""
    mixing, disturbed, steps = case
    row = Row(mixing=mixing, steps=steps)
    job = job_of(row)
    with tempfile.TemporaryDirectory() as scratch:
        file = Path(scratch) / "cluster.toml"
        file.write_text(cluster_of(row), encoding="utf-8")
        cluster = clusters.load(file)
    plan, length = planning.plan(job, cluster), STEPS * STEP_S
    simulation = Simulation(
        cluster,
        WorldSettings.of(job),
        jitter=Jitter(kind="none", straggler=SLOW if disturbed else None, slowdown=4.0),
        faults=[Freeze(SLEEPY, 0.3 * length, 0.25 * length)] if disturbed else [],
    )

    async def program(world: World) -> Outcome:
        return await work(world, job, plan)

    outcomes = simulation.run(program, peers=plan.peers)
    steps_done = [event for trace in simulation.traces.values() for event in trace.events if event.kind == "step"]
    loss = outcomes[plan.peers[0]].eval_loss
    assert loss is not None
    weight = sum(float(str(event.fields["weight"])) for event in steps_done)
    return Found(weight, max(event.at for event in steps_done), loss)


def main() -> int:
    more = round(STEPS * 8 / (8 - LOST))
    cases = {
        "DiLoCo": (DILOCO, False, STEPS),
        "Decoupled DiLoCo": (DECOUPLED, False, STEPS),
        "DiLoCo, disturbed": (DILOCO, True, STEPS),
        "Decoupled DiLoCo, disturbed": (DECOUPLED, True, more),
    }
    found = dict(zip(cases, at_once(run, cases.values()), strict=True))
    base = found["DiLoCo"]
    print(f"{'':30}{'samples/s ÷':>12}{'samples ÷':>11}{'held-out':>10}{'÷':>7}")
    for name, each in found.items():
        pace = each.samples / each.seconds / (base.samples / base.seconds)
        ratios = f"{pace:12.2f}{each.samples / base.samples:11.2f}{each.loss:10.4f}{each.loss / base.loss:7.3f}"
        print(f"{name:30}{ratios}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
