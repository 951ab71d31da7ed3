"""Text files give the same text in the job's encoding, or an error that names the file and the line."""

from __future__ import annotations

import codecs
import warnings
from pathlib import Path
from typing import Any

import pytest

from shoal import data
from shoal.data import documents
from shoal.data.shards import ShardedCorpus
from shoal.data.splits import find_files
from shoal.data.text import TextCorpus
from shoal.errors import Notice, UserError

TEXT = "".join(f"{n}: Grüße aus Zürich – „schöne Straße“ 🐟 日本\n" for n in range(60))
PLAIN = TEXT.replace("🐟 日本", "und Café")
"""What Windows-1252 can hold."""


def load(folder: Path, *files: str, **given: Any) -> TextCorpus:
    table = {"tokenizer": "bytes", "sequence": 8, "held_out": 0.2, "args": {}}
    found = data.load(source="files", base=folder, files=files or ["*"], **{**table, **given})
    assert isinstance(found, TextCorpus)
    return found


def rows(corpus: TextCorpus) -> tuple[bytes, bytes]:
    return bytes(corpus.rows.train), bytes(corpus.rows.held_out)


@pytest.fixture
def told(recwarn: pytest.WarningsRecorder) -> Any:
    warnings.simplefilter("always")
    return lambda: [str(each.message) for each in recwarn if issubclass(each.category, Notice)]


@pytest.mark.parametrize("end", ["\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_lines_end_alike_whatever_system_they_come_from(
    tmp_path: Path, end: str, encoding: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "plain.txt").write_text(TEXT, encoding="utf-8")
    (tmp_path / "saved.txt").write_bytes(TEXT.replace("\n", end).encode(encoding))
    plain = load(tmp_path, "plain.txt")
    for size in (documents.CHUNK, 7, 1):  # an end lies across what is read at once
        monkeypatch.setattr(documents, "CHUNK", size)
        monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / f"cache-{size}"))
        assert rows(load(tmp_path, "saved.txt", encoding=encoding)) == rows(plain)
    raw = load(tmp_path, "saved.txt", encoding="bytes", held_out=0.0)
    assert rows(raw)[0][:-1] == TEXT.replace("\n", end).encode(encoding)


@pytest.fixture(params=["files", "shards"])
def source(request: pytest.FixtureRequest) -> str:
    return request.param


def learned(folder: Path, source: str, **given: Any) -> str:
    table = {"tokenizer": "bytes", "sequence": 8, "held_out": 0.0, "args": {}} | given
    corpus = data.load(source=source, base=folder, files=["*"], **table)
    if isinstance(corpus, TextCorpus):
        return corpus.decode(corpus.rows.train.tolist())
    assert isinstance(corpus, ShardedCorpus)
    return "".join(corpus.decode(corpus.store.read(number).tolist()) for number in range(len(corpus.index.shards)))


def test_a_byte_order_mark_is_not_part_of_the_text(tmp_path: Path, source: str, told: Any) -> None:
    (tmp_path / "plain.txt").write_text(TEXT, encoding="utf-8")
    (tmp_path / "saved.txt").write_text(TEXT, encoding="utf-8-sig")
    assert learned(tmp_path, source) == learned(tmp_path, source, encoding="UTF8") == f"{TEXT}\0"
    assert {*told()} == {"data: dropped 1 file: a copy of another (saved.txt)"}


@pytest.mark.parametrize(
    ("mark", "codec", "setting"),
    [
        (codecs.BOM_UTF16_LE, "utf-16-le", "utf-16"),
        (codecs.BOM_UTF16_BE, "utf-16-be", "utf-16"),
        (codecs.BOM_UTF32_LE, "utf-32-le", "utf-32"),
        (b"", "utf-16-le", "utf-16-le"),
    ],
)
def test_wide_text_is_refused_by_name_and_not_skipped_as_binary(
    tmp_path: Path, source: str, mark: bytes, codec: str, setting: str
) -> None:
    name = "saved.log" if mark else "saved.txt"
    (tmp_path / name).write_bytes(mark + TEXT.encode(codec))
    assert learned(tmp_path, source, encoding=setting) == f"{TEXT}\0"
    (tmp_path / "plain.txt").write_text(TEXT, encoding="utf-8")
    with pytest.raises(UserError, match=rf"{name}:1 is .*not UTF-8 .*--set data.encoding={setting if mark else ''}"):
        learned(tmp_path, source)


