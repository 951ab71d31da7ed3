"""Every record format gives the same samples, or an error that says what is missing."""

from __future__ import annotations

import csv
import io
import json
import re
import warnings
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from shoal import data
from shoal.data.formats import json_values
from shoal.data.packing import BEGINS, IGNORE, READ
from shoal.data.text import TextCorpus
from shoal.errors import Notice, UserError

pytestmark = pytest.mark.filterwarnings("ignore:data. ignored field")

TEXTS = ["Grüße, „Welt“ 🐟", 'He said "no";\nand left', "plain | text\twith a tab", "last, but not least"]
ROWS = [{"text": text, "label": k} for k, text in enumerate(TEXTS)]


TURNED = [{"label": k, "text": text} for k, text in enumerate(TEXTS)]


def load(folder: Path, *files: str, **given: Any) -> TextCorpus:
    table = {"tokenizer": "bytes", "sequence": 64, "held_out": 0.0, "args": {}}
    found = data.load(source="records", base=folder, files=files, **{**table, **given})
    assert isinstance(found, TextCorpus)
    return found


def said(corpus: TextCorpus) -> list[str]:
    """The samples as text, with the parts excluded from the loss in braces."""
    samples: list[bytes] = []
    before = False
    for mark, byte in zip(*np.divmod(corpus.rows.train, 256), strict=True):
        read = mark in (READ, BEGINS)
        if mark >= BEGINS:
            samples.append(b"")
            before = False
        samples[-1] += b"{" * (read and not before) + b"}" * (before and not read) + bytes([byte])
        before = read
    return [sample.decode() for sample in samples]


def table(separator: str, rows: list[dict[str, Any]] = ROWS, newline: str = "\r\n") -> str:
    file = io.StringIO(newline="")
    writer = csv.DictWriter(file, list(rows[0]), delimiter=separator, lineterminator=newline)
    writer.writeheader()
    writer.writerows(rows)
    return file.getvalue()


def in_lines(rows: list[Any]) -> str:
    return "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows)


FORMS = {
    "a.jsonl": in_lines(ROWS).encode(),
    "marked.jsonl": b"\xef\xbb\xbf" + in_lines(ROWS).replace("\n", "\r\n").encode(),
    "wide.ndjson": in_lines(ROWS).encode("utf-16"),
    "a list.json": json.dumps(ROWS, indent=2).encode(),
    "strings.json": json.dumps(TEXTS).encode(),
    "a.csv": table(",").encode(),
    "excel.csv": table(";").encode("utf-8-sig"),
    "told.csv": ("sep=|\n" + table("|")).encode(),
    "Unicode Text.TSV": table("\t").encode("utf-16"),
    "spaced.csv": re.sub("^(label|[0-9]),", r"\1, ", table(",", TURNED), flags=re.MULTILINE).encode(),
    "mac.csv": table(",", newline="\r").encode(),
    "titled.csv": ("My texts,\r\n,\r\n" + table(",") + ",\r\n").encode(),
    "numbered.csv": table(",", [{"": k, **row} for k, row in enumerate(ROWS)]).encode(),
}


