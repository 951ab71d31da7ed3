"""The corpus of a causal language model from records. A record is a text or a conversation.

It gives one sample, unless its template rewrites earlier turns; see `shoal.data.chat.samples`.
"""

from __future__ import annotations

import tempfile
from array import array
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from shoal.data import text, tokens
from shoal.data.accounting import Accounting, Place
from shoal.data.chat import Template
from shoal.data.chat.formatted import FormattingOnce
from shoal.data.chat.round_trip import CheckedSplitter
from shoal.data.chat.samples import Sample, horizon_for
from shoal.data.packing import MARKS, Marking, Origins, Packing
from shoal.data.records.closings import with_learned_closings
from shoal.data.records.files import RecordFile, blaming, digest_of, hold_out, open_records
from shoal.data.records.forms import Forms
from shoal.data.records.marked_parts import with_context
from shoal.data.records.spool import Spool
from shoal.data.records.system_prompts import SystemPrompts
from shoal.data.records.template_usage import UsageCounter, Variables, read_with_variables
from shoal.data.splits import Splits
from shoal.data.text import TextCorpus
from shoal.data.tokenizer import Tokenizer
from shoal.data.turns import Conversation, Turn
from shoal.utils import progress

FORMAT = 12
"""Cache version. Increase it when the same records would give other tokens, another split or another accounting."""


def load_records(
    splits: Splits,
    *,
    tokenizer: Tokenizer,
    template: Template,
    sequence: int,
    held_out: float,
    encoding: str | None = None,
    fields: Sequence[str] | None = None,
    pack: Packing = True,
    system: str | None = None,
    variables: Variables = None,
    text_only: bool = False,
) -> TextCorpus:
    """The corpus of the records in `splits`. Tokens and accounting are read from the cache, or written there first.

    Without validation files, about the share `held_out` of the records is held out, chosen by a hash of their content.

    Args:
        encoding: that of the files; see `shoal.data.decoding`.
        fields: the fields to read; None detects them by name.
        pack: whether samples share windows; see `shoal.data.packing`.
        text_only: the job's ``data.text_only``.
        system: the system prompt of conversations that have none.
        variables: the job's ``data.variables``.

    Raises:
        UserError: a file cannot be read, the fields to train on are ambiguous, or nothing is left to learn.
    """

    horizon = horizon_for(sequence)

    def write(path: Path, usage: UsageCounter) -> None:
        accounting = splits.accounting()
        files = open_records(splits, encoding, accounting)
        readers = [(file, Forms(file.first, file.name, fields, text_only=text_only)) for file in files]
        system_prompts = SystemPrompts(system, usage)
        samples = _Samples(accounting, _Writer(template, system_prompts, horizon))
        path.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=path.parent) as file, ThreadPoolExecutor(1, "tokenizer") as executor:
            spool = Spool(file, Marking(tokenizer, template.opening), executor)
            for rendered in progress.counted(samples.rendered(readers), "tokenising records"):
                for sample in rendered:
                    spool.add(sample)
            spool.finish()
            train, held = samples.split(0.0 if splits.validation else held_out)
            origins = samples.origins(train), samples.origins(held)
            for each in (accounting, *origins):
                each.rename(splits.alias)
            about = {"vocab": tokenizer.vocab, "begin": tokenizer.begin, **system_prompts.to_json()}
            about |= {"accounting": accounting.to_json(), "origins": [origin.to_json() for origin in origins]}
            writer = tokens.Verbatim(tokenizer.vocab)
            training = with_learned_closings(spool.chosen(train), template)
            tokens.write(path, [training], [spool.chosen(held)], writer, about, marks=MARKS)

    key = (FORMAT, "records", tokenizer.digest, template.digest, float(held_out), encoding, fields, system)
    key += (variables or None, text_only, horizon)
    found = text.cached(splits, key, lambda path: read_with_variables(partial(write, path), variables, template))
    corpus = TextCorpus(found, tokenizer=tokenizer, sequence=sequence, pack=pack, splits=splits)
    return text.checked(corpus, held_out, validation=bool(splits.validation))


