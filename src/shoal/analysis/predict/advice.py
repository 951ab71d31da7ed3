"""Suggested settings, each with its reason. They are never applied automatically.

`advice` is for a job that switches from all-reduce to gossip, where each worker steps with the gradient of fewer
samples at slightly different parameters. It draws on the experiments in Wang, Zhang, Wu and Johansson, "From Promise to
Practice" (ICLR 2025), later tuning by its author, and Shoal's benchmarks. `of_the_job` is for any job and rests only on
Shoal's benchmarks.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from shoal.job import Job
from shoal.optim.gradient_window import AccumOptions

ADAMS = ("adam", "adamw", "accum-adam", "accum-adamw")
BETA1 = 0.95
WINDOW = 4
WAITING = 0.75
"""LoRA reaches a given loss sooner once workers wait for communication during this fraction of a step. In Shoal's runs
it took three to four times the steps of full fine-tuning and a seventieth of the bytes."""
OF_MEAN_GRADIENTS = ("none", "all-reduce", "direct-all-reduce")
"""Algorithms under which Muon had the lower loss in Shoal's runs; under gossip it did not."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Suggestion:
    """A suggested first `value` for the job key `key`; None means to keep the current one."""

    key: str
    value: Any
    why: str


def advised(before: Job, mixing: str) -> bool:
    """Whether a job that had all-reduce, or left the choice open, switches to gossip."""
    return mixing == "gossip" and before.mixing.name in ("all-reduce", "direct-all-reduce")


def open_still(before: Job, job: Job, workers: int) -> list[Suggestion]:
    """The `advice` for `before` that its run, resumed as `job`, can still follow: not the keys that the user has
    already changed, nor another optimizer."""
    then, now = (each.optimizer.model_dump() for each in (before, job))
    changed = {f"optimizer.{key}" for key in {*then, *now} if then.get(key) != now.get(key)}
    found = [each for each in advice(before, workers) if each.value is not None]
    return [each for each in found if each.key not in {*changed, "optimizer.name"}]


def advice(job: Job, workers: int) -> list[Suggestion]:
    """Suggestions for `job`, tuned under all-reduce, when `workers` workers gossip instead."""
    optimizer = job.optimizer
    keep = "the paper compares at an equal global batch; a worker now steps with the gradient of"
    found = [
        Suggestion(key="batch.size", value=None, why=f"{keep} {job.batch.size // workers or 1} samples of its own"),
        Suggestion(
            key="optimizer.lr",
            value=None,
            why="the paper keeps the rate, and in Shoal's example the best rate was the same for both",
        ),
    ]
    if optimizer.name not in ADAMS:
        return found
    beta1, beta2 = optimizer.extra.get("betas", (0.9, 0.999))
    if beta1 < BETA1:
        why = "more momentum makes up for fewer samples per gradient: best of 240 runs by the paper's author"
        found.append(Suggestion(key="optimizer.betas", value=[BETA1, beta2], why=why))
    accum = AccumOptions(betas=(beta1, beta2), window=WINDOW)
    if not optimizer.name.startswith("accum") and job.run.steps >= accum.least_steps:
        why = (
            f"its moments use the mean gradient of {WINDOW} steps; in the paper this closes gossip's loss gap, in runs"
            f" much longer than its horizon of {accum.horizon:.0f} steps (in Shoal's short runs it was far worse)"
        )
        found.append(Suggestion(key="optimizer.name", value=f"accum-{optimizer.name}", why=why))
    return found


def of_the_job(job: Job, mixing: str, waits: float) -> list[Suggestion]:
    """Suggestions other than the synchronisation algorithm: LoRA and Muon.

    Args:
        mixing: the algorithm that the job would use.
        waits: the fraction of a step in which its workers would wait for communication.
    """
    found, begun = list[Suggestion](), job.model.pretrained or job.model.weights
    if begun and job.model.adapt.name == "none" and waits >= WAITING:
        why = f"workers wait for {waits:.0%} of a step, and only LoRA's adapters would be sent; it needs more steps"
        found.append(Suggestion(key="model.adapt.name", value="lora", why=why))
    if job.optimizer.name in ("adam", "adamw") and mixing in OF_MEAN_GRADIENTS and job.model.adapt.name == "none":
        why = "0.5 to 1 % lower loss after equal samples in Shoal's runs, at twice the learning rate; same traffic"
        found.append(Suggestion(key="optimizer.name", value="muon", why=why))
    return found