@pytest.mark.parametrize("name", FORMS)
def test_every_form_says_the_same(tmp_path: Path, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(json_values, "CHUNK", 50)  # records lie across the ends of what is read at once
    (tmp_path / name).write_bytes(FORMS[name])
    encoding = "utf-16" if name in ("wide.ndjson", "Unicode Text.TSV") else None
    assert said(load(tmp_path, name, encoding=encoding)) == [text + "\0" for text in TEXTS]


@pytest.mark.system
def test_parquet_and_what_datasets_has_saved(tmp_path: Path) -> None:
    pyarrow = pytest.importorskip("pyarrow")
    from pyarrow import parquet

    rows = pyarrow.Table.from_pylist(ROWS)
    parquet.write_table(rows, tmp_path / "a.parquet", row_group_size=3)
    for name in ("train", "test"):
        (tmp_path / "saved" / name).mkdir(parents=True)
        (tmp_path / "saved" / name / "state.json").write_text('{"_data_files": []}')
        for file, part in {"data-00000-of-00001.arrow": rows, "cache-0.arrow": rows.slice(0, 1)}.items():
            with pyarrow.ipc.new_stream(tmp_path / "saved" / name / file, rows.schema) as stream:
                stream.write_table(part)
    (tmp_path / "saved" / "dataset_dict.json").write_text('{"splits": ["train", "test"]}')
    wanted = [text + "\0" for text in TEXTS]
    assert said(load(tmp_path, "a.parquet")) == said(load(tmp_path, "saved/test")) == wanted
    with pytest.warns(Notice, match=r"data: skipped 1 file: the test split \(test/data-00000-of-00001.arrow\)"):
        assert said(load(tmp_path, "saved")) == wanted
    (tmp_path / "cut.parquet").write_bytes((tmp_path / "a.parquet").read_bytes()[:-9])
    with pytest.raises(UserError, match=r"cut.parquet cannot be read .*; is the file complete\?"):
        load(tmp_path, "cut.parquet")


ASKED, ANSWER = "What is a shoal?", "Many fish."
TURNS = [{"role": "user", "content": ASKED}, {"role": "assistant", "content": ANSWER}]


@pytest.mark.parametrize(
    "record",
    [
        {"messages": TURNS, "id": 3},
        {"messages": json.dumps(TURNS)},
        {"messages": str(TURNS)},
        {"messages": [{"role": "user", "content": [{"type": "text", "text": ASKED}]}, TURNS[1]]},
        {"conversations": [{"from": "human", "value": ASKED}, {"from": "gpt", "value": ANSWER}]},
        {"prompt": ASKED, "completion": ANSWER},
        {"prompt": TURNS[:1], "completion": TURNS[1:]},
        {"instruction": ASKED, "input": "", "output": ANSWER},
        {"Question": ASKED, "Answer": ANSWER, "id": "x"},
    ],
    ids="-".join,
)
def test_conversations_by_the_names_of_public_sets(tmp_path: Path, record: dict[str, Any]) -> None:
    (tmp_path / "a.jsonl").write_text(in_lines([record]))
    corpus = load(tmp_path, "a.jsonl")
    assert said(corpus) == [f"{{user:\n{ASKED}\n\nassistant:\n}}{ANSWER}\0"]
    targets = corpus.train.batch([0])[1]
    assert bytes(targets[targets != IGNORE].tolist()) == ANSWER.encode() + b"\0"
    assert said(load(tmp_path, "a.jsonl", template="none")) == [f"{{{ASKED}}}{ANSWER}\0"]


def test_an_instruction_may_have_an_input_and_a_conversation_more_turns(tmp_path: Path) -> None:
    (tmp_path / "a.json").write_text(json.dumps([{"instruction": "Add.", "input": "1, 2", "output": 3}]))
    (tmp_path / "b.jsonl").write_text(
        in_lines([{"messages": [{"role": "system", "content": "Be brief."}, *TURNS * 2]}])
    )
    turn = f"user:\n{ASKED}\n\nassistant:\n"
    assert said(load(tmp_path, ".", sequence=200)) == [
        "{user:\nAdd.\n\n1, 2\n\nassistant:\n}3\0",
        f"{{system:\nBe brief.\n\n{turn}}}{ANSWER}\0{{{turn}}}{ANSWER}\0",
    ]


def test_what_is_trained_on_is_asked_for_where_it_is_not_clear(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("review,stars\nGood enough,4\nNot for me,1\n")
    with pytest.raises(
        UserError, match=r'data.fields: a.csv has "review", "stars", and it is not clear.*write fields = '
    ):
        load(tmp_path, "a.csv")
    assert said(load(tmp_path, "a.csv", fields=["review"])) == ["Good enough\0", "Not for me\0"]
    assert said(load(tmp_path, "a.csv", fields=["review", "stars"], template="none")) == [
        "{Good enough}4\0",
        "{Not for me}1\0",
    ]
    with pytest.raises(
        UserError, match=r'data.fields: a.csv has no such field, got \'text\'; it has "review", "stars"'
    ):
        load(tmp_path, "a.csv", fields=["text"])
    (tmp_path / "b.jsonl").write_text(in_lines([{"response": "x", "prompt": "a", "completion": "b"}]))
    with pytest.raises(UserError, match=r'b.jsonl has "response", "prompt", "completion", and it is not clear'):
        load(tmp_path, "b.jsonl")


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("a.jsonl", '{"text": "a"}\n{"text": \'b\'}\n', r"a.jsonl:2 is not valid JSON \(Expecting value\)"),
        ("a.jsonl", '{"text": "a"}\n\n{"text": "b', r"a.jsonl:3 is not valid JSON \(Unterminated string"),
        ("a.json", '[{"text": "a"},\n', r"a.json:2 ends too early; is the file complete\?"),
        ("a.jsonl", '{"text": "a"}\n7\n', r"a.jsonl:2 is not a record"),
        ("a.jsonl", '{"question": "a", "answer": ["b", "c"]}\n', r"record 1 has a list where one text or a list of"),
        ("a.jsonl", '{"messages": [{"content": "a"}]}\n', r"a.jsonl: record 1 has a message without a role"),
        (
            "a.csv",
            "text,label\na,1\nb, and more,2\n",
            r"a.csv:3 has 3 cells, and the first row 2; put cells that hold a",
        ),
        (
            "a.txt",
            "text\n",
            r"a.txt is not a record file; supported are .jsonl, .*for plain text write source = \"files\"",
        ),
        ("a.jsonl", "", r"data.files: no training record has any target tokens; are their texts"),
    ],
)
def test_what_cannot_be_read_is_named(tmp_path: Path, name: str, content: str, message: str) -> None:
    (tmp_path / name).write_text(content)
    with pytest.raises(UserError, match=message):
        load(tmp_path, name)


