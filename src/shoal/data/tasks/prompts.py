"""Prompts that the model answers by itself. Each keeps its whole record, which rewards may read."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from shoal.data import formats
from shoal.data.accounting import Place, is_empty
from shoal.data.content import REASONING, is_flat_list, plain, text_or_json
from shoal.data.formats import separated
from shoal.data.records import blaming, digest_of, read_form
from shoal.data.records.names import CHOICES
from shoal.data.records.number_columns import NumberColumns
from shoal.data.tasks import fields
from shoal.data.tasks.reading import Request
from shoal.data.tasks.store import Entry, Layout, Rows
from shoal.data.tokenizer import Part, Tokenizer
from shoal.data.turns import ASSISTANT, Conversation, Turn, is_messages, messages_or_text, parsed, read_turns

Record = dict[str, Any]
"""See `record_of`."""
MEASURED = 1000
"""Records whose answers are tokenised to estimate their lengths."""
_FOOTER = re.compile(r"(grand |sub)?totals?:?|```", re.IGNORECASE)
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


def record_of(sample: Rows) -> Record:
    """Its ``number`` in its file, its ``prompt`` as text or messages, all other ``columns``, and the right ``answer``
    and a ``pattern``, which may be empty. If the answer is a list, ``accepted`` has its items. If it has tool
    calls, ``calls`` has the ``name`` and ``arguments`` of each."""
    return json.loads(sample[1].astype(np.uint8).tobytes())


def tools_of(record: Record) -> list[Any]:
    """The schemas of the tools that its prompt offers."""
    listed = (parsed(value) for name, value in record["columns"].items() if plain(name) in ("tools", "functions"))
    return [tool for tools in listed if isinstance(tools, list) for tool in tools if isinstance(tool, dict)]


def question_of(record: Record) -> str:
    """The prompt's text, or that of its last message."""
    prompt = record["prompt"]
    return prompt if isinstance(prompt, str) else prompt[-1]["content"]


def described(record: Record) -> str:
    """Names it in a message."""
    return f"record {record['number']} ({question_of(record)[:60]!r})"


def sampled_records(dataset: Any, count: int) -> list[Record]:
    """At most `count` records, the same ones each time."""
    indices = np.random.default_rng(0).choice(len(dataset), min(count, len(dataset)), replace=False)
    return [record_of(dataset[index]) for index in sorted(indices.tolist())]


def answer_lengths(corpus: Any) -> list[int]:
    """The tokens that some records' answers need, with an end token. A worked solution beside an answer counts."""
    lengths = []
    for record in sampled_records(corpus.train, MEASURED):
        worked = [value for name, value in record["columns"].items() if plain(name) in ("solution", *REASONING)]
        texts = [text for text in (*record.get("accepted", [record["answer"]]), *worked) if isinstance(text, str)]
        texts += [json.dumps(record["calls"])] if "calls" in record else []
        lengths.append(len(corpus.encode(max(texts, key=len))) + 1)
    return lengths


def entries(request: Request) -> Iterator[Entry]:
    """The prompts that leave room for an answer."""
    assert request.template is not None
    for file in request.files():
        form, answer_field = fields.prompt_fields(file.first, file.name, request.fields)
        columns = dict.fromkeys(name for record in file.first for name in record)
        numbers = NumberColumns()
        is_csv = formats.reader(file.document.path) is separated.read
        if is_csv:
            numbers.scan(file, request.accounting, texts=form, answer=answer_field)
        source = _Source(form=form, answer=answer_field, numbers=numbers, is_csv=is_csv)
        for place, record in file:
            with blaming(place):
                if (reading := _read(request, place, columns | dict(record), source)) is None:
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


@dataclass(frozen=True, slots=True, kw_only=True)
class _Source:
    """How the records of a file are read: the fields of the prompt, and that of the answer."""

    form: Sequence[str]
    answer: str | None
    numbers: NumberColumns
    is_csv: bool


