"""Runs that learn raw text, whose held-out loss is also given in bits per byte."""

from __future__ import annotations

from shoal.core.inputs import has_prompts
from shoal.core.tasks import task_of
from shoal.data import Corpus
from shoal.data.packing import IGNORE
from shoal.data.text_bytes import target_bytes
from shoal.job import Job, published

BATCH_TOKENS = 1 << 18
"""The tokens whose bytes are counted at once."""


def learns_raw_text(job: Job, corpus: Corpus) -> bool:
    """Whether the job predicts every token of a text, with a tokenizer that Shoal knows."""
    return task_of(job) == "causal-lm" and job.data.source in published.TEXT_SOURCES and not has_prompts(corpus)


def held_out_targets_per_byte(job: Job, corpus: Corpus) -> float | None:
    """The ratio in the samples that the job evaluates. None without raw text, or if each member has its own."""
    tokenizer = getattr(corpus, "tokenizer", None)
    if tokenizer is None or job.data.private or not learns_raw_text(job, corpus):
        return None
    samples = range(min(len(corpus.held_out), job.run.eval_batches * job.batch.micro))
    size = max(1, BATCH_TOKENS // corpus.tokens_per_sample)
    targets = 0
    nbytes = 0
    for start in samples[::size]:
        batch = corpus.held_out.batch(samples[start : start + size])
        targets += int((batch[1] != IGNORE).sum())
        nbytes += int(target_bytes(tokenizer, batch).sum())
    return targets / nbytes if nbytes else None
