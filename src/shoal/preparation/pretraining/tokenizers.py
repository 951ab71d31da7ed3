"""Trains the tokenizer of a new model, unless an earlier command has done so for the same text."""

from __future__ import annotations

import hashlib
from pathlib import Path

from shoal.data.shards import Sources
from shoal.data.tokenizer_training import WORDS, train_tokenizer
from shoal.utils.files import making_folder

FOLDER = "tokenizers"
"""In the folder of runs. Job files name a tokenizer there, so it must outlast the cache."""
BYTES_PER_ENTRY = 1000
"""The sample of the corpus has so much text for each entry of the vocabulary."""
LEAST_BYTES = 2_000_000


def trained_tokenizer(corpus: Sources, vocab: int, runs: Path) -> Path:
    """The folder of a tokenizer for `corpus` with at most `vocab` entries.

    Raises:
        UserError: the corpus cannot be read, or the folder cannot be written.
    """
    texts = list(corpus.sample(max(LEAST_BYTES, BYTES_PER_ENTRY * vocab)))
    digest = hashlib.sha256(WORDS.encode())
    for text in texts:
        digest.update(hashlib.sha256(text.encode(errors="replace")).digest())
    folder = runs / FOLDER / f"{vocab}-{digest.hexdigest()[:12]}"
    if not folder.is_dir():
        with making_folder(folder) as unfinished:
            train_tokenizer(texts, vocab, unfinished)
    return folder
