"""The right answers of an evaluation as their records have them, since tokens may have lost case or characters."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any

import numpy as np

from shoal.core.prompts import Prompting
from shoal.core.tasks import task_of
from shoal.data.chat.replies import ParsedReply
from shoal.data.packing import Origins, Packed
from shoal.data.records import Forms, RecordFile, open_records
from shoal.data.splits import find_splits
from shoal.data.tasks import fields
from shoal.data.tasks.prompts import record_of
from shoal.data.turns import Conversation, is_learned
from shoal.errors import UserError
from shoal.evaluation.samples import Samples
from shoal.job import Job
from shoal.rewards.judge import call_texts, calls_for, references_for
from shoal.tasks._base import Question


@dataclass(frozen=True, slots=True)
class Reference:
    """The `accepted` answers to a prompt, if it has any, and the tool calls that belong to them."""

    accepted: Sequence[str]
    calls: Sequence[str] = ()

    @property
    def text(self) -> str:
        return "\n".join([" | ".join(self.accepted), *self.calls]).strip()


def calls_of(reply: ParsedReply) -> list[str]:
    """Its tool calls as texts, which do not depend on the order of calls or arguments."""
    return call_texts({"name": call.name, "arguments": call.arguments} for call in reply.tool_calls)


def references_of(samples: Samples, questions: Mapping[int, Question], prompting: Prompting) -> list[Reference]:
    """One for each of the `questions`, whose keys are indices among those of `samples`."""
    if rewards := samples.job.grpo.rewards:
        return [_of_rewarded_record(record_of(samples.dataset[index]), rewards) for index in questions]
    texts = _answers_in_files(samples, questions)
    return [_reference(prompting, question, texts.get(index)) for index, question in questions.items()]


def _of_rewarded_record(record: dict[str, Any], rewards: Sequence[str]) -> Reference:
    if calls := calls_for("json", record):
        return Reference([""], call_texts(calls))
    if "json" in rewards:  # a list is then one answer
        record.pop("accepted", None)
    return Reference(record.get("accepted") or references_for("exact", record))


def _reference(prompting: Prompting, question: Question, text: str | None) -> Reference:
    """Tokens that hold all of the record's `text` are parsed like the model's, since it may have a template's marks."""
    prompt, tokens = question
    tokenizer = prompting.tokenizer
    reply = prompting.reply(prompt, tokens)
    if text is not None and (prompting.template is None or text.strip() not in tokenizer.decode(tokens)):
        reply = replace(reply, answer=text)
    elif text is None and (unknown := tokenizer.special.get("unk_token")):  # writing that token is never right
        reply = replace(reply, answer=reply.answer.replace(unknown, "\N{REPLACEMENT CHARACTER}"))
    return Reference([reply.answer.strip()], calls_of(reply))


def _answers_in_files(samples: Samples, indices: Collection[int]) -> dict[int, str]:
    """By question. Empty if this machine has only the tokens."""
    job = samples.job
    data = job.data
    corpus: Any = samples.corpus
    answers = dict[int, str]()
    if data.source != "records" or task_of(job) not in ("causal-lm", "seq2seq", "dpo"):
        return answers
    with suppress(UserError, OSError, ValueError, LookupError):
        wanted = _questions_by_record(samples.dataset, corpus.origins(samples.dataset), indices)
        splits = find_splits(data.files, data.validation, job.base, held_out=data.held_out)
        for file in open_records(splits, data.encoding, splits.accounting()):
            for number, texts in _answers_of(job, file, wanted[file.name]).items():
                questions = wanted[file.name][number]
                if len(questions) == len(texts):  # otherwise it is not known which is which
                    answers |= zip(questions, texts, strict=True)
    return answers


def _questions_by_record(dataset: Any, origins: Origins, indices: Collection[int]) -> dict[str, dict[int, range]]:
    """By file and number, all questions of each record that has one of those with these `indices`."""
    samples = dataset.answers[:, 0] if isinstance(dataset, Packed) else np.arange(len(dataset))
    records = np.searchsorted(origins.record_starts(), samples, side="right")
    found = defaultdict[str, dict[int, range]](dict)
    for index in indices:
        place = origins[int(samples[index])]
        found[place.file][place.number] = range(*np.searchsorted(records, [records[index], records[index] + 1]))
    return found


def _answers_of(job: Job, file: RecordFile, numbers: Collection[int]) -> dict[int, list[str]]:
    """The answers that are asked for, of the records with these `numbers`."""
    task = task_of(job)
    names = job.data.fields
    if task == "dpo":
        names = fields.preference_fields(file.first, file.name, names)[0]
    elif task == "seq2seq":
        names = names or fields.source_and_target(file.first)
    forms = Forms(file.first, file.name, names, text_only=job.data.text_only)
    answers = {}
    for place, record in islice(file, max(numbers, default=0)):
        if place.number in numbers and isinstance(conversation := forms.read(record).sample, Conversation):
            turns = [*filter(is_learned, conversation.turns)]
            if task == "dpo" and any("tool_calls" in turn for turn in turns[:-1]):
                continue  # the pair may begin with a call
            texts = [turn["content"] if task == "seq2seq" else ParsedReply.of(turn).answer for turn in turns]
            answers[place.number] = texts if task == "causal-lm" else texts[-1:]
    return answers
