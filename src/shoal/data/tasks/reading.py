"""What every text task needs to turn files into entries."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from shoal.data.accounting import Accounting, Place
from shoal.data.chat.formatted import FormattingOnce
from shoal.data.chat.round_trip import CheckedSplitter
from shoal.data.chat.samples import Splitter
from shoal.data.content import Omissions
from shoal.data.records import RecordFile, blaming, open_records
from shoal.data.records.system_prompts import SystemPrompts
from shoal.data.splits import Splits
from shoal.data.tokenizer import Tokenizer
from shoal.data.turns import Turn, learned_content

UNKNOWN_SHARE = 0.2


@dataclass(frozen=True, kw_only=True)
class Request:
    """The files to read and the job's settings for them.

    Args:
        records: the files hold records, not plain text.
        limit: the most tokens in a row.
        template: for tasks that render conversations.
    """

    splits: Splits
    records: bool
    encoding: str | None
    fields: Sequence[str] | None
    tokenizer: Tokenizer
    template: FormattingOnce | None
    limit: int
    accounting: Accounting
    system_prompts: SystemPrompts
    text_only: bool

    @cached_property
    def splitter(self) -> Splitter:
        assert self.template is not None
        return CheckedSplitter(self.template, self.limit)

    def files(self) -> list[RecordFile]:
        return open_records(self.splits, self.encoding, self.accounting)

    def contents(self, place: Place, turns: Sequence[Turn], *, as_prompt: bool) -> list[str]:
        """The texts of `turns`, for a task without a template. Tool calls are refused, and reasoning is named.

        Only a prompt keeps what is marked as context.
        """
        omissions = Omissions(names=[], text_only=self.text_only)
        with blaming(place):
            if any("tool_calls" in turn for turn in turns):
                omissions.refuse("tool_calls", "a tool call")
        if any("reasoning_content" in turn for turn in turns):
            omissions.ignore("reasoning")
        for name in omissions.names:
            self.accounting.ignore(place, name)
        return [turn["content"] if as_prompt else learned_content(turn) for turn in turns]

    @property
    def transformers(self) -> Any:
        """The tokenizer as a `transformers` object."""
        return self.tokenizer.transformers  # type: ignore[attr-defined]

    def note_unknown_tokens(self, place: Place, what: str, ids: Sequence[int]) -> None:
        """Note a text of which the model sees little. Its end token may double as the unknown one."""
        if ids[:-1].count(self.transformers.unk_token_id) > UNKNOWN_SHARE * len(ids):
            self.accounting.note(place, f"much of the {what} is unknown to the tokenizer")

    def framed(self, place: Place, what: str, **texts: str) -> tuple[Any, int]:
        """The tokenizer's encoding of `texts`, with special tokens and truncated to the limit, and its whole length.

        Args:
            what: begins the reason that a truncation is counted under.
            texts: arguments of the tokenizer, such as ``text`` and ``text_pair``.
        """
        found = self.transformers(**texts, verbose=False)
        if (length := len(found["input_ids"])) > self.limit:
            self.accounting.truncate(place, f"{what} longer than {self.limit:,} tokens")
            found = self.transformers(**texts, truncation=True, max_length=self.limit)
        return found, length


def refuse_marked_parts(answers: Iterable[Turn]) -> None:
    """Raise a `ValueError` for `blaming`, if a task that learns whole answers is to leave out a part of one."""
    if any("context" in turn and turn.get("learned", True) for turn in answers):
        raise ValueError("marks a part of an answer as context, but this task learns whole answers; remove the mark")
