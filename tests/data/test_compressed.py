"""Compressed files are read as their plain ones, or named."""

from __future__ import annotations

import bz2
import gzip
import json
import lzma
from collections.abc import Callable
from compression import zstd
from pathlib import Path

import pytest

from shoal import data
from shoal.data import compressed
from shoal.data.text import TextCorpus
from shoal.errors import UserError

TEXT = "".join(f"{n}: Grüße aus Zürich, {n * n % 97} Fische\n" for n in range(400))
RECORDS = "".join(json.dumps({"text": line}) + "\n" for line in TEXT.splitlines())
TABLE = "text\n" + "".join(f'"{line}"\n' for line in TEXT.splitlines())


KINDS: dict[str, Callable[[bytes], bytes]] = {
    ".gz": gzip.compress,
    ".bz2": bz2.compress,
    ".xz": lzma.compress,
    ".zst": zstd.compress,
}


def load(folder: Path, file: str, source: str = "files", **given: object) -> TextCorpus:
    given = {"tokenizer": "bytes", "sequence": 16, "held_out": 0.2, "args": {}, **given}
    found = data.load(source=source, base=folder, files=[file], **given)  # type: ignore[arg-type]
    assert isinstance(found, TextCorpus)
    return found


@pytest.mark.system
@pytest.mark.parametrize("ending", KINDS)
def test_texts_and_records(tmp_path: Path, ending: str) -> None:
    for name, source, content in (
        ("a.txt", "files", TEXT.replace("\n", "\r\n").encode()),
        ("a.jsonl", "records", RECORDS.encode()),
        ("a.csv", "records", TABLE.encode("utf-8-sig")),
    ):
        (tmp_path / name).write_bytes(content)
        (tmp_path / (name + ending)).write_bytes(KINDS[ending](content))
        plain, packed = (load(tmp_path, each, source) for each in (name, name + ending))
        assert packed.digest() == plain.digest()
        assert bytes(packed.rows.held_out) == bytes(plain.rows.held_out) != b""


def test_what_is_damaged_or_grows_beyond_measure(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for ending, compress in KINDS.items():
        packed = compress(TEXT.encode())
        (tmp_path / f"cut.txt{ending}").write_bytes(packed[: len(packed) // 2])
        with pytest.raises(UserError, match=rf"data.files: cut.txt{ending} is damaged or truncated"):
            load(tmp_path, f"cut.txt{ending}")
    monkeypatch.setattr(compressed, "LEAST_BYTES", 1 << 20)
    (tmp_path / "bomb.txt.gz").write_bytes(gzip.compress(bytes([97]) * (1 << 22)))
    with pytest.raises(UserError, match=r"bomb\.txt\.gz unpacks to more than 250 times its size"):
        load(tmp_path, "bomb.txt.gz")


def test_bytes_as_they_are(tmp_path: Path) -> None:
    packed = gzip.compress(TEXT.encode())
    (tmp_path / "a.txt.gz").write_bytes(packed)
    assert bytes(load(tmp_path, "a.txt.gz", encoding="bytes", held_out=0.0).rows.train)[:-1] == packed
