"""The right answers of an evaluation as their records have them, since tokens may have lost case or characters."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any

from shoal.analysis.evaluation.samples import Samples
from shoal.core.prompts import Prompting
from shoal.core.tasks import task_of
from shoal.data.chat.replies import ParsedReply
from shoal.data.records import Forms, RecordFile, Rules, open_records
from shoal.data.splits import find_splits
from shoal.data.tasks import fields
from shoal.data.tasks.prompts import record_of
from shoal.data.turns import Conversation, is_learned
from shoal.errors import UserError
from shoal.job import Job
from shoal.rewards.judge import references_for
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
    return sorted(
        f"{call.name}({json.dumps(call.arguments, ensure_ascii=False, sort_keys=True, default=str)})"
        for call in reply.tool_calls
    )


def references_of(samples: Samples, questions: Mapping[int, Question], prompting: Prompting) -> list[Reference]:
    """One for each of the `questions`, whose keys are indices of samples."""
    if rewards := samples.job.grpo.rewards:
        return [_of_rewarded_record(record_of(samples.dataset[index]), rewards) for index in questions]
    texts = _answers_in_files(samples, questions)
    return [_reference(prompting, question, texts.get(index)) for index, question in questions.items()]


def _of_rewarded_record(record: dict[str, Any], rewards: Sequence[str]) -> Reference:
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
    """By sample. Empty if this machine has only the tokens."""
    job = samples.job
    data = job.data
    corpus: Any = samples.corpus
    answers = dict[int, str]()
    if data.source != "records" or task_of(job) not in ("causal-lm", "seq2seq", "dpo"):
        return answers
    with suppress(UserError, OSError, ValueError, LookupError):
        origins = corpus.origins(samples.dataset)
        wanted = defaultdict[str, dict[int, int]](dict)
        for index in indices:
            wanted[origins[index].file][origins[index].number] = index
        splits = find_splits(data.files, data.validation, job.base, held_out=data.held_out)
        rules = Rules(rendering=data.rendering, text_only=data.text_only)
        for file in open_records(splits, data.encoding, splits.accounting(), rules):
            if numbers := wanted.get(file.name):
                answers |= {numbers[number]: text for number, text in _last_answers(job, file, numbers).items()}
    return answers


def _last_answers(job: Job, file: RecordFile, numbers: Collection[int]) -> dict[int, str]:
    """Those of the records with these `numbers`."""
    task = task_of(job)
    names = job.data.fields
    if task == "dpo":
        names = fields.preference_fields(file.first, file.name, names)[0]
    elif task == "seq2seq":
        names = names or fields.source_and_target(file.first)
    forms = Forms(file.first, file.name, names, rules=file.rules)
    answers = {}
    for place, record in islice(file, max(numbers)):
        if place.number in numbers and isinstance(conversation := forms.read(record).sample, Conversation):
            turn = next(filter(is_learned, reversed(conversation.turns)))
            answers[place.number] = turn["content"] if task == "seq2seq" else ParsedReply.of(turn).answer
    return answers
