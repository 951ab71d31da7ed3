"""Chooses how the data is read: its files, the task, the length of an answer and the packing."""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress

from shoal.core import loading, prompts
from shoal.core.tasks import load_task, task_of
from shoal.data.chat.reply_format import THINKING
from shoal.data.packing import DYNAMIC
from shoal.data.tasks.prompts import answer_lengths
from shoal.data.turns import USER, Turn
from shoal.job import Job
from shoal.preparation import data_names
from shoal.preparation.choices.draft import Draft, with_value
from shoal.preparation.interpretation import Invocation, interpret
from shoal.tasks import Task

LONGEST_ANSWER = 1024
"""The longest rewarded answer that is chosen. A longer one costs much time, and is the user's decision."""


def choose_files(
    draft: Draft, job: Job, stored_jobs: Sequence[Job] = (), *, is_corpus: bool = False
) -> dict[str, Sequence[str]]:
    """Replace the names of datasets with their copies or commits, and return the names of their classes by field.

    Args:
        is_corpus: the data is a sharded corpus, whatever the model is, unless the user has named another source.
    """
    classes = dict[str, Sequence[str]]()
    source = draft.source.value(("data", "source")) or ("shards" if is_corpus else None)
    for key, local in data_names.localised(job, stored_jobs, source=source).items():
        draft.source = with_value(draft.source, key, local.paths)
        if local.reason:
            draft.reasons[key] = local.reason
        for copy in local.datasets:
            classes = {**copy.classes, **classes}
            if copy.dataset.fields:  # they have selected the images of the copy, which has no fields
                table = {name: value for name, value in draft.source.value(("data",)).items() if name != "fields"}
                draft.source = with_value(draft.source, "data", table)
    return classes


def choose_reading(draft: Draft, invocation: Invocation) -> Task:
    """Set how the data is read, and return the task."""
    choices = interpret(draft.any_job(), invocation, source=draft.source.value(("data", "source")))
    for key, (value, reason) in choices.items():
        draft.default(key, value, reason)
    task = load_task(draft.job())
    draft.revise("model.task", task.name, task.purpose)
    return task


def choose_answer_length(draft: Draft) -> None:
    """A truncated answer earns no built-in reward, so answers get more room than the data's own need."""
    job = draft.job()
    if task_of(job) != "grpo" or draft.has("grpo.max_tokens"):
        return
    if _reasons_first(job):
        length = LONGEST_ANSWER
        reason = "the model reasons first, unless data.variables.enable_thinking is false"
    else:
        lengths = sorted(answer_lengths(loading.load_corpus(job)))
        usual = lengths[int(0.95 * len(lengths))]
        length = max(job.grpo.max_tokens, min(LONGEST_ANSWER, 32 * math.ceil(1.25 * usual / 32)))
        reason = f"95 % of the data's answers have at most {usual:,} tokens"
    if length != job.grpo.max_tokens:
        draft.default("grpo.max_tokens", length, reason)


def _reasons_first(job: Job) -> bool:
    """Whether the job's prompts differ from those with thinking off."""
    prompting = prompts.prompting(job, loading.load_corpus(job))
    question = [Turn(role=USER, content="Why?")]
    with suppress(ValueError):
        return prompting.ids(question) != prompting.ids(question, variables={THINKING: False})
    return False


def choose_packing(draft: Draft, task: Task) -> None:
    """An operator graph needs batches of one shape, and members with private data do not divide their steps."""
    job = draft.job()
    if job.data.source == "records" and task.continues_text and job.plan.execution != "graph" and not job.data.private:
        draft.default("data.pack", DYNAMIC, "each micro-batch is one row of records")
