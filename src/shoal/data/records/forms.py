"""Finds the text or the conversation in a record, by the field names of public datasets.

The form is recognised for each record, so a file may mix forms.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from itertools import chain, product, takewhile
from string import ascii_uppercase
from typing import Any

from shoal.data import attachments
from shoal.data.accounting import Accounting, Place, is_empty
from shoal.data.content import MARKS, REASONING, is_flat_list, mark_of, plain, text_of
from shoal.data.records.names import (
    ANSWERS,
    CHOICES,
    CHOSEN,
    CONTEXTS,
    CONVERSATIONS,
    PROMPTS,
    REJECTED,
    SYSTEMS,
    TEXTS,
    is_preference,
    preference_pair,
    side_of,
)
from shoal.data.records.record_fields import SIDE, Fields, Form, by_plain_name
from shoal.data.tokenizer import common_prefix
from shoal.data.turns import (
    ASSISTANT,
    SYSTEM,
    USER,
    Conversation,
    Turn,
    as_context,
    is_learned,
    is_messages,
    json_list,
    oddities,
    parsed,
    read_tools,
    read_turns,
    unpacked,
)
from shoal.errors import UserError

_TIERS: tuple[tuple[Form, ...], ...] = (
    *(((prompt, CHOSEN),) for prompt in (*PROMPTS, *CONVERSATIONS)),
    ((CHOSEN,),),
    (
        *((name,) for name in (*TEXTS, *CONVERSATIONS)),
        *(("prompt", "completion"), ("prompt", "response"), ("instruction", "output"), ("instruction", "response")),
        *(("question", "answer"), ("question", "response")),
    ),
    tuple(product(PROMPTS[:-1], ANSWERS)),
    tuple(product(PROMPTS[-1:], ANSWERS)),
)
"""Known forms. The first tier with a form that fits decides, and must have only one apart from a single text."""
_TOOLS = ("tools", "functions")


@dataclass(frozen=True, slots=True, kw_only=True)
class Reading:
    """What a record holds: a `sample`, or else the reason why it is `dropped`.

    Args:
        used: the fields that were read.
        ignored: keys inside its messages that were not.
        attachments: the fields with images or the like that ``data.text_only`` has left out.
    """

    used: Collection[str] = ()
    ignored: Collection[str] = ()
    attachments: Collection[str] = ()
    sample: str | Conversation | None = None
    dropped: str = ""

    def account(self, accounting: Accounting, place: Place) -> None:
        """Count what was ignored inside the messages, and what looks wrong."""
        for name in sorted(self.ignored):
            accounting.ignore(place, name)
        if isinstance(self.sample, Conversation):
            for note in oddities(self.sample.turns):
                accounting.note(place, note)


class Forms:
    """Reads the records of one file. Of a preference pair, it reads the chosen answer.

    Args:
        first: the file's first records.
        name: the file's name, for errors.
        given, text_only: the job's ``data.fields`` and ``data.text_only``.

    Raises:
        UserError: it is not clear which fields to read, or a given one does not exist.
    """

    def __init__(
        self,
        first: Sequence[Mapping[str, Any]],
        name: str,
        given: Sequence[str] | None = None,
        *,
        text_only: bool = False,
    ) -> None:
        self._text_only = text_only
        there = list(dict.fromkeys(key for record in first for key in record))
        check_given(given, there, name)
        self._name = name
        self._given = None if given is None else without_rejected(given)
        self._guessed = list[list[Form]]()
        if given is None and not any(known_forms(tuple(record)) for record in first):
            self._guessed = [[_guess(first, there, name)]]

    def fitting(self, record: Mapping[str, Any]) -> list[Form]:
        """The forms in which `record` can be read."""
        return fitting(record, self._tiers(record))

    def _tiers(self, record: Mapping[str, Any]) -> list[list[Form]]:
        return [[self._given]] if self._given else known_forms(tuple(record)) or self._guessed

    def read(self, record: Mapping[str, Any]) -> Reading:
        """The sample in `record`.

        Raises:
            ValueError: a value has the wrong type. The text continues a sentence that begins with the record.
            UserError: the record has several forms.
        """
        whole = self.fitting(record)
        if len(whole) > 1:
            raise unclear(list(record), self._name)
        if whole:
            return read_form(record, whole[0], exact=self._given is not None, text_only=self._text_only)
        nearest = max(chain(*self._tiers(record)), key=lambda form: _filled(record, form), default=None)
        if nearest is None:
            return Reading(dropped="no known fields")
        return Reading(used=nearest, dropped=f'"{_missing(record, nearest)[:60]}" is missing or empty')


def without_rejected(given: Sequence[str]) -> Form:
    """The job's ``data.fields``, of a preference pair only with the chosen answer."""
    if not is_preference(given):
        return tuple(given)
    return (*given[:-2], *(name for name in given[-2:] if side_of(name) != REJECTED))


