"""Hugging Face tokenizers with added tokens, as folders in the cache that any reader of tokenizers can use."""

from __future__ import annotations

import hashlib
import json
import shutil
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any

from shoal.errors import UserError
from shoal.hub import repositories
from shoal.utils import cache


def extended(path: Path, tokens: Sequence[str]) -> Path:
    """The tokenizer at `path`, a folder or a ``tokenizer.json``, with `tokens`; `path` itself if it has them all.

    Raises:
        UserError: the tokenizer cannot be read, or the cache cannot be written.
    """
    if vocabulary(path).keys() >= {*tokens}:
        return path
    files = [path / name for name in repositories.TOKENIZER_FILES] if path.is_dir() else [path]
    digest = hashlib.sha256(json.dumps(list(tokens)).encode())
    for file in filter(Path.is_file, files):
        digest.update(file.read_bytes())
    folder = cache.use(cache.cache_folder() / f"{digest.hexdigest()}.tokenizer")
    if not folder.is_dir():
        try:
            _write(path, tokens, folder)
        except Exception as error:  # the library raises Exception itself
            problem = f"they cannot be added to the tokenizer {path}: {str(error).strip().partition(chr(10))[0]}"
            raise UserError(problem, key="model.add_tokens", hint="use a Hugging Face tokenizer") from error
    return folder


def extends(path: Path, original: Path) -> bool:
    """Whether the tokenizer at `path` has all tokens of that at `original`, with the same ids."""
    return bool(known := vocabulary(original)) and known.items() <= vocabulary(path).items()


def vocabulary(path: Path) -> Mapping[str, int]:
    """Token → id, of a ``tokenizer.json`` or a tokenizer's folder; empty if there is no readable one."""
    files = [path / name for name in repositories.VOCABULARIES] if path.is_dir() else [path]
    file = next(filter(Path.is_file, files), None)
    return {} if file is None else _vocabulary(file, file.stat().st_mtime_ns)


@lru_cache(maxsize=2)
def _vocabulary(file: Path, changed_ns: int) -> Mapping[str, int]:
    with suppress(Exception):  # whoever tokenises with it reports the cause
        if file.name in repositories.VOCABULARIES and file.name != "tokenizer.json":
            return _from_folder(file.parent).get_vocab()
        import tokenizers

        return tokenizers.Tokenizer.from_str(file.read_text(encoding="utf-8-sig")).get_vocab(with_added_tokens=True)
    return {}


def _from_folder(folder: Path) -> Any:
    import transformers

    return transformers.AutoTokenizer.from_pretrained(folder, local_files_only=True, trust_remote_code=False)


def _write(path: Path, tokens: Sequence[str], folder: Path) -> None:
    import transformers

    tokenizer = _from_folder(path) if path.is_dir() else transformers.PreTrainedTokenizerFast(tokenizer_file=str(path))
    known = tokenizer.get_vocab()
    tokenizer.add_tokens([transformers.AddedToken(token, normalized=False) for token in tokens if token not in known])
    folder.parent.mkdir(parents=True, exist_ok=True)
    temporary = Path(tempfile.mkdtemp(dir=folder.parent))
    try:
        tokenizer.save_pretrained(temporary)
        with suppress(OSError):  # another process was quicker
            temporary.rename(folder)
    finally:
        shutil.rmtree(temporary, ignore_errors=True)
