"""Chooses the batch, the number of steps and the evaluations."""

from __future__ import annotations

import math

from shoal.core.loading import with_steps
from shoal.core.tasks import load_task
from shoal.data import Corpus
from shoal.data.accounting import TRAINING, accounting_of
from shoal.data.packing import Packed
from shoal.errors import UserError
from shoal.job import Job
from shoal.preparation.choices.draft import Draft
from shoal.tasks import Task
from shoal.utils.text import plural

EVALUATED = 128
"""Held-out samples per evaluation."""
EVALUATION_SHARE = 0.05
FEWEST_EVALUATIONS = 3
MOST_EVALUATIONS = 10
"""After the first step, a run evaluates as often as that share of its time allows, within these bounds."""
PRIVATE_STEPS = 20
"""The fewest steps with private data: the first ones pass while the members join."""


def choose_length(draft: Draft, task: Task, corpus: Corpus, *, least_batch: int) -> None:
    samples = len(corpus.train)
    accounting = accounting_of(corpus)
    counted = accounting is not None and accounting.unit == "record" and TRAINING in accounting.kept
    records = max(samples, accounting.kept[TRAINING].count) if accounting and counted else samples
    if accounting and accounting.further_samples and isinstance(corpus.train, Packed):
        counted = False  # of a conversation that is split, each sample is as much work as a record
        records = len(corpus.train.kept)
    unit = "record" if counted else "sample"
    per_step = task.defaults.records_per_step * (1 if records < 2_000 else 2)
    batch = max(least_batch, per_step * samples // records, draft.source.value(("batch", "micro")) or 1)
    about = "samples"
    if records > samples:
        about = f"about {batch * records / samples:.0f} {unit}s"
    elif counted and records == samples:
        about = "records"
    draft.default("batch.size", batch, f"{about} per step")
    if not draft.has("run.steps"):
        epochs = epochs_for(records)
        passes = f"passes over {plural(records, unit)}"
        if (job := draft.job()).data.private and job.data.split is None:
            steps = max(PRIVATE_STEPS, math.ceil(epochs * job.data.min_members * samples / job.batch.size))
            draft.default("run.steps", steps, f"at least {epochs} {passes} at each member")
        else:
            draft.default("run.epochs", epochs, passes)
    job = with_steps(draft.job())
    steps = job.run.steps
    if job.data.private and job.mixing.name == "federated":
        draft.default("mixing.period", max(1, min(20, steps // 10)), "local steps between two averages")
    draft.default("schedule.warmup", min(100, steps // 20), f"of {plural(steps, 'step')}")
    draft.default("run.log_every", max(1, min(10, steps // 10)), "steps between progress lines")


def choose_evaluations(draft: Draft, corpus: Corpus) -> None:
    job = with_steps(draft.job())
    if not len(corpus.held_out):
        if job.run.patience:
            hint = "leave it out, or give --validation"
            raise UserError("no data is held out to stop by", key="run.patience", value=job.run.patience, hint=hint)
        return
    samples = min(len(corpus.held_out), EVALUATED)
    draft.default("run.eval_every", _evaluation_period(job, samples), "steps between evaluations")
    objective = load_task(job).objective
    best = f"highest held-out {objective}" if objective else "lowest held-out loss"
    draft.default("run.keep_best", True, f"the checkpoint with the {best} is kept and used")
    draft.default("run.eval_batches", samples, "at most this many micro-batches of held-out data")


def _evaluation_period(job: Job, samples: int) -> int:
    cost_in_steps = samples / (3 * job.batch.size)  # a forward pass is about a third of a step
    count = min(MOST_EVALUATIONS, max(FEWEST_EVALUATIONS, int(EVALUATION_SHARE * job.run.steps / cost_in_steps)))
    round_steps = getattr(job.options.get("mixing"), "period", 1) if job.data.private else 1
    return round_steps * math.ceil(job.run.steps / (count * round_steps))


def epochs_for(records: int) -> int:
    """The passes over so many records that are chosen."""
    if records < 2_000:
        return 3
    return 2 if records < 20_000 else 1