def fitting(record: Mapping[str, Any], tiers: Iterable[Sequence[Form]]) -> list[Form]:
    """The forms of the first tier that `record` fills. A text beside its parts, as in Alpaca, only repeats them."""
    for tier in tiers:
        if whole := [form for form in tier if not _missing(record, form)]:
            return [form for form in whole if not all(plain(name) in TEXTS for name in form)] or whole
    return []


def read_form(record: Mapping[str, Any], form: Form, *, exact: bool = False, text_only: bool = False) -> Reading:
    """The sample in the fields `form` of `record`, with the system prompt, history, tools and marks beside them.

    ``read_form(record, ("prompt", "rejected"))`` reads the other answer of a preference pair.

    Args:
        exact: add no further text to the prompt.
        text_only: the job's ``data.text_only``.

    Raises:
        ValueError: as `Forms.read`.
    """
    fields = Fields(_with_unnested_prompt(record, form), form, exact=exact, text_only=text_only)
    if len(form) == 1:
        answer = unpacked(record.get(form[0]))
        answer = [answer] if is_messages([answer]) else answer
    else:
        answer = fields.messages_or_text(form[-1], ASSISTANT)
    sample: str | Conversation
    if len(form) == 1 and not isinstance(answer, list):
        sample = text_of(answer)
    else:
        turns = _turns(fields, answer)
        variables = parsed(fields.take(("chat_template_kwargs",), always=True)) or {}
        if not isinstance(variables, dict):
            raise ValueError("has chat_template_kwargs that cannot be read as a JSON table")
        tools = read_tools(json_list(fields.take(_TOOLS, always=True) or [], "tools"))
        sample = Conversation(turns, tools, {key: value for key, value in variables.items() if value is not None})
    dropped = marked(record, form, fields.used, conversation=not isinstance(sample, str))
    attached = [] if dropped else fields.attached(is_text=isinstance(sample, str))
    if text_only and (attached or any(attachments.kind_named(n.rpartition(".")[2]) for n in fields.ignored)):
        sample = _without_placeholders(sample)
    if not dropped and isinstance(sample, Conversation) and not any(map(is_learned, sample.turns)):
        dropped = _why_nothing_is_learned(sample, fields.ignored)
    kept = None if dropped else sample
    return Reading(used=fields.used, ignored={*fields.ignored}, attachments=attached, sample=kept, dropped=dropped)


def _with_unnested_prompt(record: Mapping[str, Any], form: Form) -> Mapping[str, Any]:
    """In OpenAI's preference pairs, the prompt is a table of messages and tools."""
    prompt = record.get(form[0])
    if len(form) == 1 or not isinstance(prompt, Mapping) or not is_messages(prompt.get("messages")):
        return record
    return {"tools": prompt.get("tools"), **record, form[0]: prompt["messages"]}


def _without_placeholders(sample: str | Conversation) -> str | Conversation:
    if isinstance(sample, str):
        return attachments.PLACEHOLDER.sub("", sample)
    turns = [turn.copy() for turn in sample.turns]
    for turn in turns:
        if turn["role"] != ASSISTANT:
            turn["content"] = attachments.PLACEHOLDER.sub("", turn["content"])
    return replace(sample, turns=turns)


