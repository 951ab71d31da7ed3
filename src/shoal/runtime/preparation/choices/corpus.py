"""Chooses how the data of a pretraining job is read: as a sharded corpus, from files or from the Hub."""

from __future__ import annotations

from collections.abc import Sequence

from shoal.job import Job
from shoal.job.paths import absolute
from shoal.runtime.preparation.choices.draft import Draft
from shoal.runtime.preparation.choices.reading import choose_files
from shoal.runtime.preparation.corpus_choices import SHARDS, has_ready_tokens, shard_choices
from shoal.runtime.preparation.data_contents import Choices
from shoal.utils.system import command_line

__all__ = ["choose_corpus", "has_ready_tokens"]


def choose_corpus(
    draft: Draft, stored_jobs: Sequence[Job] = (), *, command: Sequence[str] = ("shoal", "pretrain")
) -> None:
    """Set ``data.source`` and the fields of records, and pin the datasets on the Hub, in a draft without a model.

    Args:
        stored_jobs: those of the runs that may be resumed, the newest first.
        command: its words before DATA, for the commands that an error lists.

    Raises:
        UserError: the data has no text, or it is not clear which.
    """
    choose_files(draft, draft.any_job(), stored_jobs)
    if draft.source.value(("data", "source")) not in (None, SHARDS):
        return
    job = draft.any_job()
    files = absolute(job.data.files, job.base)
    resumed = next((each for each in stored_jobs if absolute(each.data.files, each.base) == files), None)
    choices: Choices
    if resumed is None:
        choices = shard_choices(job, lambda data: command_line([*command, *data]))
    else:
        values = {"data.source": resumed.data.source, "data.fields": resumed.data.fields}
        choices = {key: (value, "as in the run that is resumed") for key, value in values.items() if value is not None}
    for key, (value, reason) in choices.items():
        draft.default(key, value, reason)
