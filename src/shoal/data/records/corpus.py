"""The corpus of a causal language model from records. Each record is a sample: a text or a conversation."""

from __future__ import annotations

from array import array
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from shoal.data import text, tokens
from shoal.data.accounting import Accounting
from shoal.data.packing import MARKS, Marking, Origins, Packing
from shoal.data.records import forms, legacy
from shoal.data.records.files import RecordFile, blaming, digest_of, hold_out, open_records
from shoal.data.records.system_prompts import SystemPrompts
from shoal.data.splits import Splits
from shoal.data.text import TextCorpus
from shoal.data.tokenizer import RENDERING, Part, Tokenizer
from shoal.data.turns import Conversation

FORMAT = 8
"""Cache version. Increase it when the same records would give other tokens, another split or another accounting."""


class Renderer(Protocol):
    """The part of a `shoal.data.chat.Template` that this corpus needs."""

    digest: str
    opening: tuple[int, ...]

    def parts(self, conversation: Conversation, notes: list[str] | None = None) -> list[Part]: ...


def load_records(
    splits: Splits,
    *,
    tokenizer: Tokenizer,
    template: Renderer,
    sequence: int,
    held_out: float,
    encoding: str | None = None,
    fields: Sequence[str] | None = None,
    pack: Packing = True,
    rendering: int = RENDERING,
    system: str | None = None,
) -> TextCorpus:
    """The corpus of the records in `splits`. Tokens and accounting are read from the cache, or written there first.

    Without validation files, about the share `held_out` of the records is held out, chosen by a hash of their content.

    Args:
        encoding: the fallback encoding; see `shoal.data.documents`.
        fields: the fields to read; None detects them by name.
        pack: whether samples share windows; see `shoal.data.packing`.
        rendering: the job's ``data.rendering``.
        system: the system prompt of conversations that have none.

    Raises:
        UserError: a file cannot be read, the fields to train on are ambiguous, or nothing is left to learn.
    """

    def write(path: Path) -> None:
        accounting = splits.accounting()
        files = open_records(splits, encoding, accounting)
        reader = legacy.Forms if rendering == 1 else forms.Forms
        samples = _Samples([(file, reader(file.first, file.name, fields)) for file in files], accounting)
        held = samples.survey(0.0 if splits.validation else held_out)
        marking, origins = Marking(tokenizer, template.opening), (Origins(), Origins())
        system_prompts = SystemPrompts(system)
        writer = _Writer(tokenizer, template, rendering, system_prompts)
        train = samples.rendered(~held, writer, origins[0])
        apart = samples.rendered(held, writer, origins[1])

        def about() -> dict[str, Any]:
            for each in (accounting, *origins):
                each.rename(splits.alias)
            counted = {"accounting": accounting.to_json(), "origins": [origin.to_json() for origin in origins]}
            return {"vocab": tokenizer.vocab, "begin": tokenizer.begin, "system": system_prompts.usual(), **counted}

        tokens.write(path, train, apart, marking, about, marks=MARKS)

    key = (FORMAT, "records", rendering, tokenizer.digest, template.digest, float(held_out), encoding, fields, system)
    found = text.cached(splits, key, write)
    corpus = TextCorpus(found, tokenizer=tokenizer, sequence=sequence, pack=pack, splits=splits)
    return text.checked(corpus, held_out, validation=bool(splits.validation))


class _Writer:
    """Turns a sample into parts."""

    def __init__(self, tokenizer: Tokenizer, template: Renderer, rendering: int, system_prompts: SystemPrompts) -> None:
        self._template = template
        self._always_ends = rendering == 1
        self._system_prompts = system_prompts
        self._end = tokenizer.decode(tokenizer.end)

    def __call__(self, sample: str | Conversation, notes: list[str]) -> list[Part]:
        if isinstance(sample, Conversation):
            return self._template.parts(self._system_prompts.applied(sample), notes)
        end = "" if sample.endswith(self._end) and not self._always_ends else self._end
        return [(sample + end, True)]


class _Samples:
    """The samples in some files. They are read three times, so that memory does not grow with their size."""

    def __init__(self, files: Sequence[tuple[RecordFile, forms.Forms | legacy.Forms]], accounting: Accounting) -> None:
        self._files, self._accounting = files, accounting

    def survey(self, share: float) -> NDArray[np.bool_]:
        """Count fields and dropped records, and return a mask of the held-out samples."""
        accounting, digests, validation = self._accounting, array("Q"), 0
        trained: NDArray[np.uint64] | None = None
        for file, reader in self._files:
            if file.validation and trained is None:
                trained = np.sort(np.array(digests, np.uint64))
            for place, record in file:
                with blaming(place):
                    reading = reader.read(record)
                accounting.fields(place, record, reading.used)
                reading.account(accounting, place)
                if (sample := reading.sample) is None:
                    accounting.drop(place, reading.dropped)
                    continue
                digest = digest_of(sample if isinstance(sample, str) else sample.turns)
                if trained is None:
                    digests.append(digest)
                    continue
                validation += 1
                if digest in trained[np.searchsorted(trained, np.uint64(digest)) :][:1].tolist():
                    accounting.note(place, "in both the validation and the training data")
        return np.concatenate([hold_out(digests, share), np.ones(validation, np.bool_)])

    def rendered(self, chosen: NDArray[np.bool_], write: _Writer, origins: Origins) -> Iterator[list[list[Part]]]:
        """The chosen samples as `tokens.write` takes them: documents of one piece."""
        wanted = iter(chosen)
        for file, reader in self._files if chosen.any() else ():
            for place, record in file:
                if (sample := reader.read(record).sample) is None or not next(wanted):
                    continue
                notes = list[str]()
                with blaming(place):
                    parts = write(sample, notes)
                for note in dict.fromkeys(notes):
                    self._accounting.note(place, note)
                if any(text for text, _ in parts):
                    origins.append(place)
                    yield [parts]
                else:
                    self._accounting.drop(place, "the chat template renders it as nothing")
