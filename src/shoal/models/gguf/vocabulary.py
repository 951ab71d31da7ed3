"""A Hugging Face tokenizer in GGUF's terms. llama.cpp implements each way of splitting text, and selects it by name."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from typing import Any

import gguf

_WORDS = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?%s+|%s| ?[^\s%s\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
_PRE_TOKENIZERS = {
    ("words",): "gpt-2",
    ("digits", "words"): "smollm",
    (_WORDS % (r"\p{L}", r"\p{N}{1,3}", r"\p{L}"), "bytes"): "llama-bpe",
    (_WORDS % (r"\p{L}", r"\p{N}", r"\p{L}"), "bytes"): "qwen2",
    (_WORDS % (r"[\p{L}\p{M}]", r"\p{N}", r"\p{L}\p{M}"), "bytes"): "qwen35",
}
"""The steps of a byte-level pre-tokenizer → its name in llama.cpp."""
_BYTE = re.compile(r"<0x[0-9A-F]{2}>")
_SPACE = "▁"


class Unsupported(ValueError):
    """Names the part of a model that cannot be converted."""


def add_vocabulary(writer: gguf.GGUFWriter, tokenizer: Any, size: int, ends: Sequence[int]) -> None:
    """Add the tokens, special tokens and chat template of a `transformers` tokenizer.

    Args:
        size: the number of rows of the model's embedding, which may exceed that of tokens.
        ends: the ids that end an answer.

    Raises:
        Unsupported: llama.cpp would split text differently.
    """
    backend = getattr(tokenizer, "backend_tokenizer", None)
    described: dict[str, Any] = {"model": {}} if backend is None else json.loads(backend.to_str())
    if described["model"].get("type") != "BPE":
        raise Unsupported("a tokenizer that is not byte-pair encoding")
    merges = [pair.split(" ") if isinstance(pair, str) else pair for pair in described["model"]["merges"]]
    known = {number: token for token, number in tokenizer.get_vocab().items()}
    tokens = [known.get(number, f"[PAD{number}]") for number in range(size)]
    kinds = [gguf.TokenType.NORMAL if number in known else gguf.TokenType.UNUSED for number in range(size)]
    for number, added in tokenizer.added_tokens_decoder.items():
        kinds[number] = gguf.TokenType.CONTROL if added.special or number in ends else gguf.TokenType.USER_DEFINED
    if described["model"].get("byte_fallback"):
        kinds = [gguf.TokenType.BYTE if _BYTE.fullmatch(t) else kind for t, kind in zip(tokens, kinds, strict=True)]
        _add_sentence_piece(writer, tokenizer, tokens, merges)
    else:
        writer.add_tokenizer_model("gpt2")
        writer.add_tokenizer_pre(_pre_tokenizer(described))
        writer.add_token_merges([" ".join(pair) for pair in merges])
    writer.add_token_list(tokens)
    writer.add_token_types(kinds)
    _add_special(writer, tokenizer, ends)


def beginning(tokenizer: Any) -> int | None:
    """The token that `tokenizer` puts before every text, if any."""
    framed, bare = tokenizer.encode("a"), tokenizer.encode("a", add_special_tokens=False)
    return None if framed[: len(bare)] == bare else framed[0]


def _add_sentence_piece(
    writer: gguf.GGUFWriter, tokenizer: Any, tokens: Sequence[str], merges: Sequence[Sequence[str]]
) -> None:
    """llama.cpp merges the pair whose result has the highest score, so an earlier merge gets a higher one."""
    scores = {"".join(pair): -float(rank) for rank, pair in reversed(list(enumerate(merges)))}
    writer.add_tokenizer_model("llama")
    writer.add_tokenizer_pre("default")
    writer.add_token_scores([scores.get(token, -float(len(merges))) for token in tokens])
    writer.add_add_space_prefix(_SPACE in "".join(tokenizer.tokenize(f"{tokenizer.eos_token}a")[1:]))


def _pre_tokenizer(described: Mapping[str, Any]) -> str:
    first = described.get("pre_tokenizer") or {}
    name = _PRE_TOKENIZERS.get(tuple(_step(step) for step in first.get("pretokenizers", [first])))
    if name is None or (described.get("normalizer") or {}).get("type") not in (None, "NFC"):
        raise Unsupported("this tokenizer's way of splitting text")
    return name


def _step(step: Mapping[str, Any]) -> str:
    match step:
        case {"type": "ByteLevel", "add_prefix_space": False}:
            return "words" if step.get("use_regex", True) else "bytes"
        case {"type": "Digits", "individual_digits": True}:
            return "digits"
        case {"type": "Split", "behavior": "Isolated", "pattern": {"Regex": pattern}}:
            return pattern
    return ""


def _add_special(writer: gguf.GGUFWriter, tokenizer: Any, ends: Sequence[int]) -> None:
    begin = beginning(tokenizer)
    writer.add_add_bos_token(begin is not None)
    writer.add_add_eos_token(False)
    ids = [
        (writer.add_bos_token_id, tokenizer.bos_token_id if begin is None else begin),
        (writer.add_unk_token_id, tokenizer.unk_token_id),
        (writer.add_pad_token_id, tokenizer.pad_token_id),
        *zip((writer.add_eos_token_id, writer.add_eot_token_id, writer.add_eom_token_id), ends, strict=False),
    ]
    for add, number in ids:
        if number is not None:
            add(number)
    if template := tokenizer.chat_template:
        source = template.get("default", "") if isinstance(template, dict) else template
        if ends and tokenizer.eos_token_id not in (None, ends[0]):  # llama.cpp would fill in its own end token
            source = f"{{% set eos_token = {json.dumps(tokenizer.eos_token, ensure_ascii=False)} %}}{source}"
        writer.add_chat_template(source)
