"""Chooses how the data of a pretraining job is read: as a sharded corpus, from files or from the Hub."""

from __future__ import annotations

from collections.abc import Sequence

from shoal.job import Job
from shoal.preparation.choices.draft import Draft
from shoal.preparation.choices.reading import choose_files
from shoal.preparation.corpus_choices import SHARDS, has_ready_tokens, shard_choices
from shoal.utils.system import command_line

__all__ = ["choose_corpus", "has_ready_tokens"]


def choose_corpus(draft: Draft, *, command: Sequence[str] = ("shoal", "pretrain"), earlier: Sequence[Job] = ()) -> None:
    """Set ``data.source`` and the fields of records, and pin the datasets on the Hub, in a draft for pretraining.

    Args:
        command: its words before DATA, for the commands that an error lists.
        earlier: jobs whose datasets keep their commits.

    Raises:
        UserError: the data has no text, or it is not clear which.
    """
    choose_files(draft, draft.any_job(), earlier, is_corpus=True)
    if draft.source.value(("data", "source")) in (None, SHARDS):
        choices = shard_choices(draft.any_job(), lambda data: command_line([*command, *data]))
        for key, (value, reason) in choices.items():
            draft.default(key, value, reason)
