"""A corpus of text files: one token array cut into windows, with whole documents held out."""

from __future__ import annotations

import glob
import hashlib
import os
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache, partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from shoal.data import documents, tokens
from shoal.data.baselines import LIMIT, entropies
from shoal.data.corpus import Corpus
from shoal.data.documents import Document
from shoal.data.packing import Packed
from shoal.data.tokenizer import Tokenizer
from shoal.errors import UserError

FORMAT = 3
"""Cache version. Increase it when the same files would give different tokens or a different held-out split."""


@dataclass(frozen=True, slots=True)
class Windows:
    """A dataset of windows over a token array: sample i predicts tokens i·sequence + 1 … (i + 1)·sequence.

    Every token but the first is the target of one sample. The last few, which do not fill a window, are left out.
    """

    tokens: NDArray[Any]
    sequence: int

    def __len__(self) -> int:
        return max(0, (len(self.tokens) - 1) // self.sequence)

    def batch(self, samples: Sequence[int]) -> tuple[Tensor, Tensor]:
        """Inputs and targets, both int64 [len(samples), sequence].

        Raises:
            IndexError: a sample is not in 0 … len-1.
        """
        ids = np.asarray(samples, np.int64)
        if len(ids) and (ids.min() < 0 or ids.max() >= len(self)):
            raise IndexError(f"samples {ids.min()} … {ids.max()} of a dataset of {len(self)}")
        at = ids[:, None] * self.sequence + np.arange(self.sequence + 1)
        windows = torch.from_numpy(self.tokens[at].astype(np.int64))
        return windows[:, :-1], windows[:, 1:]


class TextCorpus(Corpus):
    """Windows of `sequence` tokens, from text files (`load_text`) or records (`shoal.data.records`).

    `rows` holds the tokens. `no_text` and `damaged` are the indices of skipped files and of files with invalid
    characters.

    Args:
        pack: whether short records share windows.
    """

    def __init__(self, found: tokens.Tokens, *, tokenizer: Tokenizer, sequence: int, pack: bool = True) -> None:
        self.rows = found
        self.no_text: Sequence[int] = found.about.get("no_text", ())
        self.damaged: Sequence[int] = found.about.get("damaged", ())
        self._marked: int | None = found.about.get("vocab")
        if self._marked is None:
            self.train, self.held_out = (Windows(row, sequence) for row in (found.train, found.held_out))
        else:
            windows = partial(Packed, vocab=self._marked, sequence=sequence, together=pack)
            self.train, self.held_out = windows(found.train), windows(found.held_out)
        self.tokens_per_sample = sequence
        self.vocab, self.end = tokenizer.vocab, tokenizer.end
        self._tokenizer = tokenizer

    def encode(self, text: str) -> list[int]:
        return self._tokenizer.encode(text)

    def decode(self, tokens: Sequence[int]) -> str:
        return self._tokenizer.decode(tokens)

    def baselines(self) -> Mapping[str, float]:
        """Entropies of the training tokens in nats per token (`shoal.data.baselines`), computed on first use."""
        return self._baselines

    @cached_property
    def _baselines(self) -> Mapping[str, float]:
        if self._marked is None:
            return entropies(self.rows.train, self._tokenizer.vocab)
        row = self.rows.train[:LIMIT]
        learned = row[row < self._marked]  # neighbours among these need not be neighbours in a sample
        return {"unigram": entropies(learned, self._marked)["unigram"]} if len(learned) > 1 else {}

    def digest(self) -> str:
        """Depends on all tokens, training and held-out, on the tokenizer and on the windows; not on paths or times."""
        parts = (self.rows.digest, len(self.rows.train), self._tokenizer.digest, self.tokens_per_sample)
        parts += (self.train.together,) if isinstance(self.train, Packed) else ()
        return hashlib.sha256(repr(parts).encode()).hexdigest()[:16]


def load_text(
    files: Sequence[Path], *, tokenizer: Tokenizer, sequence: int, held_out: float, encoding: str | None = None
) -> TextCorpus:
    """The corpus of `files`, each one document. Tokens are read from the cache, or written there first.

    Documents follow each other in the order of `files`, each ended by the tokenizer's end-of-text. Files of equal
    content count once. About the share `held_out` of the bytes is held out: whole documents, chosen by a hash of their
    content, or the end of the largest document if whole ones are too large. Training and held-out tokens are separate
    arrays, so no window spans both.

    Args:
        held_out: share of the text in [0, 1); 0 holds out nothing.
        encoding: the fallback encoding; see `shoal.data.documents`.

    Raises:
        UserError: there is too little text for one window, or a file cannot be read.
    """

    def write(path: Path) -> None:
        there = documents.find(files, encoding)
        train, held = _hold_out(there.documents, held_out)
        about = {"no_text": there.no_text, "damaged": there.damaged}
        tokens.write(path, (part.read() for part in train), (part.read() for part in held), tokenizer, about)

    found = cached(files, (FORMAT, tokenizer.digest, float(held_out), encoding), write)
    return checked(TextCorpus(found, tokenizer=tokenizer, sequence=sequence), held_out)


def cached(files: Sequence[Path], parts: Sequence[object], write: Callable[[Path], None]) -> tokens.Tokens:
    """The cached tokens of `files`. On a cache miss, `write` creates the token file at the given path.

    Args:
        parts: the rest of the cache key.

    Raises:
        UserError: a file cannot be read, or the cache cannot be written.
    """
    try:
        path = tokens.cache_folder() / f"{tokens.key_of(files, *parts)}.tokens"
        found = tokens.read(path)
        if found is None:
            write(path)
            found = tokens.read(path)
            assert found is not None, f"{path} was just written"
        return found
    except OSError as error:
        raise UserError(
            f"cannot be read or cached: {error.strerror}", key="data.files", value=str(error.filename)
        ) from error


def load_tokens(path: Path, *, tokenizer: Tokenizer, sequence: int, pack: bool = True) -> TextCorpus:
    """The corpus in a token file, possibly from another machine's cache. The file fixes the held-out split.

    Raises:
        UserError: it is not a token file, has ids beyond the tokenizer's vocabulary, or is shorter than one window.
    """
    found = tokens.read(path)
    if found is None:
        problem = "not a Shoal token file" if path.exists() else "no such file"
        raise UserError(problem, key="data.files", value=str(path), hint='write source = "files" for text files')
    if found.largest >= tokenizer.vocab:
        problem = f"the file has token {found.largest}, but the tokenizer's vocabulary has only {tokenizer.vocab}"
        raise UserError(problem, key="data.tokenizer", hint="use the tokenizer that the file was made with")
    return checked(TextCorpus(found, tokenizer=tokenizer, sequence=sequence, pack=pack), 0.0)


def find_files(patterns: Sequence[str], base: Path) -> list[Path]:
    """The files that `patterns` name, relative to `base`; ``**`` matches any folders.

    Patterns keep their order, each pattern's files are sorted, and duplicates are removed. An existing file name is
    taken literally, and a folder means all files below it. Files in run folders are ignored unless nothing else
    matches.

    Raises:
        UserError: no patterns, or one that matches no file.
    """
    if not patterns:
        raise UserError("no files are named", key="data.files", hint='write e.g. files = ["texts/**/*.txt"]')
    found: dict[str, None] = {}
    place, left_behind = lru_cache(os.path.realpath), lru_cache(_is_in_run)  # computed per folder, not per file
    for pattern in patterns:
        wanted = _literal(os.path.expanduser(pattern), base)
        if os.path.isdir(os.path.join(base, os.path.expanduser(pattern))):
            wanted = os.path.join(wanted, "**", "*")
        names = glob.glob(wanted, root_dir=base, recursive=True)
        paths = [path for path in (os.path.join(base, name) for name in names) if os.path.isfile(path)]
        if not paths:
            hint = f"paths are relative to {base}"
            raise UserError("no file matches", key="data.files", value=pattern, hint=hint)
        data = [path for path in paths if not left_behind(os.path.dirname(path))] or paths
        for path in sorted(data, key=lambda path: path.split(os.sep)):
            folder, name = os.path.split(path)
            found[os.path.realpath(path) if os.path.islink(path) else os.path.join(place(folder), name)] = None
    return [Path(path) for path in found]


def _is_in_run(folder: str) -> bool:
    """Whether `folder` is a run folder or lies inside one."""
    written = ("job.toml", "cluster.toml", "plan.json")
    return any(all((above / name).is_file() for name in written) for above in (Path(folder), *Path(folder).parents))


def _literal(pattern: str, base: Path) -> str:
    """Escape glob characters in those components of `pattern` that exist as files or folders."""
    here, parts = base, list[str]()
    for part in Path(pattern).parts:
        here = here / part
        parts.append(glob.escape(part) if os.path.lexists(here) else part)
    return os.path.join(*parts) if parts else pattern


def _hold_out(whole: Sequence[Document], share: float) -> tuple[list[Document], list[Document]]:
    """Documents to train on and documents held out, in their order."""
    room = quota = round(share * sum(part.size for part in whole))
    chosen: set[str] = set()
    for part in sorted(whole, key=lambda part: part.digest):
        if part.size <= room:
            room -= part.size
            chosen.add(part.digest)
    train = [part for part in whole if part.digest not in chosen]
    held = [part for part in whole if part.digest in chosen]
    if train and room > quota // 2:
        largest = max(train, key=lambda part: (part.size, part.digest))
        cut = _line_start(largest, largest.stop - room)
        train[train.index(largest)] = replace(largest, stop=cut)
        held.append(replace(largest, start=cut))
    return train, held


def _line_start(document: Document, at: int) -> int:
    """The start of the line that byte `at` is in; near `at` where lines are long."""
    before = b"".join(replace(document, start=max(0, at - 4096), stop=at).read())
    return at - len(before) + (before.rfind(b"\n") + 1) if b"\n" in before else at


def checked(corpus: TextCorpus, held_out: float) -> TextCorpus:
    """Check that `corpus` has training samples, and held-out ones if `held_out` is non-zero; return it.

    Raises:
        UserError: there is too little text.
    """
    if isinstance(corpus.train, Packed):
        for key, part in {"files": corpus.train, "held_out": corpus.held_out if held_out else corpus.train}.items():
            if not len(part):
                whose = "training" if part is corpus.train else "held-out"
                hint = "are their texts or answers empty, or beyond the first data.sequence tokens?"
                raise UserError(f"no {whose} record has any target tokens", key=f"data.{key}", hint=hint)
        return corpus
    needed = f"tokens do not fill one window of {corpus.tokens_per_sample + 1}"
    if not len(corpus.train):
        raise UserError(
            f"{len(corpus.rows.train)} training {needed}",
            key="data.sequence",
            value=corpus.tokens_per_sample,
            hint="give more text or write a shorter sequence",
        )
    if held_out and not len(corpus.held_out):
        raise UserError(
            f"{len(corpus.rows.held_out)} held-out {needed}",
            key="data.held_out",
            value=float(held_out),
            hint="write a larger share (0 holds out nothing), a shorter sequence, or give more text",
        )
    return corpus
