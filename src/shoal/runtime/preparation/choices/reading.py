"""Chooses how the data is read: its files, the task, the length of a sequence and the packing."""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress

from shoal.core import loading, prompts
from shoal.core.tasks import load_task, task_of
from shoal.data import Corpus
from shoal.data.accounting import accounting_of
from shoal.data.chat.reply_format import THINKING
from shoal.data.packing import DYNAMIC
from shoal.data.tasks.prompts import answer_lengths
from shoal.data.tokenizer import RENDERING
from shoal.data.turns import USER, Turn
from shoal.errors import UserError
from shoal.job import Job, published
from shoal.job.paths import value_of
from shoal.runtime.preparation import data_names
from shoal.runtime.preparation.choices.draft import Draft, with_value
from shoal.runtime.preparation.interpretation import Invocation, interpret
from shoal.tasks import Task

LONGEST = 2048
"""The longest sequence that is chosen. Attention's cost grows with it, so a longer one is the user's decision."""
LONGEST_ANSWER = 1024
"""Likewise, of an answer that is rewarded."""
TEXT_SEQUENCE = 512
"""The sequence length for plain text, which has no length of its own."""
SHORTEST_WINDOW = 32
_KEPT_ON_RESUME = ("data.source", "data.fields", "data.labels", "data.sequence", "model.task", "model.add_tokens")


def choose_files(draft: Draft, job: Job, stored_jobs: Sequence[Job]) -> dict[str, Sequence[str]]:
    """Replace the names of datasets with their copies or commits, and return the names of their classes by field."""
    classes = dict[str, Sequence[str]]()
    for key, local in data_names.localised(job, stored_jobs, source=draft.source.value(("data", "source"))).items():
        draft.source = with_value(draft.source, key, local.paths)
        if local.reason:
            draft.reasons[key] = local.reason
        for copy in local.datasets:
            classes = {**copy.classes, **classes}
            if copy.dataset.fields:  # they have selected the images of the copy, which has no fields
                table = {name: value for name, value in draft.source.value(("data",)).items() if name != "fields"}
                draft.source = with_value(draft.source, "data", table)
    return classes


def choose_reading(draft: Draft, invocation: Invocation, resumed: Job | None) -> Task:
    """Set how the data is read, and return the task. A run that is `resumed` goes on reading it in the same way."""
    if resumed is None:
        choices = interpret(draft.any_job(), invocation, source=draft.source.value(("data", "source")))
    else:
        values = {key: value_of(resumed, key) for key in _KEPT_ON_RESUME}
        values["data.held_out"] = 0 if resumed.data.held_out == 0 else None
        values["data.rendering"] = None if resumed.data.rendering == RENDERING else resumed.data.rendering
        choices = {key: (value, "as in the run that is resumed") for key, value in values.items() if value is not None}
    for key, (value, reason) in choices.items():
        draft.default(key, value, reason)
    task = load_task(draft.job())
    draft.revise("model.task", task.name, task.purpose)
    return task


def choose_sequence(draft: Draft, task: Task) -> None:
    job = draft.job()
    if job.data.source == "images" or draft.has("data.sequence"):
        return
    config = published.configuration(job)
    config = config.get("text_config") or config
    known = [config.get(key) for key in ("max_position_embeddings", "n_positions", "max_seq_len")]
    longest = min([LONGEST, *(value for value in known if isinstance(value, int) and value > 1)])
    if job.data.source in ("files", "shards"):
        _choose_window(draft, longest)
        return
    accounting = None
    if job.data.source == "records":
        accounting = accounting_of(_measured_records(draft, longest))
    if accounting is None or not accounting.lengths:
        draft.default("data.sequence", min(TEXT_SEQUENCE, longest), "tokens in a window of text")
        return
    needed = accounting.length(1.0)
    share = "every record"
    if needed > max(1.5 * accounting.length(0.99), 256) and task.defaults.truncates_outliers:
        needed = accounting.length(0.99)
        share = "99 % of the records"
    sequence = min(longest, 32 * math.ceil(needed / 32))
    reason = f"holds {share}" if needed <= longest else f"the longest record has {accounting.length(1.0):,} tokens"
    draft.default("data.sequence", sequence, reason)


def choose_answer_length(draft: Draft, resumed: Job | None) -> None:
    """A truncated answer earns no built-in reward, so answers get more room than the data's own need."""
    job = draft.job()
    if task_of(job) != "grpo" or draft.has("grpo.max_tokens"):
        return
    if resumed is not None:
        length = resumed.grpo.max_tokens
        reason = "as in the run that is resumed"
    elif _reasons_first(job):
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


def _measured_records(draft: Draft, longest: int) -> Corpus:
    try:
        return loading.load_corpus(draft.job().with_values({"data.sequence": longest}))
    except UserError as error:
        if error.key != "data.held_out" or draft.has("data.held_out"):
            raise
    draft.default("data.held_out", 0, "there are too few records to hold any out")
    return loading.load_corpus(draft.job().with_values({"data.sequence": longest}))


def _choose_window(draft: Draft, longest: int) -> None:
    """For plain text: the longest window that both the training and the held-out text fill."""
    lengths = [min(longest, TEXT_SEQUENCE)]
    while lengths[-1] > SHORTEST_WINDOW:
        lengths.append(lengths[-1] // 2)
    length = _first_fitting(draft.job(), lengths)
    if length is None and not draft.has("data.held_out", "data.validation"):
        draft.default("data.held_out", 0, "there is too little text to hold any out")
        length = _first_fitting(draft.job(), lengths)
    reason = "tokens in a window of text" if length == lengths[0] else "the text is too short for longer windows"
    draft.default("data.sequence", length or lengths[-1], reason)


def _first_fitting(job: Job, lengths: Sequence[int]) -> int | None:
    for length in lengths:
        try:
            loading.load_corpus(job.with_values({"data.sequence": length}))
        except UserError as error:
            if error.key not in ("data.sequence", "data.held_out", "data.validation"):
                raise
        else:
            return length
    return None


def choose_packing(draft: Draft, task: Task) -> None:
    """An operator graph needs batches of one shape, and members with private data do not divide their steps."""
    job = draft.job()
    if job.data.source == "records" and task.continues_text and job.plan.execution != "graph" and not job.data.private:
        draft.default("data.pack", DYNAMIC, "each micro-batch is one row of records")
