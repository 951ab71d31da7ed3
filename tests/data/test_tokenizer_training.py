"""The tokenizer that is trained for a new model."""

from __future__ import annotations

import random
from itertools import count
from pathlib import Path

import pytest

from shoal.data import tokenizer_training
from shoal.data.tokenizer import load_tokenizer
from shoal.data.tokenizer_training import END_OF_TEXT, SPECIAL_TOKENS, train_tokenizer

SMALLEST_VOCAB = len(SPECIAL_TOKENS) + 256

pytest.importorskip("tokenizers", reason="needs shoal[hf]")

TEXTS = [Path(module.__file__ or "").read_text(encoding="utf-8") for module in (random, tokenizer_training)]
UNSEEN = " Ünï e\u0301 魚の群れ 🐟\r\n\n\tdon't  12345 , x\0y "


def test_the_same_texts_give_the_same_files(tmp_path: Path) -> None:
    assert [train_tokenizer(iter(TEXTS), 600, tmp_path / name) for name in "ab"] == [600, 600]
    assert (tmp_path / "a/tokenizer.json").read_bytes() == (tmp_path / "b/tokenizer.json").read_bytes()


@pytest.mark.system
def test_transformers_and_shoal_encode_any_text_alike_and_without_loss(tmp_path: Path) -> None:
    from transformers import AutoTokenizer

    train_tokenizer(TEXTS, 600, tmp_path)
    ours = load_tokenizer(str(tmp_path), Path())
    theirs = AutoTokenizer.from_pretrained(tmp_path)
    for text in (UNSEEN, TEXTS[0]):
        assert ours.encode(text) == theirs.encode(text)
        assert ours.decode(ours.encode(text)) == theirs.decode(theirs.encode(text)) == text
    assert len(ours.encode(TEXTS[0])) < len(TEXTS[0]) / 2
    assert (ours.begin, ours.end, ours.vocab, theirs.eos_token) == ((), (0,), 600, END_OF_TEXT)
    assert not ours.templates


def test_a_text_with_few_merges_gets_a_smaller_vocabulary(tmp_path: Path) -> None:
    assert train_tokenizer([f"fish{END_OF_TEXT}" * 50, "boat\ud800"], 1000, tmp_path) == SMALLEST_VOCAB + 3
    assert train_tokenizer([], 1000, tmp_path) == SMALLEST_VOCAB


def test_only_a_bounded_sample_is_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tokenizer_training, "SAMPLE_BYTES", 1000)
    numbers = count()
    train_tokenizer(("é" * 50 for _ in numbers), 300, tmp_path)
    assert next(numbers) == 10


def test_the_sample_ends_with_the_budget_of_distinct_words(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tokenizer_training, "DISTINCT_BYTES", 6)
    texts = [f"{word}\n{word}" for word in ("ab", "cd", "ef", "gh", "ij")]
    assert train_tokenizer(texts, 1000, tmp_path) == SMALLEST_VOCAB + 3


def test_combining_marks_stay_with_their_letters(tmp_path: Path) -> None:
    word = "किताबें"
    train_tokenizer([f"{word}\n" * 20], 1000, tmp_path)
    assert len(load_tokenizer(str(tmp_path), Path()).encode(word)) == 1
