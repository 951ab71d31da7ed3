"""Text to token ids and back: bytes, a ``tokenizer.json``, or a folder that ``AutoTokenizer`` reads."""

from __future__ import annotations

import codecs
import hashlib
import json
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cached_property, lru_cache
from itertools import groupby
from pathlib import Path
from types import MappingProxyType
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from shoal.errors import UserError
from shoal.hub.repositories import PROCESSOR_TEMPLATE, TOKENIZER_FILES, VOCABULARIES
from shoal.utils.installation import install_command

CHUNK = 1 << 20
"""Bytes per call of the Hugging Face tokenizer, split at line ends. It needs about 100 times its input in memory."""

END_OF_TEXT = ("<|endoftext|>", "<|end_of_text|>", "</s>", "<eos>", "[SEP]")
"""Tokens that mark the end of a document, in the vocabularies that have one."""

PARALLEL_FROM = 64
"""Fewer documents are not worth starting the library's threads."""

LONG_TEXT = 10_000
"""From this many characters, a text is encoded as a batch: only then does the library let other threads run."""

Part = tuple[str, bool]
"""A piece of text, and whether it counts towards the loss (a prompt does not)."""


class Tokenizer(Protocol):
    """A mapping between text and token ids. No method adds special tokens by itself.

    Attributes:
        vocab: the largest id plus one.
        begin, end: the ids written before and after each document.
        digest: a hash of the mapping.
        special: special tokens by the names that templates use, such as ``eos_token``.
        added: the tokens that are never split.
        templates: its chat templates, by name.
    """

    vocab: int
    begin: tuple[int, ...]
    end: tuple[int, ...]
    digest: str

    @property
    def special(self) -> Mapping[str, str]: ...
    @property
    def added(self) -> Sequence[str]: ...
    @property
    def templates(self) -> Mapping[str, str]: ...

    def pieces(self, document: bytes) -> Iterator[NDArray[Any]]:
        """The ids of a document, or of a part that ends after a line, in pieces."""
        ...

    def marked(self, parts: Sequence[Part]) -> tuple[NDArray[Any], NDArray[np.bool_]]:
        """The ids of the concatenated parts, and the loss mask."""
        ...

    def marked_each(self, documents: Sequence[Sequence[Part]]) -> list[tuple[NDArray[Any], NDArray[np.bool_]]]:
        """`marked` for each of them. It may use all cores."""
        ...

    def encode_each(self, documents: Sequence[bytes]) -> list[NDArray[Any]]:
        """The ids of each document. It may use all cores, and lets other threads run."""
        ...

    def encode(self, text: str) -> list[int]: ...
    def decode(self, tokens: Sequence[int]) -> str: ...


class Bytes:
    """Every byte is a token. A document ends with byte 0, which text does not contain."""

    vocab = 256
    begin: tuple[int, ...] = ()
    end: tuple[int, ...] = (0,)
    digest = "bytes"
    special: Mapping[str, str] = MappingProxyType({"bos_token": "", "eos_token": "\0"})
    added: Sequence[str] = ()
    templates: Mapping[str, str] = MappingProxyType({})

    def pieces(self, document: bytes) -> Iterator[NDArray[Any]]:
        yield np.frombuffer(document, np.uint8)

    def marked(self, parts: Sequence[Part]) -> tuple[NDArray[Any], NDArray[np.bool_]]:
        texts = [text.encode() for text, _ in parts]
        learned = np.repeat(np.array([learned for _, learned in parts], np.bool_), [len(text) for text in texts])
        return np.frombuffer(b"".join(texts), np.uint8), learned

    def marked_each(self, documents: Sequence[Sequence[Part]]) -> list[tuple[NDArray[Any], NDArray[np.bool_]]]:
        return [self.marked(parts) for parts in documents]

    def encode_each(self, documents: Sequence[bytes]) -> list[NDArray[Any]]:
        return [np.frombuffer(document, np.uint8) for document in documents]

    def encode(self, text: str) -> list[int]:
        return list(text.encode())

    def decode(self, tokens: Sequence[int]) -> str:
        return bytes(tokens).decode(errors="replace")


