"""Preference pairs for DPO: a prompt with a chosen and a rejected answer, each as generation would write it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
from torch import Tensor

from shoal.data.accounting import Place, is_empty
from shoal.data.chat.samples import Splitter
from shoal.data.packing import IGNORE
from shoal.data.records import blaming, digest_of, read_form
from shoal.data.records.names import CHOSEN, REJECTED
from shoal.data.tasks import fields
from shoal.data.tasks.reading import Request, refuse_marked_parts
from shoal.data.tasks.store import Entry, Layout, Rows, padded
from shoal.data.tokenizer import Part, Tokenizer, common_prefix, decoded_parts
from shoal.data.turns import Conversation, as_context, is_learned

Tokenised = tuple[list[int], list[int], list[int]]
"""The ids of the prompt alone, of the prompt with the chosen answer, and with the rejected one."""


class Preferred(Layout):
    """Rows: the prompt, the prompt with the chosen answer, and with the rejected one. See `shoal.tasks.dpo`."""

    rows = 3
    counts_tokens = False
    has_template = True
    has_prompts = True

    def batch(self, samples: Sequence[Rows], widths: Sequence[int]) -> tuple[Tensor, ...]:
        both = [(ids, len(prompt)) for prompt, *conversations in samples for ids in conversations]
        width = max(widths[1:]) - 1
        inputs = padded((ids[:-1] for ids, _ in both), width, self.settings["pad"])
        targets = padded((np.where(np.arange(len(ids)) < start, IGNORE, ids)[1:] for ids, start in both), width, IGNORE)
        return inputs.view(-1, 2, width), targets.view(-1, 2, width)

    def texts(self, sample: Rows, tokenizer: Tokenizer) -> dict[str, list[Part]]:
        prompt, *conversations = sample
        return {
            name: decoded_parts(tokenizer, ids.tolist(), (np.arange(len(ids)) >= len(prompt)).tolist())
            for name, ids in zip((CHOSEN, REJECTED), conversations, strict=True)
        }


def entries(request: Request) -> Iterator[Entry]:
    """The pairs whose answers differ within the first `Request.limit` tokens."""
    accounting, limit = request.accounting, request.limit
    for file in request.files():
        forms = fields.preference_fields(file.first, file.name, request.fields)
        for place, record in file:
            with blaming(place):
                found = _tokenised(request, place, record, forms)
            if found is None:
                continue
            prompt, *whole = found
            start = min(common_prefix(prompt, ids) for ids in whole)
            chosen, rejected, length = whole[0][:limit], whole[1][:limit], max(map(len, whole))
            if chosen == rejected:
                reason = f"within the first {limit:,} tokens" if whole[0] != whole[1] else "at all"
                accounting.drop(place, f"the answers do not differ {reason}")
                if whole[0] != whole[1]:
                    accounting.lengths[length] += 1
                continue
            if length > limit:
                accounting.truncate(place, f"longer than {limit:,} tokens")
            rows = prompt[:start], chosen, rejected
            digest = digest_of(prompt if start > len(request.tokenizer.begin) else whole)
            yield Entry(place=place, validation=file.validation, samples=[rows], digest=digest, tokens=length)


def _tokenised(
    request: Request, place: Place, record: Mapping[str, Any], forms: Sequence[tuple[str, ...]]
) -> Tokenised | None:
    """None if the record is dropped."""
    accounting = request.accounting
    readings = [
        read_form(record, form, exact=request.fields is not None, text_only=request.text_only) for form in forms
    ]
    accounting.fields(place, record, {name for reading in readings for name in reading.used})
    ignored = {name for reading in readings for name in reading.ignored}
    replace(readings[0], ignored=ignored).account(accounting, place)
    chosen, rejected = (reading.sample for reading in readings)
    if missing := [form[-1] for form in forms if is_empty(record.get(form[-1]))]:
        accounting.drop(place, f'"{missing[0][:60]}" is missing or empty')
    elif chosen is None or rejected is None:
        accounting.drop(place, readings[0].dropped or readings[1].dropped)
    elif isinstance(chosen, str) and isinstance(rejected, str):
        return _of_texts(chosen, rejected, request.tokenizer)
    elif isinstance(chosen, str) or isinstance(rejected, str):
        raise ValueError("has one answer as text and the other as messages")
    elif is_learned(chosen.turns[0]):
        accounting.drop(place, "no prompt before the answer")
    else:
        return _of_conversations(chosen, rejected, request, place)
    return None


def _of_conversations(chosen: Conversation, rejected: Conversation, request: Request, place: Place) -> Tokenised:
    chosen = request.system_prompts.applied(chosen)
    rejected = request.system_prompts.applied(rejected)
    shared = common_prefix(chosen.turns[:-1], rejected.turns[:-1])
    refuse_marked_parts([*chosen.turns[shared:], *rejected.turns[shared:]])
    notes = list[str]()
    tokenised = _as_generated(chosen, rejected, request.splitter, notes)
    for note in dict.fromkeys(notes):
        request.accounting.note(place, note)
    return tokenised


def _as_generated(chosen: Conversation, rejected: Conversation, splitter: Splitter, notes: list[str]) -> Tokenised:
    """The turns that both have are the prompt. A pair is one sample, so it ends where a conversation would be split."""
    last_answers = (max(k for k, turn in enumerate(each.turns) if is_learned(turn)) for each in (chosen, rejected))
    shared = min(common_prefix(chosen.turns, rejected.turns), *last_answers)
    prompts = list[list[int]]()
    rows = list[list[int]]()
    for conversation in (chosen, rejected):
        turns = [*as_context(conversation.turns[:shared]), *conversation.turns[shared:]]
        sample, *later = splitter.samples(replace(conversation, turns=turns), notes)
        if later:
            notes.append("the chat template rewrites earlier turns, so only the first answers that differ are compared")
        ids, learned = sample.encoded(splitter.template)
        targets = np.flatnonzero(learned).tolist() or [len(ids)]
        prompts.append(ids[: targets[0]].tolist())
        rows.append(ids[: targets[-1] + 1].tolist())
    return prompts[0], rows[0], rows[1]


def _of_texts(chosen: str, rejected: str, tokenizer: Tokenizer) -> Tokenised:
    """Two whole transcripts, whose common beginning is the prompt."""
    end = tokenizer.decode(tokenizer.end)
    texts = (
        chosen[: common_prefix(chosen, rejected)].removesuffix(" "),
        *(t.removesuffix(end) + end for t in (chosen, rejected)),
    )
    prompt, better, worse = ([*tokenizer.begin, *tokenizer.encode(text)] for text in texts)
    return prompt, better, worse