@pytest.mark.parametrize("last", ["the end", 'the "end"'])
def test_a_stray_quote_does_not_swallow_the_following_rows(tmp_path: Path, last: str) -> None:
    texts = ["one", '"two', "three", last, '"five', 'six"']
    for name, separator in (("a.tsv", "\t"), ("a.csv", ",")):
        rows = [f"{number}{separator}{text}\n" for number, text in enumerate(texts)]
        (tmp_path / name).write_text(f"id{separator}text\n" + "".join(rows))
    assert said(load(tmp_path, "a.tsv")) == [text + "\0" for text in texts]
    with pytest.raises(UserError, match=r"a\.csv:3 has a quote that is not closed"):
        load(tmp_path, "a.csv")


def test_equal_records_are_held_out_together(tmp_path: Path) -> None:
    rows = [{"text": f"text number {n % 50}"} for n in range(100)]
    (tmp_path / "a.jsonl").write_text(in_lines(rows))
    corpus = load(tmp_path, "a.jsonl", held_out=0.1, sequence=16)
    held, train = (
        bytes((row % 256).astype("u1")).split(b"\0")[:-1] for row in (corpus.rows.held_out, corpus.rows.train)
    )
    assert (len(held), len(train)) == (10, 90)
    assert not set(held) & set(train)
    (tmp_path / "b.jsonl").write_text(in_lines(rows[:2]))
    assert len(load(tmp_path, "b.jsonl", held_out=0.01).held_out) == 1, "of few records one is held out"


def test_tokens_of_records_are_the_same_corpus(tmp_path: Path, cache: Path) -> None:
    (tmp_path / "a.jsonl").write_text(in_lines([{"messages": TURNS}] * 5))
    made = load(tmp_path, "a.jsonl")
    (file,) = cache.iterdir()
    plain = {"tokenizer": "bytes", "sequence": 64, "held_out": 0.0, "args": {}}
    found = data.load(source="tokens", base=tmp_path, files=[str(file)], **plain)
    assert found.digest() == made.digest() != load(tmp_path, "a.jsonl", pack=False).digest()
    assert made.rows.largest == ord("y")
    assert made.baselines().keys() == {"unigram"}


def test_what_is_cut_or_read_as_text_is_told(tmp_path: Path) -> None:
    (tmp_path / "a.jsonl").write_text(
        in_lines([{"messages": TURNS}, {"prompt": "a", "messages": TURNS[:1] * 9 + TURNS[1:]}])
    )
    with pytest.warns(
        Notice, match=r"dropped 1 record: the answer begins after data.sequence = 64 tokens \(a.jsonl, record 2\)"
    ):
        load(tmp_path, "a.jsonl")
    with pytest.warns(Notice, match=r"a.jsonl is read as plain text.*; use source = \"records\" to parse the records"):
        data.load(source="files", base=tmp_path, files=["a.jsonl"], tokenizer="bytes", sequence=8, held_out=0, args={})


def test_a_folder_of_texts(tmp_path: Path) -> None:
    for name in ("b/y.txt", "a.txt"):
        (tmp_path / "texts" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "texts" / name).write_text(f"the text of {name}")
    with warnings.catch_warnings(action="error"):
        found = data.load(
            source="files", base=tmp_path, files=["texts"], tokenizer="bytes", sequence=8, held_out=0, args={}
        )
    assert isinstance(found, TextCorpus)
    assert bytes(found.rows.train) == b"the text of a.txt\0the text of b/y.txt\0"