class HuggingFace:
    """A ``tokenizer.json``, or a folder with one, read by the `tokenizers` library.

    It refuses bytes that are not UTF-8. A chat template is taken from the file's folder.
    """

    def __init__(self, path: Path) -> None:
        try:
            import tokenizers
        except ImportError as error:
            raise _needs_extra("a tokenizer file needs the tokenizers library", path) from error
        path, configured = file_of(path), _end_in(path)
        try:
            content = path.read_bytes().removeprefix(codecs.BOM_UTF8)
            self._inner: Any = tokenizers.Tokenizer.from_buffer(content)
        except OSError as error:
            hint = "name a tokenizer.json, or a folder that a tokenizer's save_pretrained has written"
            raise UserError("cannot be read", key="data.tokenizer", value=str(path), hint=hint) from error
        except Exception as error:  # the library raises Exception itself
            raise UserError(f"not a tokenizer.json ({error})", key="data.tokenizer", value=str(path)) from error
        self._path = path
        self._describe(self._inner.get_vocab(with_added_tokens=True), configured)
        self.digest = hashlib.sha256(content + "".join(configured).encode()).hexdigest()[:16]

    def _describe(self, ids: Mapping[str, int], end_tokens: Sequence[str | None]) -> None:
        self.vocab = max(ids.values()) + 1
        self.end: tuple[int, ...] = next(((ids[t],) for t in (*end_tokens, *END_OF_TEXT) if t and t in ids), ())
        bare, framed = self.encode("a"), self._framed("a")
        starts = (at for at in range(len(framed)) if bare and framed[at : at + len(bare)] == bare)
        self.begin: tuple[int, ...] = tuple(framed[: next(starts, 0)])

    @cached_property
    def transformers(self) -> Any:
        """The same tokenizer as a `transformers` object. It is shared, so copy it before changing it."""
        library = _transformers(self._path)
        if (self._path.parent / "tokenizer_config.json").is_file() and self._path == file_of(self._path.parent):
            return library.PreTrainedTokenizerFast.from_pretrained(self._path.parent)
        ends = {"bos_token": self.decode(self.begin[:1]), "eos_token": self.decode(self.end)}
        made = library.PreTrainedTokenizerFast(tokenizer_object=self._inner, **{k: v for k, v in ends.items() if v})
        if (file := self._path.parent / "chat_template.jinja").is_file():
            made.chat_template = file.read_text(encoding="utf-8")
        return made

    @property
    def special(self) -> Mapping[str, str]:
        return {name: token for name, token in self.transformers.special_tokens_map.items() if isinstance(token, str)}

    @property
    def added(self) -> Sequence[str]:
        return [token.content for token in self.transformers.added_tokens_decoder.values()]

    @property
    def templates(self) -> Mapping[str, str]:
        if not any((self._path.parent / name).is_file() for name in ("tokenizer_config.json", "chat_template.jinja")):
            return {}
        found = self.transformers.chat_template or _processor_template(self._path.parent)
        return found if isinstance(found, dict) else {"default": found} if found else {}

    def pieces(self, document: bytes) -> Iterator[NDArray[Any]]:
        for piece in cut([document], CHUNK):
            yield np.array(self.encode(_decoded(piece)), np.uint32)

    def marked(self, parts: Sequence[Part]) -> tuple[NDArray[Any], NDArray[np.bool_]]:
        return self._marked(self._encoding("".join(text for text, _ in parts)), parts)

    def marked_each(self, documents: Sequence[Sequence[Part]]) -> list[tuple[NDArray[Any], NDArray[np.bool_]]]:
        if self._inner is None or len(documents) < PARALLEL_FROM:
            return [self.marked(parts) for parts in documents]
        texts = [_encodable("".join(text for text, _ in parts)) for parts in documents]
        encodings = self._unlimited().encode_batch(texts, add_special_tokens=False)
        return [self._marked(encoding, parts) for encoding, parts in zip(encodings, documents, strict=True)]

    def _marked(self, encoding: Any, parts: Sequence[Part]) -> tuple[NDArray[Any], NDArray[np.bool_]]:
        """As in `transformers`, a token is learned if it overlaps a learned part."""
        tokens = range(len(encoding))
        span_of = encoding.token_to_chars  # the list of all offsets takes longer than a search
        mask = np.zeros(len(tokens), np.bool_)
        start = 0
        for text, learned in parts:
            if learned and text:
                first = bisect_right(tokens, start, key=lambda token: span_of(token)[1])
                mask[first : bisect_left(tokens, start + len(text), key=lambda token: span_of(token)[0])] = True
            start += len(text)
        return np.array(encoding.ids, np.uint32), mask

    def encode_each(self, documents: Sequence[bytes]) -> list[NDArray[Any]]:
        texts = [_decoded(document) for document in documents]
        if self._inner is None:
            return [np.array(self.encode(text), np.uint32) for text in texts]
        encodings = self._unlimited().encode_batch_fast(texts, add_special_tokens=False)
        return [np.array(encoding.ids, np.uint32) for encoding in encodings]

    def encode(self, text: str) -> list[int]:
        return self._encoding(text).ids

    def decode(self, tokens: Sequence[int]) -> str:
        return self._inner.decode(list(tokens), skip_special_tokens=False)

    @cached_property
    def special_ids(self) -> frozenset[int]:
        """Those of the tokens that stand for no text."""
        added = (
            self.transformers.added_tokens_decoder if self._inner is None else self._inner.get_added_tokens_decoder()
        )
        return frozenset([*self.begin, *self.end, *(number for number, token in added.items() if token.special)])

    def spelling(self, token: int) -> str:
        """The token's entry in the vocabulary; empty if it has none."""
        find = self.transformers.convert_ids_to_tokens if self._inner is None else self._inner.id_to_token
        return find(token) or ""

    def _framed(self, text: str) -> list[int]:
        """The ids with the special tokens that the tokenizer adds."""
        return self._encoding(text, special=True).ids

    def _encoding(self, text: str, *, special: bool = False) -> Any:
        if len(text) < LONG_TEXT:
            return self._unlimited().encode(_encodable(text), add_special_tokens=special)
        return self._unlimited().encode_batch([_encodable(text)], add_special_tokens=special)[0]

    def _unlimited(self) -> Any:
        """Calls of `transformers` leave their settings behind. Resetting them needs every other thread to be idle."""
        if self._inner.truncation is not None or self._inner.padding is not None:
            self._inner.no_truncation()
            self._inner.no_padding()
        return self._inner