@pytest.mark.parametrize("first", ["Notes\n", '<meta charset="iso-8859-1">\n', "# -*- coding: cp1252 -*-\n"])
def test_a_legacy_encoding_is_refused_by_name_until_the_job_says_it(tmp_path: Path, source: str, first: str) -> None:
    (tmp_path / "old.txt").write_bytes((first + PLAIN).encode("cp1252"))
    with pytest.raises(UserError, match=r"data.encoding: old.txt:2 is not UTF-8 .*save it as UTF-8, or name the enc"):
        learned(tmp_path, source)
    assert learned(tmp_path, source, encoding="windows-1252") == f"{first}{PLAIN}\0"
    with pytest.raises(UserError, match=r"old.txt:2 is not shift_jis"):
        learned(tmp_path, source, encoding="shift_jis")
    (tmp_path / "new.txt").write_text("Obst\nÄpfel\n" * 9, encoding="utf-8")
    with pytest.raises(UserError, match=r"new.txt:2 is UTF-8, not cp1252 .*; save all files in one encoding"):
        learned(tmp_path, source, encoding="cp1252")


def test_a_damaged_file_is_dropped_up_to_a_thousandth_of_the_text(tmp_path: Path, source: str, told: Any) -> None:
    cut = "encoding: latin-1\nGrüße\nGrü".encode()[:-1]
    (tmp_path / "cut.txt").write_bytes(cut)
    (tmp_path / "photo.jpg").write_bytes(bytes(range(256)) * 99)
    (tmp_path / "sound.txt").write_text("a" * (998 * len(cut)))
    with pytest.raises(UserError, match=r"cut.txt:3 is not UTF-8 \(0.1 % of the data cannot be decoded"):
        learned(tmp_path, source)
    (tmp_path / "sound.txt").write_text("a" * (999 * len(cut)))
    assert learned(tmp_path, source) == "a" * (999 * len(cut)) + "\0"
    assert told() == ["data: dropped 1 file: not UTF-8 (cut.txt)", "data: dropped 1 file: not text (photo.jpg)"]


@pytest.mark.parametrize("held_out", [0.1, 0.2, 0.3])
def test_a_long_line_is_cut_between_characters(
    tmp_path: Path, held_out: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    line = "天地玄黄🐟" * 101
    (tmp_path / "a.txt").write_text(line, encoding="utf-8")
    assert "".join(part[:-1].decode() for part in rows(load(tmp_path, held_out=held_out))) == line
    monkeypatch.setattr(documents, "CHUNK", 50)
    document = documents.document_in(tmp_path / "a.txt", None)
    assert document is not None and "".join(piece.decode() for piece in document.read()) == line


def test_what_is_no_text_is_left_out_and_told_each_time(tmp_path: Path, told: Any) -> None:
    (tmp_path / "a.txt").write_text(TEXT, encoding="utf-8")
    alone = rows(load(tmp_path))
    for name in ("photo.jpg", "Thumbs.db", "x.png", "z.zip"):
        (tmp_path / name).write_bytes(b"\xff\xd8\xff\xe0\0\x10" + bytes(range(256)) * 9 + name.encode())
    assert [rows(load(tmp_path)), rows(load(tmp_path))] == [alone, alone]
    assert told() == ["data: dropped 4 files: not text (first: Thumbs.db)"] * 2
    with pytest.raises(UserError, match=r"photo.jpg is not text; .*encoding = \"bytes\" to train on raw bytes"):
        load(tmp_path, "*.jpg")
    as_it_is = load(tmp_path, "*.jpg", encoding="bytes", held_out=0.0)
    assert rows(as_it_is)[0] == (tmp_path / "photo.jpg").read_bytes() + b"\0"


@pytest.mark.parametrize("name", ["cp12", "hex"])
def test_an_encoding_that_cannot_be_used_is_refused(tmp_path: Path, name: str) -> None:
    (tmp_path / "a.txt").write_text(TEXT, encoding="utf-8")
    with pytest.raises(UserError, match=rf"data.encoding: no such encoding, got '{name}'"):
        load(tmp_path, encoding=name)


def test_brackets_in_names_are_names(tmp_path: Path) -> None:
    for name in ("notes [2024].txt", "notes 2.txt", "old [1]/a.txt", "old 1/b.txt"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(name)
    wanted = {
        "notes [2024].txt": ["notes [2024].txt"],
        "old [1]/*": ["a.txt"],
        "notes [0-9].txt": ["notes 2.txt"],
        str(tmp_path / "old [1]" / "a.txt"): ["a.txt"],
    }
    assert {pattern: [path.name for path in find_files([pattern], tmp_path)] for pattern in wanted} == wanted


def test_what_runs_have_left_behind_is_no_data(tmp_path: Path) -> None:
    run = tmp_path / "runs" / "job" / "1"
    (run / "events").mkdir(parents=True)
    for path in (run / "job.toml", run / "cluster.toml", run / "plan.json", run / "events" / "a", tmp_path / "a.txt"):
        path.write_text("text")
    assert [path.name for path in find_files(["**/*"], tmp_path)] == ["a.txt"]
    assert [path.name for path in find_files(["runs/job/1/events/*"], tmp_path)] == ["a"], "unless it is asked for"
