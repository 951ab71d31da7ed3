"""A text that is not ASCII, tokenizers of the two usual kinds, and the scores that plain transformers gives a model."""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import tokenizers
import torch
import torch.nn.functional as F

from shoal.data.tokenizer_training import train_tokenizer

TEXT = "".join(f"Fish {n} swims past the café, and {n * 7} 魚 follow 🐟.\n" for n in range(200))


def save_byte_level(folder: Path) -> None:
    train_tokenizer([TEXT], 290, folder)


def save_sentence_piece(folder: Path) -> None:
    """As Llama 2's: it begins a text with a token and a space, and spells unknown characters in bytes."""
    letters = sorted({*TEXT.replace(" ", "▁")} - {"\n", "🐟"})
    merges = [("▁", "s"), ("▁s", "w"), ("f", "é"), ("▁", "魚")]
    tokens = ["<unk>", "<s>", "</s>", *(f"<0x{byte:02X}>" for byte in range(256)), *letters, *map("".join, merges)]
    ids = {token: number for number, token in enumerate(tokens)}
    made = tokenizers.Tokenizer(tokenizers.models.BPE(ids, merges, unk_token="<unk>", byte_fallback=True))
    made.pre_tokenizer = tokenizers.pre_tokenizers.Metaspace(prepend_scheme="first", split=False)
    steps = tokenizers.decoders
    made.decoder = steps.Sequence([steps.Replace("▁", " "), steps.ByteFallback(), steps.Fuse(), steps.Strip(" ", 1, 0)])
    made.post_processor = tokenizers.processors.TemplateProcessing(single="<s> $A", special_tokens=[("<s>", 1)])
    made.add_special_tokens(tokens[:3])
    folder.mkdir(exist_ok=True)
    made.save(str(folder / "tokenizer.json"))
    settings = {"tokenizer_class": "PreTrainedTokenizerFast", "bos_token": "<s>", "eos_token": "</s>"}
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))


TOKENIZERS = {"byte-level": save_byte_level, "sentence-piece": save_sentence_piece}


@torch.no_grad()
def plain_scores(model: Any, tokenizer: Any, documents: Sequence[str], sequence: int) -> dict[str, float]:
    """The loss and the bits per byte of the documents, each in windows of `sequence` tokens."""
    begin = tokenizer.encode("")
    nats = 0.0
    count = 0
    for document in documents:
        ids = [*(begin or [tokenizer.eos_token_id]), *tokenizer.encode(document, add_special_tokens=False)]
        for start in range(0, len(ids) - 1, sequence):
            window = torch.tensor([*begin, *ids[start + len(begin) : start + sequence + 1]])
            nats += F.cross_entropy(model(window[None, :-1]).logits[0], window[1:], reduction="sum").item()
            count += len(window) - 1
    return {"loss": nats / count, "bits per byte": nats / math.log(2) / len("".join(documents).encode())}
