"""Prompts that the model answers by itself. Each keeps its whole record, which rewards may read."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from shoal.data.accounting import Place, is_empty
from shoal.data.content import plain, text_or_json
from shoal.data.records import blaming, digest_of, read_form
from shoal.data.tasks import fields
from shoal.data.tasks.reading import Request
from shoal.data.tasks.store import Entry, Layout, Rows
from shoal.data.tokenizer import Part, Tokenizer
from shoal.data.turns import ASSISTANT, Conversation, is_messages, messages_or_text, read_turns

_PLACEHOLDER = "answer of the model"
"""The name and the text of a field that lets a prompt be read like one with an answer."""


class Prompted(Layout):
    """Rows: the prompt, and the bytes of `record_of`.

    There are no answers yet, so a batch is only for planning and for trials: inputs and targets [B, *`shape`] that
    repeat the prompt.
    """

    rows = 2
    has_template = True
    has_prompts = True
    has_bytes = True
    shape = (1, 1)

    def batch(self, samples: Sequence[Rows], widths: Sequence[int]) -> tuple[Tensor, ...]:
        count, length = self.shape
        ids = torch.from_numpy(np.stack([np.resize(prompt, (count, length + 1)) for prompt, _ in samples]))
        return ids[..., :-1].contiguous(), ids[..., 1:].contiguous()

    def texts(self, sample: Rows, tokenizer: Tokenizer) -> dict[str, list[Part]]:
        record = record_of(sample)
        texts = {"prompt": tokenizer.decode(sample[0].tolist()), "answer": record["answer"]}
        texts["pattern"] = record["pattern"]
        return {label: [(text, False)] for label, text in texts.items() if text}


def record_of(sample: Rows) -> dict[str, Any]:
    """Its ``number`` in its file, its ``prompt`` as text or messages, all other ``columns``, and the right ``answer``
    and a ``pattern``, which may be empty."""
    return json.loads(sample[1].astype(np.uint8).tobytes())


def entries(request: Request) -> Iterator[Entry]:
    """The prompts that leave room for an answer."""
    assert request.template is not None
    for file in request.files():
        form, answer_field = fields.prompt_fields(file.first, file.name, request.fields)
        columns = dict.fromkeys(name for record in file.first for name in record)
        for place, record in file:
            with blaming(place):
                if (reading := _read(request, place, columns | dict(record), form, answer_field)) is None:
                    continue
                conversation, stored = reading
                ids = [*request.template.opening, *request.tokenizer.encode(request.template.prompt(conversation))]
            if len(ids) >= request.limit:
                request.accounting.drop(place, f"the prompt leaves no room within {request.limit:,} tokens")
                request.accounting.lengths[len(ids) + 1] += 1
                continue
            rows = ids, json.dumps(stored, default=str).encode()
            yield Entry(
                place=place, validation=file.validation, samples=[rows], digest=digest_of(ids), tokens=len(ids) + 1
            )


def _read(
    request: Request, place: Place, record: Mapping[str, Any], form: Sequence[str], answer_field: str | None
) -> tuple[Conversation, dict[str, Any]] | None:
    """The conversation to answer, and its `record_of`. None if the record is dropped."""
    request.accounting.fields(place, record, record)
    reading = read_form({**record, _PLACEHOLDER: _PLACEHOLDER}, (*form, _PLACEHOLDER), exact=request.fields is not None)
    reading.account(request.accounting, place)
    if not isinstance(reading.sample, Conversation):
        request.accounting.drop(place, reading.dropped)
        return None
    turns = [*reading.sample.turns[:-1]]
    last_message = turns.pop()["content"] if turns and turns[-1]["role"] == ASSISTANT else ""
    if not turns or all(is_empty(record[name]) for name in form):
        request.accounting.drop(place, "the prompt is missing or empty")
        return None
    messages = [{key: value for key, value in turn.items() if key != "learned"} for turn in turns]
    has_messages = isinstance(messages_or_text(record[form[0]]), list)
    stored = {
        "number": place.number,
        "prompt": messages if has_messages else turns[-1]["content"],
        "answer": last_message if answer_field is None else _answer_text(record[answer_field]),
        "pattern": next((text_or_json(value) for name, value in record.items() if plain(name) == "pattern"), ""),
        "columns": {name: value for name, value in record.items() if name != "prompt"},
    }
    return request.system_prompts.applied(replace(reading.sample, turns=turns)), stored


def _answer_text(value: Any) -> str:
    answer = messages_or_text(value)
    return read_turns(answer)[-1]["content"] if is_messages(answer) else text_or_json(answer)
