"""The bytes of tokens are those of the text, with every kind of tokenizer."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

from shoal.data.packing import IGNORE
from shoal.data.text_bytes import target_bytes
from shoal.data.tokenizer import Tokenizer, load_tokenizer
from text_models import TEXT, TOKENIZERS


@pytest.fixture(params=["bytes", *TOKENIZERS])
def tokenizer(request: pytest.FixtureRequest, tmp_path: Path) -> Tokenizer:
    if request.param == "bytes":
        return load_tokenizer("bytes", tmp_path)
    TOKENIZERS[request.param](tmp_path)
    return load_tokenizer("tokenizer.json", tmp_path)


def test_windows_that_cut_characters_have_the_bytes_of_their_documents(tokenizer: Tokenizer) -> None:
    sequence = 7
    documents = [TEXT[:300], "Ünseen 海 🐠 \N{REPLACEMENT CHARACTER}  twice\n", "a"]
    ids = [*tokenizer.end]
    for document in documents:
        ids += [*tokenizer.begin, *tokenizer.encode(document), *tokenizer.end]
    padding = -(len(ids) - 1) % sequence
    inputs = torch.tensor([*ids[:-1], *[0] * padding]).view(-1, sequence)
    targets = torch.tensor([*ids[1:], *[IGNORE] * padding]).view(-1, sequence)
    assert target_bytes(tokenizer, (inputs, targets)).sum() == len("".join(documents).encode())
