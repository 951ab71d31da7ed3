"""Trains the tokenizer of a new model, unless an earlier command has done so for the same text."""

from __future__ import annotations

import hashlib
import os
import tempfile
from contextlib import suppress
from pathlib import Path

from shoal.data.shards import Survey
from shoal.data.tokenizer_training import WORDS, train_tokenizer
from shoal.errors import UserError
from shoal.utils.files import make_untracked

FOLDER = "tokenizers"
"""In the folder of runs. Job files name a tokenizer there, so it must outlast the cache."""
BYTES_PER_ENTRY = 1000
"""The sample of the corpus has so much text for each entry of the vocabulary."""
LEAST_BYTES = 2_000_000


def trained_tokenizer(corpus: Survey, vocab: int, runs: Path) -> Path:
    """The folder of a tokenizer for `corpus` with at most `vocab` entries.

    Raises:
        UserError: the corpus cannot be read, or the folder cannot be written.
    """
    texts = list(corpus.sample(max(LEAST_BYTES, BYTES_PER_ENTRY * vocab)))
    digest = hashlib.sha256(WORDS.encode())
    for text in texts:
        digest.update(hashlib.sha256(text.encode(errors="replace")).digest())
    folder = runs / FOLDER / f"{vocab}-{digest.hexdigest()[:12]}"
    if folder.is_dir():
        return folder
    try:
        make_untracked(folder.parent)
        with tempfile.TemporaryDirectory(dir=folder.parent, prefix=".") as scratch:
            unfinished = Path(scratch, folder.name)
            train_tokenizer(texts, vocab, unfinished)
            with suppress(OSError):  # another command may have been faster
                os.rename(unfinished, folder)
        folder.stat()
    except OSError as error:
        raise UserError(f"cannot write here: {error.strerror}", file=str(folder), hint="use other --runs") from error
    return folder
