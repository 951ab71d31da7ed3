"""Loads the corpus of a text task from the job's files, or from the token file that a host has sent."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from shoal.data import stdlib, text, tokens
from shoal.data.accounting import Accounting
from shoal.data.chat import load_template
from shoal.data.chat.formatted import FormattingOnce
from shoal.data.records.system_prompts import SystemPrompts
from shoal.data.records.template_usage import UsageCounter, Variables, read_with_variables
from shoal.data.splits import Splits, find_splits
from shoal.data.tasks import labelled, masked, preferences, prompts, seq2seq, store
from shoal.data.tasks.reading import Request
from shoal.data.tasks.store import Entry, Layout, SequenceCorpus
from shoal.data.tokenizer import Tokenizer, load_tokenizer
from shoal.errors import UserError

FORMAT = 7
"""Cache version. Increase it when the same files would give other rows, another split or another accounting."""
TEXT_TASKS: Mapping[str, tuple[Callable[[Request], Iterator[Entry]], type[Layout]]] = {
    "classification": (labelled.entries, labelled.Labelled),
    "dpo": (preferences.entries, preferences.Preferred),
    "grpo": (prompts.entries, prompts.Prompted),
    "masked-lm": (masked.entries, masked.Masked),
    "seq2seq": (seq2seq.entries, seq2seq.Answered),
}
SHORTEST = 8
"""The least ``data.sequence``: special tokens must leave room for text."""


def load_sequences(
    task: str,
    *,
    source: str,
    files: Sequence[str],
    validation: Sequence[str] | None,
    tokenizer: str,
    sequence: int,
    held_out: float,
    base: Path,
    encoding: str | None,
    fields: Sequence[str] | None,
    template: str | None,
    saved_labels: Sequence[str] = (),
    labels: Sequence[str] | None = None,
    system: str | None = None,
    variables: Variables = None,
    text_only: bool = False,
) -> SequenceCorpus:
    """The corpus for one of `TEXT_TASKS`, from the cache or written there first. Arguments as for `shoal.data.load`.

    Args:
        saved_labels: the classes that the model was saved with.
        labels: the job's ``data.labels``.

    Raises:
        UserError: the source does not suit the task, or the files or the tokenizer cannot be used.
    """
    entries, layout = TEXT_TASKS[task]
    load = partial(load_tokenizer, tokenizer, base)
    if source == "tokens":
        return _received(base / files[0], task, load)
    _check(task, source, tokenizer, sequence, fields, template)
    if system is not None and not layout.has_prompts:
        raise UserError(f'the task "{task}" has no prompts', key="data.system", hint="leave it out")
    records = source == "records"
    words = load()
    if source == "stdlib":
        splits = Splits(train=stdlib.sources())
    else:
        splits = find_splits(files, validation, base, held_out=held_out, records=records)
        if not records:
            splits.check_texts(encoding)
    settings = {"task": task, "vocab": words.vocab, "pad": 0}
    if layout.has_bytes:
        settings["separator"] = 256  # at least
    if layout.has_template:
        renderer = load_template(template, words, base)
        limit = sequence
    else:
        renderer = None
        settings |= _special_tokens(words)
        limit = min(sequence, words.transformers.model_max_length)  # type: ignore[attr-defined]
    if task == "grpo" and variables == "auto":
        variables = None  # prompts alone do not show whether the model should reason

    def write(path: Path) -> None:
        read_with_variables(partial(write_entries, path), variables, renderer)

    def write_entries(path: Path, usage: UsageCounter) -> None:
        accounting = splits.accounting("record" if records else "window")
        request = Request(
            splits=splits,
            records=records,
            encoding=encoding,
            fields=fields,
            tokenizer=words,
            template=None if renderer is None else FormattingOnce(renderer),
            limit=limit,
            text_only=text_only,
            accounting=accounting,
            system_prompts=SystemPrompts(system, usage),
        )
        share = 0.0 if splits.validation else held_out
        store.write(
            path,
            entries(request),
            accounting,
            settings=settings,
            held_out=share,
            saved_labels=saved_labels,
            alias=splits.alias,
            labels=labels,
            defaults=request.system_prompts.to_json,
        )

    key = (FORMAT, task, source, words.digest, renderer and renderer.digest, float(held_out), encoding, fields, system)
    key += (text_only, variables or None, [*saved_labels], *(labels or ()))
    rows = _cached_records(splits, key, limit, write) if records else text.cached(splits, (*key, limit), write)
    corpus = SequenceCorpus(rows, layout, lambda: words, splits.unalias)
    corpus.accounting.warn()
    return corpus


def _cached_records(
    splits: Splits, key: tuple[object, ...], limit: int, write: Callable[[Path], None]
) -> tokens.Tokens:
    """As `text.cached`. Records that the limit has not cut are the same under any other limit that holds them."""
    with suppress(OSError):
        rows = tokens.read(text.cache_path(splits, (*key, "uncut")))
        if rows is not None and _is_uncut(rows, limit):
            return rows
    rows = text.cached(splits, (*key, limit), write)
    if _is_uncut(rows, limit):
        with suppress(OSError):
            os.link(rows.path, text.cache_path(splits, (*key, "uncut")))
    return rows


def _is_uncut(rows: tokens.Tokens, limit: int) -> bool:
    accounting = Accounting.from_json(rows.about["accounting"])
    dropped_for_length = any(reason.endswith(" tokens") and reason != "no tokens" for reason in accounting.dropped)
    return accounting.length(1.0) <= limit and not accounting.truncated and not dropped_for_length


def _check(
    task: str, source: str, tokenizer: str, sequence: int, fields: Sequence[str] | None, template: str | None
) -> None:
    layout = TEXT_TASKS[task][1]
    if source != "records" and layout.needs_records:
        hint = 'write source = "records" for a table or JSON Lines, or name another model.task'
        raise UserError(f'the task "{task}" needs records', key="data.source", value=source, hint=hint)
    if fields is not None and source != "records":
        raise UserError("applies only to records", key="data.fields", value=fields, hint='write source = "records"')
    if template is not None and not layout.has_template:
        raise UserError(
            f'the task "{task}" has no chat template', key="data.template", value=template, hint="leave it out"
        )
    if tokenizer == "bytes" and not layout.has_template:
        hint = "name the model's tokenizer, or leave it out to use that of model.pretrained"
        raise UserError(f'the task "{task}" needs special tokens', key="data.tokenizer", value=tokenizer, hint=hint)
    if sequence < SHORTEST:
        raise UserError(
            "too short for this task", key="data.sequence", value=sequence, hint=f"write {SHORTEST} or more"
        )


def _special_tokens(tokenizer: Tokenizer) -> dict[str, Any]:
    """A decoder's tokenizer often has no padding token, and then the end token pads. XLNet reads its last position."""
    words: Any = tokenizer.transformers  # type: ignore[attr-defined]
    return {
        "pad": next(each for each in (words.pad_token_id, *tokenizer.end, 0) if each is not None),
        "pads_left": words.padding_side == "left" and words.cls_token is not None,
        "mask": words.mask_token_id,
        "special": sorted(words.all_special_ids),
    }


def _received(path: Path, task: str, tokenizer: Callable[[], Tokenizer]) -> SequenceCorpus:
    """The corpus in a token file, which fixes the held-out split."""
    rows = tokens.read(path)
    try:
        if rows is None or rows.about["settings"]["task"] != task:
            raise ValueError(path)
        corpus = SequenceCorpus(rows, TEXT_TASKS[task][1], tokenizer)
        corpus.train.batch([0])
    except (LookupError, TypeError, ValueError, AttributeError) as error:
        problem = f'not a Shoal token file for the task "{task}"'
        hint = 'write source = "records" and name the records'
        raise UserError(problem, key="data.files", value=str(path), hint=hint) from error
    return corpus