class Pretrained(HuggingFace):
    """A folder as ``AutoTokenizer`` reads it, which may differ from its ``tokenizer.json``, or not have one."""

    def __init__(self, folder: Path) -> None:
        library = _transformers(folder)
        try:
            made = library.AutoTokenizer.from_pretrained(folder, trust_remote_code=False, local_files_only=True)
        except Exception as error:  # each format's reader raises its own
            problem = f"transformers cannot read it ({' '.join(str(error).split())[:200]})"
            hint = "install what it asks for, or save it again with save_pretrained"
            raise UserError(problem, key="data.tokenizer", value=str(folder), hint=hint) from error
        made.chat_template = made.chat_template or _processor_template(folder)
        self.transformers, self._inner = made, getattr(made, "backend_tokenizer", None)
        self._describe(made.get_vocab(), [made.eos_token])
        files = [(name, (folder / name).read_bytes()) for name in TOKENIZER_FILES if (folder / name).is_file()]
        named = repr([(name, hashlib.sha256(content).hexdigest()) for name, content in files])
        self.digest = hashlib.sha256(named.encode()).hexdigest()[:16]

    @property
    def templates(self) -> Mapping[str, str]:
        found = self.transformers.chat_template
        return found if isinstance(found, dict) else {"default": found} if found else {}

    def marked(self, parts: Sequence[Part]) -> tuple[NDArray[Any], NDArray[np.bool_]]:
        if self._inner is not None:
            return super().marked(parts)
        # A tokenizer written in Python has no offsets: a part begins where the ids of the text before it end.
        ids, before = self.encode("".join(text for text, _ in parts)), ""
        mask = np.zeros(len(ids), np.bool_)
        for text, learned in parts:
            mask[common_prefix(ids, self.encode(before)) :] = learned
            before += text
        return np.array(ids, np.uint32), mask

    def encode(self, text: str) -> list[int]:
        if self._inner is not None:
            return super().encode(text)
        return self.transformers.encode(_encodable(text), add_special_tokens=False, verbose=False)

    def decode(self, tokens: Sequence[int]) -> str:
        return self.transformers.decode(list(tokens)) if self._inner is None else super().decode(tokens)

    def _framed(self, text: str) -> list[int]:
        return self.transformers.encode(text)


def _processor_template(folder: Path) -> str | None:
    file = folder / PROCESSOR_TEMPLATE
    try:
        return json.loads(file.read_bytes())["chat_template"] if file.is_file() else None
    except (OSError, ValueError, LookupError, TypeError) as error:
        raise UserError("it holds no chat template", file=str(file), hint="repair or delete it") from error


def load_tokenizer(name: str, base: Path) -> Tokenizer:
    """``"bytes"``, or the path of a ``tokenizer.json`` or of a tokenizer's folder, relative to `base`.

    Raises:
        UserError: the file cannot be read, or the library is not installed.
    """
    if name == "bytes":
        return Bytes()
    path = base / name
    if not has_tokenizer(path) or (file_of(path).is_file() and not (path / "tokenizer_config.json").is_file()):
        return HuggingFace(path)
    stats = [file.stat() for name in (*TOKENIZER_FILES, "config.json") if (file := path / name).is_file()]
    return _pretrained(path.absolute(), tuple((s.st_size, s.st_mtime_ns, s.st_ino) for s in stats))