def _why_nothing_is_learned(conversation: Conversation, ignored: Collection[str]) -> str:
    causes = [*oddities(conversation.turns), *(f'"{name[:60]}" is not read' for name in sorted({*ignored}))]
    return "no assistant message to learn" + (f", and {causes[0]}" if causes else "")


def _turns(fields: Fields, answer: Any) -> list[Turn]:
    """The system prompt, the history, the prompt and the answer."""
    prompt, last = _prompt(fields, _asked(fields.form)), fields.form[-1]
    if isinstance(answer, list):
        turns = _continued(prompt, fields.turns(last, answer))
        pair = preference_pair(tuple(fields.record))
        if pair is not None and last in pair:  # their common start is the prompt
            rival = unpacked(fields.record[pair[1 - pair.index(last)]])
            shared = min(_shared(read_turns(rival, text_only=True), turns), len(turns) - 1) if is_messages(rival) else 0
            turns = [*as_context(turns[:shared]), *turns[shared:]]
    else:
        turns = [*as_context(prompt), Turn(role=ASSISTANT, content=text_of(answer))]
        if reasoning := _optional_text(fields, REASONING):
            turns[-1]["reasoning_content"] = reasoning
    system = list(takewhile(lambda turn: turn["role"] == SYSTEM, turns))
    turns = [*as_context(_history(fields)), *turns[len(system) :]]
    if not system and (text := _optional_text(fields, SYSTEMS)):
        system = [Turn(role=SYSTEM, content=text)]
    return [*system, *turns]


def _continued(prompt: Sequence[Turn], answer: Sequence[Turn]) -> list[Turn]:
    """The prompt and the answer, which in some datasets is the whole conversation again."""
    if _shared(prompt, answer) == len(prompt):
        return [*as_context(prompt), *answer[len(prompt) :]]
    if answer and answer[0]["role"] in (SYSTEM, USER) and prompt[-1]["role"] == USER:
        return list(answer)
    return [*as_context(prompt), *answer]


def _asked(form: Form) -> list[str]:
    return [name for name in form[:-1] if plain(name) not in SIDE]


def _prompt(fields: Fields, asked: Sequence[str]) -> list[Turn]:
    """A context follows an instruction, as in Alpaca and Dolly, and precedes a question."""
    values = [fields.messages_or_text(name, USER) for name in asked]
    values[1:] = map(_list_as_lines, asked[1:], values[1:], strict=False)
    turns = list[Turn]()
    if values and isinstance(values[0], list):
        turns = fields.turns(asked[0], values.pop(0))
    later = zip(asked[len(asked) - len(values) :], values, strict=True)
    texts = [_text_in_prompt(fields, name, value) for name, value in later]
    if texts and not turns:
        contexts = [_optional_text(fields, (name,)) for name in CONTEXTS]
        texts = [*texts, *contexts] if plain(asked[0]) == "instruction" else [*contexts, *texts]
    question = "\n\n".join(filter(None, texts))
    return turns + [Turn(role=USER, content=question)] * bool(question)


def _text_in_prompt(fields: Fields, name: str, value: Any) -> str:
    text = fields.text_of_parts(name, fields.record.get(name)) if isinstance(value, list) else None
    return text_of(value) if text is None else text


def _list_as_lines(name: str, value: Any) -> Any:
    """A list of texts or numbers with one on each line, and choices with their letters. Other values are unchanged."""
    if not is_flat_list(value):
        return value
    if plain(name.partition(".")[0]) in CHOICES and len(value) <= len(ascii_uppercase):
        return "\n".join(f"{letter}. {item}" for letter, item in zip(ascii_uppercase, value, strict=False))
    return "\n".join(map(str, value))


def _optional_text(fields: Fields, names: Sequence[str]) -> str:
    """The text of the first of these fields. A list of texts is joined; other values are left unused."""
    before = set(fields.used)
    value = fields.take(names)
    if (text := fields.text_of_parts(min(fields.used - before, default=names[0]), value)) is not None:
        return text
    if isinstance(value, list) and all(isinstance(each, str) for each in value):
        return "\n\n".join(value)
    if isinstance(value, list | dict | bool | bytes):
        fields.used = before
        return ""
    return "" if value is None else str(value)