class _Writer:
    """Renders a text or a conversation as samples."""

    def __init__(self, template: Template, system_prompts: SystemPrompts, horizon: int) -> None:
        self._splitter = CheckedSplitter(FormattingOnce(template), horizon)
        self._system_prompts = system_prompts
        self._end = template.tokenizer.decode(template.tokenizer.end)

    def __call__(self, sample: str | Conversation, notes: list[str]) -> list[Sample]:
        if isinstance(sample, str):
            return [Sample([(sample.removesuffix(self._end) + self._end, True)])]
        samples = self._splitter.samples(self._system_prompts.applied(sample), notes)
        return _without_context(samples, sample.turns) if any("context" in turn for turn in sample.turns) else samples


def _without_context(samples: Sequence[Sample], turns: Sequence[Turn]) -> list[Sample]:
    """`samples` in which the marked parts of `turns` are not learned."""
    marked = with_context([[*sample.parts] for sample in samples], turns)
    return [
        replace(sample, parts=parts) if parts[-1:] == sample.parts[-1:] else Sample(parts)
        for sample, parts in zip(samples, marked, strict=True)
    ]


class _Samples:
    """The samples in some files, which are read once. A few bytes of each are kept, to split them afterwards."""

    def __init__(self, accounting: Accounting, write: _Writer) -> None:
        self._accounting = accounting
        self._write = write
        self._digests = array("Q")
        """Of the records in the training files."""
        self._sorted_digests: NDArray[np.uint64] | None = None
        self._counts = array("H")
        """The samples of each of those records, and then of those in the validation files."""
        self._copies = dict[int, Place]()
        """The validation records that are also training records, by their position in `_counts`."""
        self._origins = Origins()

    def rendered(self, files: Sequence[tuple[RecordFile, Forms]]) -> Iterator[list[Sample]]:
        """The samples of each record. Fields, notes and dropped records are counted."""
        accounting = self._accounting
        for file, reader in files:
            for place, record in file:
                notes = list[str]()
                with blaming(place):
                    reading = reader.read(record)
                    rendered = [] if reading.sample is None else self._write(reading.sample, notes)
                accounting.fields(place, record, reading.used)
                reading.account(accounting, place)
                if (sample := reading.sample) is None:
                    accounting.drop(place, reading.dropped)
                    continue
                digest = digest_of(sample if isinstance(sample, str) else sample.turns)
                for note in dict.fromkeys(notes):
                    accounting.note(place, note)
                rendered = [each for each in rendered if any(text for text, _ in each.parts)]
                if not file.validation:
                    self._digests.append(digest)
                elif rendered and self._is_trained_on(digest):
                    self._copies[len(self._counts)] = place
                self._counts.append(len(rendered))
                for _ in rendered:
                    self._origins.append(place)
                if rendered:
                    yield rendered
                else:
                    accounting.drop(place, "the chat template renders it as nothing")

    def split(self, share: float) -> tuple[NDArray[np.bool_], NDArray[np.bool_]]:
        """Masks of the `rendered` samples that are trained on and held out. Those of one record stay together."""
        validation = np.array(self._counts[len(self._digests) :], np.bool_)
        held = np.concatenate([hold_out(self._digests, share), validation])
        train = ~held
        if self._accounting.drop_copies(self._copies.values(), int(validation.sum())):
            held[[*self._copies]] = False
        return np.repeat(train, self._counts), np.repeat(held, self._counts)

    def origins(self, mask: NDArray[np.bool_]) -> Origins:
        """Those of the `rendered` samples for which `mask` is true."""
        return Origins(self._origins[sample] for sample in np.flatnonzero(mask).tolist())

    def _is_trained_on(self, digest: int) -> bool:
        if self._sorted_digests is None:
            self._sorted_digests = np.sort(np.array(self._digests, np.uint64))
        place = np.searchsorted(self._sorted_digests, np.uint64(digest))
        return digest in self._sorted_digests[place : place + 1].tolist()
