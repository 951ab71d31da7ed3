"""Miniature sharded corpora: text of unlike kinds, and limits with which a small corpus has many blocks."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from shoal.data.shards import surveying

_ALPHABETS = {
    "prose": "etaoinshrdlu",
    "code": "abcxyz_(){}=;019",
    "greek": "αβγδεζηθικλμ",
    "chinese": "天地玄黄宇宙洪荒日月盈昃",
}
KINDS = tuple(_ALPHABETS)


def shrink(monkeypatch: pytest.MonkeyPatch, shard_bytes: int = 4096) -> None:
    """Let 30 kB be a large corpus, by default with shards of 4 kB and blocks of 100 kB."""
    monkeypatch.setattr(surveying, "SMALL_BYTES", 30_000)
    monkeypatch.setattr(surveying, "shard_bytes", lambda total_bytes: shard_bytes)
    monkeypatch.setattr(surveying, "HELD_OUT_BYTES", 20_000)


def text_of(kind: str, nbytes: int, seed: int) -> str:
    """About `nbytes` of lines of words, which are those of all texts of this kind."""
    spelling = random.Random(kind)
    words = ["".join(spelling.choices(_ALPHABETS[kind], k=spelling.randint(1, 7))) for _ in range(200)]
    generator = random.Random(seed)
    lines = []
    while nbytes > 0:
        lines.append(" ".join(generator.choices(words, k=generator.randint(2, 14))) + "\n")
        nbytes -= len(lines[-1].encode())
    return "".join(lines)


def write_texts(folder: Path, count: int, nbytes: int) -> list[Path]:
    """Files of unequal sizes around `nbytes`, each of a random kind."""
    folder.mkdir(parents=True, exist_ok=True)
    generator = random.Random(count)
    paths = [folder / f"{number:04}.txt" for number in range(count)]
    for number, path in enumerate(paths):
        text = text_of(generator.choice(KINDS), generator.randint(nbytes // 5, 9 * nbytes // 5), number)
        path.write_bytes(text.encode())
    return paths
