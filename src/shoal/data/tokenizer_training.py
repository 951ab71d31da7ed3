"""Training of a byte-level BPE tokenizer that transformers, llama.cpp and Shoal all apply alike."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import numpy as np

from shoal.errors import UserError
from shoal.utils.files import write_whole
from shoal.utils.installation import install_command

END_OF_TEXT = "<|endoftext|>"
SPECIAL_TOKENS = (END_OF_TEXT, "<|im_start|>", "<|im_end|>")
"""The first ids. The last two are reserved for chat templates in the ChatML format."""
SAMPLE_BYTES = 32_000_000
"""The most text that training reads."""
DISTINCT_BYTES = 2_500_000
"""The most bytes in the sample's distinct words, each of which takes the library about 200 bytes of memory. Text
without spaces reaches this long before `SAMPLE_BYTES`."""
WORDS = (
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?[\p{L}\p{M}]+|\p{N}| ?[^\s\p{L}\p{M}\p{N}]+[\r\n]*"
    r"|\s*[\r\n]+|\s+(?!\S)|\s+"
)
"""The pattern of the pieces within which tokens are merged. It keeps combining marks, such as the vowels of Indic
scripts, with their letters. llama.cpp knows it as ``qwen35``."""
_ROUGH_WORDS = re.compile(r"[^\x00-@\[-`{-\x7f\s]+|[^\w\s]+")
"""As `WORDS`, for counting. Python has no class of marks, so everything beyond ASCII is taken for a letter."""
LONGEST_WORD = 32
"""The characters after which training cuts a word, since each merge reads every word that has its pair."""
PIECE_CHARACTERS = 1 << 13
"""The size in which the library gets the texts. It holds some hundred at once, with 100 times their size in memory."""


def train_tokenizer(texts: Iterable[str], vocab: int, folder: Path) -> int:
    """Train a tokenizer on the first `SAMPLE_BYTES` of `texts`, and write it to `folder` as transformers would.

    The same texts give the same files. The tokenizer encodes any text without loss, and adds no token before it.

    Returns:
        The number of tokens. It is below `vocab` if too few pairs occur twice. It includes all bytes and
        `SPECIAL_TOKENS`.

    Raises:
        UserError: the library is not installed.
    """
    library = _library()
    splitters = library.pre_tokenizers
    words = splitters.Split(library.Regex(WORDS), "isolated")
    short_words = splitters.Split(library.Regex(rf"[\s\S]{{1,{LONGEST_WORD}}}"), "isolated")
    as_bytes = splitters.ByteLevel(add_prefix_space=False, use_regex=False)
    trainer = library.trainers.BpeTrainer(
        vocab_size=vocab,
        min_frequency=2,
        special_tokens=[*SPECIAL_TOKENS],
        initial_alphabet=splitters.ByteLevel.alphabet(),
        show_progress=False,
    )
    tokenizer = library.Tokenizer(library.models.BPE())
    tokenizer.pre_tokenizer = splitters.Sequence([words, short_words, as_bytes])
    tokenizer.train_from_iterator(_sample(texts), trainer)
    tokenizer.pre_tokenizer = splitters.Sequence([words, as_bytes])
    tokenizer.decoder = library.decoders.ByteLevel()
    settings = {
        "tokenizer_class": "PreTrainedTokenizerFast",
        "eos_token": END_OF_TEXT,
        "clean_up_tokenization_spaces": False,
        "model_input_names": ["input_ids", "attention_mask"],
    }
    folder.mkdir(parents=True, exist_ok=True)
    write_whole(folder / "tokenizer_config.json", json.dumps(settings, indent=2) + "\n")
    write_whole(folder / "tokenizer.json", tokenizer.to_str())  # last, so a folder that has it is complete
    return tokenizer.get_vocab_size()


def _sample(texts: Iterable[str]) -> list[str]:
    """As many random pieces of `texts` as `DISTINCT_BYTES` allows."""
    pieces = [*_pieces(texts)]
    pieces = [pieces[index] for index in np.random.default_rng(0).permutation(len(pieces))]
    known = set[str]()
    distinct_bytes = 0
    for count, piece in enumerate(pieces, 1):
        words = {*_ROUGH_WORDS.findall(piece)} - known
        known |= words
        distinct_bytes += len("".join(words).encode())
        if distinct_bytes >= DISTINCT_BYTES:
            return pieces[:count]
    return pieces


def _pieces(texts: Iterable[str]) -> Iterator[str]:
    """The first `SAMPLE_BYTES` in pieces, without the end-of-text tokens that some corpora spell out."""
    remaining = SAMPLE_BYTES
    for text in texts:
        for document in text[:remaining].split(END_OF_TEXT):
            for start in range(0, len(document), PIECE_CHARACTERS):
                piece = document[start : start + PIECE_CHARACTERS].encode(errors="replace")
                yield piece.decode()
                remaining -= len(piece)
                if remaining <= 0:
                    return


def _library() -> Any:
    try:
        import tokenizers
    except ImportError as error:
        raise UserError("training a tokenizer needs the tokenizers library", hint=install_command("hf")) from error
    return tokenizers