def _history(fields: Fields) -> list[Turn]:
    """Earlier turns: messages, or pairs of a prompt and its answer."""
    history = parsed(fields.take(("history",))) or []
    if is_messages(history):
        return fields.turns("history", history)
    if not (isinstance(history, list) and all(isinstance(pair, list | tuple) and len(pair) == 2 for pair in history)):
        raise ValueError("has a history that is neither messages nor pairs of a prompt and an answer")
    roles = (USER, ASSISTANT)
    return [Turn(role=role, content=text_of(text)) for pair in history for role, text in zip(roles, pair, strict=True)]


def _shared(one: Sequence[Turn], other: Sequence[Turn]) -> int:
    """The number of equal turns at the start of both."""
    return common_prefix(as_context(one), as_context(other))


def marked(record: Mapping[str, Any], form: Sequence[str], used: set[str], *, conversation: bool) -> str:
    """The reason to drop a record that is marked as not to be learned; otherwise empty. Marks are added to `used`.

    A ``label`` is a mark only beside an answer, and only as true or false. Otherwise it is a class.
    """
    names = by_plain_name(tuple(record))
    for wanted in MARKS:
        name = names.get(wanted)
        if name is None or name in form or (mark := mark_of(record[name])) is None:
            continue
        if wanted == "label" and not (conversation and plain(str(record[name])) in ("true", "false")):
            continue
        used.add(name)
        if not mark:
            return f'marked by "{name}" as not to be learned'
    return ""


def _missing(record: Mapping[str, Any], form: Form) -> str:
    """The field that `record` lacks for this form; empty if there is none."""
    asked = _asked(form)
    if asked and not _filled(record, asked):
        names = by_plain_name(tuple(record))
        if plain(asked[0]) != "instruction" or is_empty(record.get(names.get("input", ""))):
            return asked[0]
    return form[-1] if is_empty(record.get(form[-1])) else ""


def _filled(record: Mapping[str, Any], names: Iterable[str]) -> int:
    return sum(not is_empty(record.get(name)) for name in names)


@lru_cache(maxsize=256)
def known_forms(keys: tuple[str, ...]) -> list[list[Form]]:
    """The known forms that a record with these keys may have, by tier."""
    names = by_plain_name(keys)
    tiers = [[tuple(map(names.__getitem__, form)) for form in tier if names.keys() >= {*form}] for tier in _TIERS]
    return [tier for tier in tiers if tier]


def _guess(first: Sequence[Mapping[str, Any]], there: Sequence[str], name: str) -> Form:
    """The only field with messages, or the only text field beside numbers."""
    values = {key: [record.get(key) for record in first] for key in there if key not in ("", "Unnamed: 0")}
    fits = [key for key in values if any(is_messages(unpacked(value)) for value in values[key])]
    fits = fits or [key for key in values if any(isinstance(value, str | list | dict) for value in values[key])]
    if len(fits) != 1 or side_of(fits[0]) == REJECTED:
        raise unclear(there, name)
    return (fits[0],)


def check_given(given: Sequence[str] | None, there: Sequence[str], name: str) -> None:
    """Raise a `UserError` unless the file `name`, which has the fields `there`, has all of ``data.fields``."""
    for field in given or ():
        if field not in there:
            raise UserError(f"{name} has no such field", key="data.fields", value=field, hint=f"it has {_list(there)}")


def unclear(there: Sequence[str], name: str) -> UserError:
    """The error that asks for ``data.fields``."""
    hint = 'write fields = ["…"] for a text or messages field, or fields = ["…", "…"] for a prompt and an answer'
    problem = f"{name} has {_list(there) or 'no fields'}, and it is not clear which to train on"
    return UserError(problem, key="data.fields", hint=hint)


def _list(names: Sequence[str]) -> str:
    return ", ".join(json.dumps(name, ensure_ascii=False)[:40] for name in names[:20])