def _read(
    request: Request, place: Place, columns: Mapping[str, Any], source: _Source
) -> tuple[Conversation, Record] | None:
    """The conversation to answer, and its `record_of`. None if the record is dropped.

    Further fields count neither as used nor as ignored, because that depends on the rewards.
    """
    form = source.form
    named = [*form] if source.answer is None else [*form, source.answer]
    record = dict.fromkeys(named) | fields.with_nested(columns, named)
    answered = {**record, _PLACEHOLDER: _PLACEHOLDER}
    reading = read_form(answered, (*form, _PLACEHOLDER), exact=request.fields is not None, text_only=request.text_only)
    used = {name: value for name, value in record.items() if name in named or name in reading.used}
    request.accounting.fields(place, used, used)
    for name in reading.attachments:
        request.accounting.ignore(place, name)
    reading.account(request.accounting, place)
    if not isinstance(reading.sample, Conversation):
        request.accounting.drop(place, reading.dropped)
        return None
    turns = [*reading.sample.turns[:-1]]
    last_turns = [turns.pop()] if turns and turns[-1]["role"] == ASSISTANT else []
    last_message = "".join(turn["content"] for turn in last_turns)
    if not turns or all(is_empty(record[name]) for name in form):
        request.accounting.drop(place, "the prompt is missing or empty")
        return None
    if source.is_csv and _FOOTER.fullmatch(turns[-1]["content"].strip()):
        request.accounting.drop(place, "a row of totals, or the end of a code block")
        return None
    messages = [{key: value for key, value in turn.items() if key != "learned"} for turn in turns]
    has_messages = isinstance(messages_or_text(record[form[0]]), list)
    answer = last_message if source.answer is None else source.numbers.text(source.answer, record[source.answer])
    if any(_is_index_of(answer, record[name]) for name in form if plain(name) in CHOICES):
        request.accounting.note(place, "the choices are shown with letters, but the answer is a number")
    stored = {
        "number": place.number,
        "prompt": messages if has_messages else turns[-1]["content"],
        "answer": last_message if source.answer is None else _answer_text(answer, text_only=request.text_only),
        "pattern": next((text_or_json(value) for name, value in record.items() if plain(name) == "pattern"), ""),
        "columns": {name: source.numbers.value(name, value) for name, value in columns.items() if name != "prompt"},
    }
    if accepted := _accepted_answers(answer, is_csv=source.is_csv):
        stored["accepted"] = accepted
    answer_turns = last_turns if source.answer is None else _answer_turns(answer, text_only=request.text_only)
    if calls := _calls_in(answer_turns):
        stored["calls"] = calls
    return request.system_prompts.applied(replace(reading.sample, turns=turns)), stored


def _answer_text(value: Any, *, text_only: bool) -> str:
    turns = _answer_turns(value, text_only=text_only)
    return turns[-1]["content"] if turns else text_or_json(messages_or_text(value))


def _answer_turns(value: Any, *, text_only: bool) -> list[Turn]:
    answer = messages_or_text(value)
    return read_turns(answer, text_only=text_only) if is_messages(answer) else []


def _calls_in(turns: Sequence[Turn]) -> list[dict[str, Any]]:
    """Those of the first turn, which is the one that the prompt asks for."""
    return [call["function"] for turn in turns[:1] for call in turn.get("tool_calls", ())]


def _accepted_answers(answer: Any, *, is_csv: bool) -> list[str]:
    """The items of a list. In a CSV file they must be quoted, since [0, 1] may be an interval."""
    if is_csv and isinstance(answer, str) and answer.startswith(("['", '["')):
        answer = parsed(answer)
    return [str(item) for item in answer if not is_empty(item)] if is_flat_list(answer) else []


def _is_index_of(answer: Any, choices: Any) -> bool:
    return is_flat_list(choices) and str(answer).isdigit() and str(answer) not in map(str, choices)
