"""Text files in any encoding give the same text, or an error that names the file."""

from __future__ import annotations

import codecs
import warnings
from pathlib import Path
from typing import Any

import pytest

from shoal import data
from shoal.data import documents
from shoal.data.text import TextCorpus, find_files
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
        assert rows(load(tmp_path, "saved.txt")) == rows(plain)
    raw = load(tmp_path, "saved.txt", encoding="bytes", held_out=0.0)
    assert rows(raw)[0][:-1] == TEXT.replace("\n", end).encode(encoding)


@pytest.mark.parametrize(
    ("mark", "encoding"),
    [
        (codecs.BOM_UTF8, "utf-8"),
        (codecs.BOM_UTF16_LE, "utf-16-le"),
        (codecs.BOM_UTF16_BE, "utf-16-be"),
        (codecs.BOM_UTF32_LE, "utf-32-le"),
        (codecs.BOM_UTF32_BE, "utf-32-be"),
    ],
)
def test_a_byte_order_mark_says_what_a_text_is_in(
    tmp_path: Path, mark: bytes, encoding: str, monkeypatch: pytest.MonkeyPatch, told: Any
) -> None:
    (tmp_path / "plain.txt").write_text(TEXT, encoding="utf-8")
    (tmp_path / "saved.txt").write_bytes(mark + TEXT.encode(encoding))
    plain = load(tmp_path, "plain.txt")
    assert b"".join(part[:-1] for part in rows(plain)).decode() == TEXT
    monkeypatch.setattr(documents, "CHUNK", 101)  # characters lie across the ends of what is read at once
    assert rows(load(tmp_path, "saved.txt")) == rows(plain)
    assert rows(load(tmp_path, "*.txt")) == rows(plain), "a copy in another encoding is a copy"
    assert told() == ["data: dropped 1 file: a copy of another (saved.txt)"]


def test_a_legacy_encoding_is_refused_by_name_until_the_job_says_it(tmp_path: Path) -> None:
    (tmp_path / "new.txt").write_text("Äpfel\n" * 9, encoding="utf-8")
    (tmp_path / "old.txt").write_bytes(PLAIN.encode("cp1252"))
    shown = (
        r"data.encoding: old.txt is not UTF-8.*encoding = \"cp1252\" if this looks correct: \"[^\"]*Grüße aus Zürich"
    )
    with pytest.raises(UserError, match=shown):
        load(tmp_path)
    found = load(tmp_path, encoding="windows-1252", held_out=0.0)
    assert rows(found) == ("Äpfel\n".encode() * 9 + b"\0" + PLAIN.encode() + b"\0", b"")
    with pytest.raises(UserError, match=r"old.txt is neither UTF-8 nor shift_jis"):
        load(tmp_path, encoding="shift_jis")


@pytest.mark.parametrize(
    "first",
    ['<meta charset="iso-8859-1">\n', "<?xml version='1.0' encoding='windows-1252'?>\n", "# -*- coding: cp1252 -*-\n"],
)
def test_a_file_may_declare_what_it_is_in(tmp_path: Path, first: str) -> None:
    (tmp_path / "page").write_bytes((first + PLAIN).encode("cp1252"))
    assert rows(load(tmp_path, held_out=0.0))[0].decode() == f"{first}{PLAIN}\0"


def test_a_text_that_was_cut_off_keeps_its_bytes(tmp_path: Path, told: Any) -> None:
    cut = TEXT.encode()[: TEXT.encode().rindex("ü".encode()) + 1]
    (tmp_path / "cut.txt").write_bytes(cut)
    assert rows(load(tmp_path, held_out=0.0))[0] == cut + b"\0"
    assert told() == ["data: noted 1 file: UTF-8 with damaged characters (cut.txt)"]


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


@pytest.mark.parametrize(
    ("name", "why"), [("cp12", "no such encoding"), ("utf-7", "cannot be distinguished from UTF-8")]
)
def test_an_encoding_that_cannot_be_used_is_refused(tmp_path: Path, name: str, why: str) -> None:
    (tmp_path / "a.txt").write_text(TEXT, encoding="utf-8")
    with pytest.raises(UserError, match=rf"data.encoding: .*{why}, got '{name}'"):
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
