"""Records as ``data.rendering = 1`` reads them, so that a run of Shoal 0.1.0 resumes with the tokens that it had.

Nothing here may change. It has one form per file, no beginning-of-text token, and only roles and contents in a turn.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

from shoal.data.chat.sources import FIXED_DATE
from shoal.data.content import text_of
from shoal.data.records.forms import Reading, check_given, unclear
from shoal.data.splits import Splits
from shoal.data.tokenizer import Part, common_prefix
from shoal.data.turns import ASSISTANT, Conversation, Turn, unpacked

_FORMS = (
    *(("text",), ("content",), ("messages",), ("conversations",), ("conversation",)),
    *(("prompt", "completion"), ("prompt", "response"), ("question", "answer"), ("question", "response")),
    *(("instruction", "input", "output"), ("instruction", "output")),
    *(("instruction", "context", "response"), ("instruction", "response")),
)
_ROLES = {"human": "user", "gpt": ASSISTANT, "chatgpt": ASSISTANT, "bot": ASSISTANT, "model": ASSISTANT}


def splits(files: Sequence[Path], *, records: bool) -> Splits:
    """Only a dataset that `datasets` has saved has splits."""
    folders = {path.parent for path in files}

    def is_other(path: Path) -> bool:
        saved = path.suffix == ".arrow" and (path.parent.parent / "dataset_dict.json").is_file()
        return records and saved and path.parent.name != "train" and path.parent.parent / "train" in folders

    skipped = {path: "not the training split" for path in files if is_other(path)}
    return Splits(train=[path for path in files if path not in skipped], skipped=skipped)


class Forms:
    """Reads the fields that the first records of a file have; see `shoal.data.records.forms.Forms`."""

    def __init__(self, first: Sequence[Mapping[str, Any]], name: str, given: Sequence[str] | None = None) -> None:
        there = list(dict.fromkeys(key for record in first for key in record))
        check_given(given, there, name)
        plain = {key.strip().casefold(): key for key in there}
        fits = [tuple(plain[part] for part in form) for form in _FORMS if plain.keys() >= set(form)]
        fits = [form for form in fits if not any(set(form) < set(other) for other in fits)]
        named = [key for key in there if key not in ("", "Unnamed: 0")]
        fits = fits or [(key,) for key in named if any(isinstance(record.get(key), str) for record in first)]
        if given is None and len(fits) != 1:
            raise unclear(there, name)
        self._fields = fits[0] if given is None else tuple(given)

    def read(self, record: Mapping[str, Any]) -> Reading:
        if not (sample := _read(record, self._fields)):
            return Reading(used=self._fields, dropped="a field is missing or empty")
        return Reading(used=self._fields, sample=sample if isinstance(sample, str) else Conversation(sample))


def _read(record: Mapping[str, Any], fields: Sequence[str]) -> str | list[Turn]:
    *asked, last = (record.get(field) for field in fields)
    if not asked:
        last = unpacked(last) if isinstance(last, str) and last.startswith("[{") else last
        return _turns(last) if isinstance(last, list) else _text(last)
    questions = _turns(asked[0]) if isinstance(asked[0], list) else []
    if not questions:
        question = "\n\n".join(filter(None, map(_text, asked)))
        questions = [Turn(role="user", content=question)] if question else []
    answers = _turns(last) if isinstance(last, list) else [Turn(role=ASSISTANT, content=_text(last))]
    return [*questions, *answers] if questions and any(turn["content"] for turn in answers) else []


def _text(value: Any) -> str:
    """Even NaN is text."""
    return str(value) if isinstance(value, float) else text_of(value)


def _turns(given: list[Any]) -> list[Turn]:
    turns: list[Turn] = []
    for each in given:
        role = each.get("role", each.get("from")) if isinstance(each, Mapping) else None
        if not isinstance(role, str):
            raise ValueError('has a message without a role; write each as {"role": "user", "content": "…"}')
        content = each.get("content", each.get("value"))
        if isinstance(content, list):
            content = "".join(_text(part.get("text")) for part in content if isinstance(part, Mapping))
        turns.append(Turn(role=_ROLES.get(role, role), content=_text(content)))
    return turns


class SearchedTemplate:
    """The chat template of the tokenizer in `folder`. Answers are found by searching for their text."""

    opening: tuple[int, ...] = ()

    def __init__(self, folder: Path, files: bytes) -> None:
        self._folder, self._prefix = folder, FIXED_DATE * (b"strftime_now" in files)
        self.digest = hashlib.sha256(self._prefix.encode() + files).hexdigest()[:16]

    @classmethod
    def of(cls, path: Path) -> SearchedTemplate | None:
        """The template of the tokenizer in this file or folder, if it has one."""
        folder = path if path.is_dir() else path.parent
        config, file = folder / "tokenizer_config.json", folder / "chat_template.jinja"
        settings = config.read_bytes() if config.is_file() else b""
        if file.is_file():
            return cls(folder, file.read_bytes() + settings)
        try:
            return cls(folder, settings) if json.loads(settings or b"{}").get("chat_template") else None
        except ValueError, AttributeError:
            return None

    def parts(self, conversation: Conversation, notes: list[str] | None = None) -> list[Part]:
        turns = conversation.turns
        whole, parts, at = self._fill(turns), list[Part](), 0
        for place, turn in enumerate(turns):
            content = turn["content"].strip()
            if turn["role"] != ASSISTANT or not content:
                continue
            start = common_prefix(whole, self._fill(turns[:place], answer=True)) if place else 0
            found = whole.find(content, max(start, at))
            if found < 0:
                raise ValueError(f"has an answer that the tokenizer's chat template changes: {content[:40]!r}")
            start, stop = start if place else found, found + len(content)
            alone = whole if place == len(turns) - 1 else self._fill(turns[: place + 1])
            stop += common_prefix(alone[alone.rfind(content) + len(content) :], whole[stop:])
            parts += [(whole[at:start], False), (whole[start:stop], True)]
            at = stop
        return [*parts, (whole[at:], False)]

    def _fill(self, turns: Sequence[Turn], *, answer: bool = False) -> str:
        tokenizer = self._tokenizer
        try:
            template = self._prefix + tokenizer.get_chat_template()
            return tokenizer.apply_chat_template(
                list(turns), chat_template=template, tokenize=False, add_generation_prompt=answer
            )
        except Exception as error:  # a template may raise anything
            raise ValueError(f"does not fit the tokenizer's chat template ({error})") from error

    @cached_property
    def _tokenizer(self) -> Any:
        from transformers import PreTrainedTokenizerFast

        return PreTrainedTokenizerFast.from_pretrained(self._folder)
