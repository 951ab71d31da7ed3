"""What to look at beside a job's mixing: each suggestion with the reason, never applied by itself.

`advice` is for a job that goes from all-reduce to gossip: workers step with their own gradient of fewer samples then,
at parameters that differ a little. It is drawn from Wang, Zhang, Wu and Johansson, "From Promise to Practice" (ICLR
2025), the settings of its experiments, later tuning by its author, and what was measured here. `of_the_job` is for any
job, and says what was measured here alone (docs/benchmarks.md).
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from shoal.job import AUTO, Job

ADAMS = ("adam", "adamw", "accum-adam", "accum-adamw")
BETA1 = 0.95
WINDOW = 4
REMEMBERS, LEAST_STEPS = 10, 10_000
"""A run with AccumAdam should be so many times as long as the memory of its second moment, and have so many steps: the
paper's have 14 times and 100,000; in 350 and in 900 steps it was behind here."""
WAITING = 0.75
"""From this share of a step on in which workers wait for bytes, LoRA comes to a loss sooner: it takes three to four
times as many steps as training all weights did here, and a seventieth of the bytes."""
OF_MEAN_GRADIENTS = ("none", "all-reduce", "direct-all-reduce")
"""Mixings under which Muon had the lower loss here; under gossip it had not."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Suggestion:
    """`value`: what to write for `key` as a first try; None: leave it as it is."""

    key: str
    value: Any
    why: str


def advised(before: Job, mixing: str) -> bool:
    """Does `before`, tuned under all-reduce or not at all, go on to gossip?"""
    return mixing == "gossip" and before.mixing.name in ("all-reduce", "direct-all-reduce", AUTO)


def open_still(before: Job, job: Job, workers: int) -> list[Suggestion]:
    """Of `advice` for `before` what its run could still take on, which now goes on as `job`: nothing that a person has
    changed already, and no other optimizer."""
    then, now = (each.optimizer.model_dump() for each in (before, job))
    changed = {f"optimizer.{key}" for key in {*then, *now} if then.get(key) != now.get(key)}
    found = [each for each in advice(before, workers) if each.value is not None]
    return [each for each in found if each.key not in {*changed, "optimizer.name"}]


def advice(job: Job, workers: int) -> list[Suggestion]:
    """For `job`, tuned under all-reduce, when `workers` workers gossip instead."""
    optimizer = job.optimizer
    keep = "the paper compares at an equal global batch; a worker now steps with the gradient of"
    found = [
        Suggestion(key="batch.size", value=None, why=f"{keep} {job.batch.size // workers or 1} samples of its own"),
        Suggestion(
            key="optimizer.lr",
            value=None,
            why="the paper keeps the rate, and on the example here the best was the same for both",
        ),
    ]
    if optimizer.name not in ADAMS:
        return found
    beta1, beta2 = optimizer.extra.get("betas", (0.9, 0.999))
    if beta1 < BETA1:
        why = "a longer mean of gradients makes up for fewer samples in each: best of 240 runs of the paper's author"
        found.append(Suggestion(key="optimizer.betas", value=[BETA1, beta2], why=why))
    memory = WINDOW / (1.0 - beta2) if beta2 < 1.0 else float("inf")
    if not optimizer.name.startswith("accum") and job.run.steps >= max(LEAST_STEPS, REMEMBERS * memory):
        why = (
            f"moments that see the mean of {WINDOW} steps; in the paper it makes up for gossip's loss, in runs that are"
            f" long beside the {memory:.0f} steps it remembers (in short ones it was far behind here)"
        )
        found.append(Suggestion(key="optimizer.name", value=f"accum-{optimizer.name}", why=why))
    return found


def of_the_job(job: Job, mixing: str, waits: float) -> list[Suggestion]:
    """What else than its mixing could pay, for a job as it is: LoRA, and Muon.

    Args:
        mixing: that it would have.
        waits: the share of a step in which its workers would wait for bytes.
    """
    found, begun = list[Suggestion](), job.model.pretrained or job.model.weights
    if begun and job.model.adapt.name == "none" and waits >= WAITING:
        why = f"workers wait for {waits:.0%} of a step, and only LoRA's factors would travel; it needs more steps"
        found.append(Suggestion(key="model.adapt.name", value="lora", why=why))
    if job.optimizer.name in ("adam", "adamw") and mixing in OF_MEAN_GRADIENTS and job.model.adapt.name == "none":
        why = "a loss that was lower by 0.5 to 1 % after equal samples here, at twice the learning rate; as many bytes"
        found.append(Suggestion(key="optimizer.name", value="muon", why=why))
    return found
