"""The held-out loss of a checkpoint that its run has not evaluated, on the samples that the run would have used."""

from __future__ import annotations

from dataclasses import dataclass

from shoal.core.assembly import LoadedJob
from shoal.core.raw_text import held_out_targets_per_byte
from shoal.core.tasks import load_task
from shoal.data.text_bytes import bits
from shoal.evaluation.samples import run_corpus
from shoal.inference.answer_weights import Use
from shoal.inference.answering import ModelSource
from shoal.models.losses import class_logits
from shoal.runtime.step.compute import fetch


@dataclass(frozen=True, slots=True, kw_only=True)
class HeldOut:
    """Only a classifier has an `accuracy`, and only raw text has `bits_per_byte`."""

    step: int
    loss: float
    accuracy: float | None
    bits_per_byte: float | None


def held_out_of(source: ModelSource) -> HeldOut | None:
    """None if nothing is held out, or only the workers have the loss: it needs rollouts, or auxiliary heads.

    Raises:
        UserError: the run has no checkpoint, or its model does not fit on this machine.
    """
    job = source.prepared.job
    task = load_task(job)
    if task.makes_batches or job.model.local.wanted:
        return None
    corpus = run_corpus(job)
    count = min(len(corpus.held_out), job.run.eval_batches * job.batch.micro)
    if not count:
        return None
    local = source.local(Use.EVALUATION)
    loaded = LoadedJob(model=local.model, loss=task.loss(), corpus=corpus, task=task)
    total = 0.0
    weight = 0.0
    right = 0
    for sample in range(count):
        batch = fetch(loaded, job, local.device, [sample], train=False)
        with local.computing():
            loss, targets = loaded.loss(loaded.model, batch)
            if task.classifies:
                right += int(class_logits(loaded.model, batch[:-1]).argmax(-1) == batch[-1])
        total += float(loss)
        weight += float(targets)
    accuracy = right / count if task.classifies else None
    if not weight:
        return None
    per_byte = held_out_targets_per_byte(job, corpus)
    bits_per_byte = None if per_byte is None else bits(total / weight) * per_byte
    return HeldOut(step=local.step, loss=total / weight, accuracy=accuracy, bits_per_byte=bits_per_byte)