@lru_cache(maxsize=2)
def _pretrained(folder: Path, version: object) -> Pretrained:
    """Loading takes up to seconds, and planning loads a corpus several times."""
    return Pretrained(folder)


def clear_cache() -> None:
    """Free the tokenizers that were kept for the next corpus."""
    _pretrained.cache_clear()


def has_tokenizer(folder: Path) -> bool:
    """Whether `folder` has a vocabulary. Without one, ``AutoTokenizer`` may build an empty tokenizer."""
    return any((folder / name).is_file() for name in VOCABULARIES)


def _transformers(path: Path) -> Any:
    try:
        import transformers
    except ImportError as error:
        raise _needs_extra("this tokenizer needs the transformers library", path) from error
    return transformers


def _needs_extra(problem: str, path: Path) -> UserError:
    return UserError(problem, key="data.tokenizer", value=str(path), hint=install_command("hf"))


def _decoded(document: bytes) -> str:
    try:
        return document.decode()
    except UnicodeDecodeError:
        problem = 'the data is not UTF-8, so only the tokenizer "bytes" can take it undecoded'
        raise UserError(problem, key="data.encoding", hint="name its encoding, or use that tokenizer") from None


def _encodable(text: str) -> str:
    """A prompt with "?" for each lone surrogate, which JSON can hold and UTF-8 cannot. Training data has none."""
    return text if text.isascii() else text.encode(errors="replace").decode()


def with_opening(ids: NDArray[Any], opening: tuple[int, ...]) -> NDArray[Any]:
    """`ids` after the ids `opening`, unless they begin with these already."""
    return (
        ids if tuple(ids[: len(opening)].tolist()) == opening else np.concatenate([np.array(opening, ids.dtype), ids])
    )


def encoded(
    tokenizer: Tokenizer, parts: Sequence[Part], opening: tuple[int, ...]
) -> tuple[NDArray[Any], NDArray[np.bool_]]:
    """The ids of `parts` with their `opening`, and the loss mask."""
    return opened(*tokenizer.marked(parts), opening)


def opened(
    ids: NDArray[Any], learned: NDArray[np.bool_], opening: tuple[int, ...]
) -> tuple[NDArray[Any], NDArray[np.bool_]]:
    """`ids` and their loss mask after `opening`."""
    if not opening:
        return ids, learned
    ids = with_opening(ids, opening)
    return ids, np.concatenate([np.zeros(len(ids) - len(learned), np.bool_), learned])


def common_prefix(one: Sequence[object], other: Sequence[object]) -> int:
    """The length of the common prefix of two texts or lists."""
    size = min(len(one), len(other))
    return size if one[:size] == other[:size] else next(at for at in range(size) if one[at] != other[at])


def decoded_parts(tokenizer: Tokenizer, ids: Sequence[int], learned: Sequence[bool]) -> list[Part]:
    """The inverse of ``marked``. Each part is decoded after the ids before it, on which its spaces may depend."""
    parts, at = list[Part](), 0
    for mark, group in groupby(learned):
        stop, context = at + len(list(group)), max(0, at - 4)
        before, text = tokenizer.decode(ids[context:at]), tokenizer.decode(ids[context:stop])
        parts.append((text[len(before) :] if text.startswith(before) else tokenizer.decode(ids[at:stop]), bool(mark)))
        at = stop
    return parts


def file_of(path: Path) -> Path:
    """The ``tokenizer.json`` that `path` names, or that is in the folder of this name."""
    return path / "tokenizer.json" if path.is_dir() else path


def _end_in(folder: Path) -> tuple[str, ...]:
    """The ``eos_token`` in the tokenizer configuration in `folder`, if any."""
    try:
        told = json.loads((folder / "tokenizer_config.json").read_bytes()).get("eos_token")
    except OSError, ValueError, AttributeError:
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


def character_start(text: bytes, at: int) -> int:
    """The start of the UTF-8 character that byte `at` belongs to."""
    starts = (place for place in range(at, max(-1, at - 4), -1) if place >= len(text) or text[place] & 0xC0 != 0x80)
    return next(starts, at)


def cut(pieces: Iterable[bytes], size: int) -> Iterator[bytes]:
    """Re-chunk the bytes into pieces of at most `size`, split at line ends or else between characters."""
    held = b""
    for piece in pieces:
        held += piece
        start = 0
        while len(held) - start > size:
            stop = held.rfind(b"\n", start, start + size) + 1 or max(start + 1, character_start(held, start + size))
            yield held[start:stop]
            start = stop
        held = held[start:]
    if held:
        yield held
