"""Text to token ids and back: bytes, or a Hugging Face ``tokenizer.json``."""

from __future__ import annotations

import codecs
import hashlib
import json
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from shoal.errors import UserError

CHUNK = 1 << 20
"""Bytes per call of the Hugging Face tokenizer, split at line ends. It needs about 100 times its input in memory."""

END_OF_TEXT = ("<|endoftext|>", "<|end_of_text|>", "</s>", "<eos>", "[SEP]")
"""Tokens that mark the end of a document, in the vocabularies that have one."""


Part = tuple[str, bool]
"""A piece of text, and whether it counts towards the loss (a prompt does not)."""


class Tokenizer(Protocol):
    """`vocab` is the largest id plus one, `end` the ids written after each document, `digest` a hash of the mapping."""

    vocab: int
    end: tuple[int, ...]
    digest: str

    def pieces(self, document: bytes) -> Iterator[NDArray[Any]]:
        """The ids of a document, or of a part that ends after a line, in pieces."""
        ...

    def marked(self, parts: Sequence[Part]) -> tuple[NDArray[Any], NDArray[np.bool_]]:
        """The ids of the concatenated parts, and the loss mask."""
        ...

    def encode(self, text: str) -> list[int]: ...
    def decode(self, tokens: Sequence[int]) -> str: ...


class Bytes:
    """Every byte is a token. A document ends with byte 0, which text does not contain."""

    vocab = 256
    end: tuple[int, ...] = (0,)
    digest = "bytes"

    def pieces(self, document: bytes) -> Iterator[NDArray[Any]]:
        yield np.frombuffer(document, np.uint8)

    def marked(self, parts: Sequence[Part]) -> tuple[NDArray[Any], NDArray[np.bool_]]:
        texts = [text.encode(errors="replace") for text, _ in parts]
        learned = np.repeat([learned for _, learned in parts], [len(text) for text in texts])
        return np.frombuffer(b"".join(texts), np.uint8), learned

    def encode(self, text: str) -> list[int]:
        return list(text.encode())

    def decode(self, tokens: Sequence[int]) -> str:
        return bytes(tokens).decode(errors="replace")


class HuggingFace:
    """A ``tokenizer.json``, read by the `tokenizers` library. Bytes that are not UTF-8 become U+FFFD.

    Given a ``save_pretrained`` folder, the end-of-text token comes from its configuration.
    """

    def __init__(self, path: Path) -> None:
        try:
            import tokenizers
        except ImportError as error:
            raise UserError(
                "a tokenizer file needs the tokenizers library",
                key="data.tokenizer",
                value=str(path),
                hint="pip install 'shoal[hf]', or write tokenizer = \"bytes\"",
            ) from error
        path, told = file_of(path), _end_in(path)
        try:
            content = path.read_bytes().removeprefix(codecs.BOM_UTF8)
            self._inner = tokenizers.Tokenizer.from_buffer(content)
        except OSError as error:
            raise UserError(
                "cannot be read",
                key="data.tokenizer",
                value=str(path),
                hint='write "bytes" or the path of a tokenizer.json',
            ) from error
        except Exception as error:  # the library raises Exception itself
            raise UserError(f"not a tokenizer.json ({error})", key="data.tokenizer", value=str(path)) from error
        self._inner.no_truncation()
        self._inner.no_padding()
        ids = self._inner.get_vocab(with_added_tokens=True)
        self.vocab = max(ids.values()) + 1
        self.end = next(((ids[token],) for token in (*told, *END_OF_TEXT) if token in ids), ())
        self.digest = hashlib.sha256(content + "".join(told).encode()).hexdigest()[:16]

    def pieces(self, document: bytes) -> Iterator[NDArray[Any]]:
        for piece in cut([document], CHUNK):
            yield np.array(self.encode(piece.decode(errors="replace")), np.uint32)

    def marked(self, parts: Sequence[Part]) -> tuple[NDArray[Any], NDArray[np.bool_]]:
        """A token that spans two parts belongs to the later one."""
        found = self._inner.encode("".join(text for text, _ in parts), add_special_tokens=False)
        last = np.array([stop for _, stop in found.offsets], np.int64) - 1
        part = np.searchsorted(np.cumsum([len(text) for text, _ in parts]), last, side="right")
        return np.array(found.ids, np.uint32), np.array([learned for _, learned in parts], np.bool_)[part]

    def encode(self, text: str) -> list[int]:
        return self._inner.encode(text, add_special_tokens=False).ids

    def decode(self, tokens: Sequence[int]) -> str:
        return self._inner.decode(list(tokens), skip_special_tokens=False)


def load_tokenizer(name: str, base: Path) -> Tokenizer:
    """``"bytes"``, or the path of a ``tokenizer.json``, or of a folder with one, relative to `base`.

    Raises:
        UserError: the file cannot be read, or the library is not installed.
    """
    return Bytes() if name == "bytes" else HuggingFace(base / name)


def file_of(path: Path) -> Path:
    """The ``tokenizer.json`` that `path` names, or that is in the folder of this name."""
    return path / "tokenizer.json" if path.is_dir() else path


def _end_in(folder: Path) -> tuple[str, ...]:
    """The ``eos_token`` in the tokenizer configuration in `folder`, if any."""
    try:
        told = json.loads((folder / "tokenizer_config.json").read_bytes()).get("eos_token")
    except (OSError, ValueError, AttributeError):
        return ()
    token = told.get("content") if isinstance(told, dict) else told
    return (token,) if isinstance(token, str) else ()


def save_bytes(folder: Path) -> None:
    """Save `Bytes` as a Hugging Face tokenizer with the same ids, including the end-of-text token."""
    import tokenizers as library

    alphabet = [_letter(byte) for byte in range(256)]
    ids = {END_OF_TEXT[0]: 0} | {alphabet[byte]: byte for byte in range(1, 256)}
    made = library.Tokenizer(library.models.BPE(vocab=ids, merges=[]))
    made.pre_tokenizer = library.pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    made.decoder = library.decoders.ByteLevel()
    made.add_special_tokens([END_OF_TEXT[0]])
    made.save(str(folder / "tokenizer.json"))
    about = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": END_OF_TEXT[0]}
    (folder / "tokenizer_config.json").write_text(json.dumps(about, indent=2), encoding="utf-8")


def _letter(byte: int) -> str:
    """The character for `byte` in a byte-level vocabulary: itself if printable, otherwise one from U+0100 on."""
    plain = [*range(0x21, 0x7F), *range(0xA1, 0xAD), *range(0xAE, 0x100)]
    return chr(byte) if byte in plain else chr(0x100 + sum(other not in plain for other in range(byte)))


def cut(pieces: Iterable[bytes], size: int) -> Iterator[bytes]:
    """Re-chunk the bytes into pieces of at most `size`, split at line ends where possible."""
    held = b""
    for piece in pieces:
        held += piece
        start = 0
        while len(held) - start > size:
            stop = held.rfind(b"\n", start, start + size) + 1 or start + size
            yield held[start:stop]
            start = stop
        held = held[start:]
    if held:
        yield held
