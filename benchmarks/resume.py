"""The loss after resuming under another plan: gossip on 4, then 3, then 6 workers, and a switch to all-reduce.

    python benchmarks/resume.py              # a few minutes on one core
    python benchmarks/resume.py --steps 150  # two thirds of that

Simulates a small version of `examples/first-light/job.toml` with five seeds. After a third of the steps, gossip on four
workers is resumed with three workers, and separately with all-reduce on four; after two thirds, six workers take over
from the three. Each change is compared with resuming unchanged from the same checkpoint, which is bitwise equal to the
uninterrupted run, on the same samples, schedule and held-out text. Prints the excess held-out loss of the workers' mean
model a few steps later, and the spread of the uninterrupted runs over the seeds.
"""

from __future__ import annotations

import argparse
import shutil
import statistics
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

from shoal import cluster as clusters
from shoal import job as jobs
from shoal.core.state.checkpoint import step_folder
from shoal.planners import planning
from shoal.runtime.worker import Report, RunFolder
from shoal.simulation.jobs import rehearse

JOB = Path(__file__).parent.parent / "examples" / "first-light" / "job.toml"
SETTINGS = (
    "model.args={layers=2, width=64, heads=4}",
    "data.sequence=32",
    "batch={size=24, micro=4}",
    "run.eval_batches=16",
    "run.log_every=1",
    "run.keep=1000",
    "run.sample=0",
    "run.threads=1",
)
GOSSIP, ALL_REDUCE = 'mixing={name="gossip", topology="ring"}', 'mixing={name="all-reduce"}'
SEEDS = range(5)
AFTER = (1, 3, 10)
"""Steps after a change at which losses are compared."""


@dataclass(frozen=True, slots=True)
class Change:
    """`before` and `after`: a synchronisation algorithm and its worker count. `third`: when, in thirds of the run."""

    name: str
    third: int
    before: tuple[str, int]
    after: tuple[str, int]


CHANGES = (
    Change("gossip on 4 workers → on 3", 1, (GOSSIP, 4), (GOSSIP, 3)),
    Change("gossip on 3 workers → on 6", 2, (GOSSIP, 3), (GOSSIP, 6)),
    Change("gossip on 4 workers → all-reduce", 1, (GOSSIP, 4), (ALL_REDUCE, 4)),
)


@dataclass(frozen=True, slots=True)
class Trial:
    """The runs of one seed, of so many steps; their folders are below `root`."""

    root: Path
    seed: int
    steps: int

    def train(self, folder: Path, way: tuple[str, int], *, first: int, until: int, evaluate: bool) -> list[float]:
        """Held-out losses after each step from `first`, the last checkpoint in `folder`, to `until`.

        Args:
            evaluate: without it there are none.
        """
        mixing, workers = way
        settings = (*SETTINGS, mixing, f"run.seed={self.seed}", f"run.steps={self.steps}")
        settings = (*settings, f"run.eval_every={int(evaluate)}", f"run.checkpoint_every={self.steps // 3}")
        job, cluster = jobs.load(JOB, settings), clusters.local(workers)
        losses, reached = list[float](), first

        def tell(report: Report) -> None:
            nonlocal reached
            reached = max(reached, report.fields.get("step", 0))
            if report.kind == "start" and report.fields["first_step"] != first:
                raise ValueError(f"it goes on from step {report.fields['first_step']}, not {first}")
            if report.kind == "eval" and len(losses) < until - first:
                losses.append(report.fields["loss"])

        rehearse(
            job,
            cluster,
            planning.plan(job, cluster),
            folder=RunFolder(folder).make(),
            resume=first > 0,
            tell=tell,
            should_stop=lambda: reached >= until,
        ).or_raise()
        return losses

    def branch(self, source: Path, step: int, name: str) -> Path:
        """A run folder that has the checkpoint of `step` in `source`, and no other."""
        there = self.root / name
        shutil.copytree(
            step_folder(RunFolder(source).checkpoints, step), step_folder(RunFolder(there).checkpoints, step)
        )
        return there

    def compared(self) -> dict[str, tuple[list[float], list[float]]]:
        """Change → losses at `AFTER` of the unchanged and of the changed run."""
        third, four, found = self.steps // 3, self.root / "four", {}
        self.train(four, (GOSSIP, 4), first=0, until=third, evaluate=False)
        three = self.branch(four, third, "three")
        self.train(three, (GOSSIP, 3), first=third, until=2 * third, evaluate=False)
        for number, change in enumerate(CHANGES):
            first, source = change.third * third, four if change.third == 1 else three
            losses = []
            for way in (change.before, change.after):
                folder = self.branch(source, first, f"{number}-{len(losses)}")
                told = self.train(folder, way, first=first, until=first + max(AFTER), evaluate=True)
                losses.append([told[k - 1] for k in AFTER])
            found[change.name] = (losses[0], losses[1])
        return found


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--steps", type=int, default=300)
    steps = parser.parse_args().steps
    began, trials = time.monotonic(), []
    for seed in SEEDS:
        with tempfile.TemporaryDirectory() as root:
            trials.append(Trial(Path(root), seed, steps).compared())
        print(f"seed {seed}  {time.monotonic() - began:.0f} s", flush=True)
    print(f"\n| change | after step | loss | its spread | {' | '.join(f'+{k}' for k in AFTER)} |")
    print("|" + "---|" * (len(AFTER) + 4))
    for change in CHANGES:
        unchanged, changed = zip(*(trial[change.name] for trial in trials), strict=True)
        last = [losses[-1] for losses in unchanged]
        cells = [f"{statistics.mean(last):.3f}", f"{statistics.stdev(last):.4f}"]
        for k in range(len(AFTER)):
            apart = [after[k] - before[k] for before, after in zip(unchanged, changed, strict=True)]
            cells.append(f"{statistics.mean(apart):+.4f} ± {statistics.stdev(apart):.4f}")
        print(f"| {change.name} | {change.third * (steps // 3)} | {' | '.join(cells)} |")
    print(f"\n{steps} steps, {time.monotonic() - began:.0f} s")
    return 0


if __name__ == "__main__":
    sys.exit(main())
