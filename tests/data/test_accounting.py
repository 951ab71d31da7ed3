"""Every field and record is either learned, read as context, or named with its first example."""

from __future__ import annotations

import json
import warnings
from math import nan
from pathlib import Path
from typing import Any

import pytest

from shoal import data
from shoal.data import records
from shoal.data.chat import template
from shoal.data.formats import json_values
from shoal.data.text import TextCorpus
from shoal.errors import UserError


def turn(role: str, content: Any, **more: Any) -> dict[str, Any]:
    return {"role": role, "content": content, **more}


def write(path: Path, rows: list[Any]) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))


def load(folder: Path, rows: list[Any] | None = None, **given: Any) -> tuple[TextCorpus, list[str]]:
    """The corpus and its notices."""
    if rows is not None:
        write(folder / "a.jsonl", rows)
    table = {"source": "records", "files": ["a.jsonl"], "tokenizer": "bytes", "sequence": 400, "held_out": 0.0}
    with warnings.catch_warnings(record=True, action="always") as notices:
        corpus = data.load(**table | given, args={}, base=folder)
    assert isinstance(corpus, TextCorpus)
    return corpus, [str(notice.message).removeprefix("data: ") for notice in notices]


def shown(corpus: TextCorpus, *, held_out: bool = False) -> list[str]:
    """Each sample on one line, with what is learned in brackets."""
    texts = (example.texts[""] for example in corpus.examples(500, held_out=held_out))
    marked = ("".join(f"[{text}]" if learned else text for text, learned in parts) for parts in texts)
    return [" ".join(text.replace("\0", "").split()) for text in marked]


Q, A, B = turn("user", "Q"), turn("assistant", "A"), turn("assistant", "B")
QA, TWICE = "user: Q assistant: [A]", "user: Q assistant: Buser: Q assistant: [A]"
CALL = {"name": "f", "arguments": {"x": 1}}
CALLED = (
    'user: <tools> {"name": "f"} </tools> Q assistant: [<tool_call> {"name": "f", "arguments": {"x": 1}} </tool_call>]'
    'tool: {"y": 2} assistant: [A]'
)
READ = {
    "system": ({"system": "S", "instruction": "Q", "output": "A"}, f"system: S {QA}"),
    "history": ({"history": [["Q", "B"]], "instruction": "Q", "output": "A"}, TWICE),
    "history as a string": ({"history": json.dumps([Q, B]), "query": "Q", "response": "A"}, TWICE),
    "context": ({"context": "C", "question": "Q", "answer": "A"}, "user: C Q assistant: [A]"),
    "dolly": ({"instruction": "Q", "context": "C", "response": "A"}, "user: Q C assistant: [A]"),
    "empty cells of pandas": ({"instruction": "Q", "input": nan, "system": nan, "tools": nan, "output": "A"}, QA),
    "JSON that resembles messages": (
        {"prompt": '[{"speaker": "Ann", "text": "Q"}]', "completion": '[{"from": "Rome"}, {"role": "user"}]'},
        'user: [{"speaker": "Ann", "text": "Q"}] assistant: [[{"from": "Rome"}, {"role": "user"}]]',
    ),
    "messages as strings": ({"prompt": json.dumps([Q]), "completion": repr([A])}, QA),
    "input alone": ({"instruction": "", "input": "Q", "output": "A"}, QA),
    "capitals": ({"Messages": [{"Role": "USER", "Content": "Q"}, turn("Assistant", "A")]}, QA),
    "any name": ({"dialog": [Q, A]}, QA),
    "weight": ({"messages": [Q, {**B, "weight": 0}, Q, {**A, "weight": 1}]}, TWICE),
    "train": ({"messages": [Q, {**B, "train": False}, Q, A]}, TWICE),
    "answers in a prompt": ({"prompt": [Q, B, Q], "completion": [A]}, TWICE),
    "reasoning": ({"messages": [Q, {**A, "reasoning": "R"}]}, "user: Q assistant: [<think> R </think> A]"),
    "reasoning part": (
        {"messages": [Q, turn("assistant", [{"type": "thinking", "thinking": "R"}, {"type": "text", "text": "A"}])]},
        "user: Q assistant: [<think> R </think> A]",
    ),
    "OpenAI tools": (
        {
            "messages": [
                Q,
                turn("assistant", None, tool_calls=[{"id": "1", "function": {"name": "f", "arguments": '{"x":1}'}}]),
                turn("tool", {"y": 2}, tool_call_id="1"),
                A,
            ],
            "tools": [{"name": "f"}],
        },
        CALLED,
    ),
    "ShareGPT tools": (
        {
            "conversations": [
                {"from": role, "value": value}
                for role, value in {
                    "human": "Q",
                    "function_call": json.dumps(CALL),
                    "observation": '{"y": 2}',
                    "gpt": "A",
                }.items()
            ],
            "tools": '[{"name": "f"}]',
        },
        CALLED,
    ),
}


@pytest.mark.parametrize(("record", "expected"), READ.values(), ids=READ)
def test_all_of_a_record_is_read_without_a_notice(tmp_path: Path, record: dict[str, Any], expected: str) -> None:
    corpus, notices = load(tmp_path, [record])
    assert (shown(corpus), notices) == ([expected], [])


@pytest.mark.parametrize(
    ("record", "expected"),
    [
        ({"prompt": "Q", "chosen": "A", "rejected": "B"}, QA),
        ({"prompt": "Q", "chosen": [Q, A], "rejected": [Q, B]}, QA),
        ({"prompt": [Q], "chosen": [A], "rejected": [B]}, QA),
        ({"conversations": [Q], "chosen": A, "rejected": B}, QA),
        ({"chosen": [Q, B, Q, A], "rejected": [Q, B, Q, B]}, TWICE),
        ({"prompt": "Q", "chosen": [Q, A], "rejected": [Q, B], "messages": [Q, B]}, QA),
    ],
)
def test_of_a_pair_only_the_chosen_answer_is_learned(tmp_path: Path, record: dict[str, Any], expected: str) -> None:
    corpus, (notice,) = load(tmp_path, [record])
    assert shown(corpus) == [expected] and notice.startswith("ignored field") and '"rejected"' in notice
    assert shown(load(tmp_path, fields=[name for name in record if name != "messages"])[0]) == [expected]


def test_a_field_is_not_guessed_beside_other_content(tmp_path: Path) -> None:
    corpus, notices = load(tmp_path, [{"id": "x1", "dialog": [Q, A]}])
    assert (shown(corpus), notices) == ([QA], ['ignored field "id" in 1 record (a.jsonl, record 1)'])
    for record in ({"id": "x1", "turns": ["Q", "A"]}, {"good": [Q, A], "bad": [Q, B]}, {"rejected": "B"}):
        with pytest.raises(UserError, match=r"data.fields: .* not clear which to train on"):
            load(tmp_path, [record])


def test_mixed_forms_and_each_reason_to_drop_also_from_the_cache(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pair = {"prompt": "Q", "completion": "A"}
    rows = [
        *[{"question": "Q", "answer": "A"}] * 100,
        {"messages": [turn("user", [{"type": "text", "text": "Q", "lang": "en"}]), {**A, "weight": 0.5}]},
        {"text": "T", "label": 0},
        {"question": None, "answer": "B"},
        *({**pair, "label": label} for label in (True, False, "False")),
        {"text": "B", "weight": 0},
        {"messages": [Q]},
        {"other": "B"},
        {**pair, "completion": "A" * 50},
        {**pair, "prompt": "Q" * 50},
    ]
    corpus, notices = load(tmp_path, rows, sequence=30)
    assert shown(corpus) == [*[QA] * 101, "T[]", QA, f"user: Q assistant: [{'A' * 11}]"]
    assert notices == [
        'ignored fields "messages.content.lang", "messages.weight" in 1 record (a.jsonl, record 101);'
        ' "label" in 1 record (a.jsonl, record 102); "other" in 1 record (a.jsonl, record 109)',
        "truncated 1 record: longer than data.sequence = 30 tokens (a.jsonl, record 110)",
        'dropped 1 record: "question" is missing or empty (a.jsonl, record 103)',
        'dropped 2 records: marked by "label" as not to be learned (first: a.jsonl, record 105)',
        'dropped 1 record: marked by "weight" as not to be learned (a.jsonl, record 107)',
        "dropped 1 record: no assistant message to learn (a.jsonl, record 108)",
        "dropped 1 record: no known fields (a.jsonl, record 109)",
        "dropped 1 record: the answer begins after data.sequence = 30 tokens (a.jsonl, record 111)",
    ]
    assert (accounting := corpus.accounting) is not None
    assert sum(each.count for each in (*accounting.kept.values(), *accounting.dropped.values())) == len(rows)
    assert (accounting.length(0.5), accounting.length(1)) == (22, 71)
    monkeypatch.delattr(records.corpus, "open_records")
    assert load(tmp_path, sequence=30)[1] == notices
    assert load(tmp_path, sequence=70)[1] == [notice for notice in notices if "data.sequence" not in notice]


def test_the_refusal_of_a_corpus_without_records_gives_the_reason(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r'no training record .*dropped 1 record: marked by "train" .*record 1\)'):
        load(tmp_path, [{"text": "T", "train": False}])


def test_names_from_the_data_reach_a_terminal_escaped_and_few(tmp_path: Path) -> None:
    (notice,) = load(tmp_path, [{"text": "T", "\x1b[2J\n": 1, **{f"key{k}": k for k in range(999)}}])[1]
    assert notice.isprintable() and len(notice) < 200 and '"\\x1b[2J\\n"' in notice


@pytest.mark.parametrize("name", ["{}-00000-of-00001.jsonl", "{}/data.jsonl", "fish.{}.jsonl"])
def test_a_folder_with_splits(tmp_path: Path, name: str) -> None:
    for split in ("train", "validation", "test"):
        write(tmp_path / name.format(split), [{"text": f"A {split} {k}"} for k in range(2)])
    train, validation, test = ([f"A[ {split} {k}]" for k in range(2)] for split in ("train", "validation", "test"))
    corpus, notices = load(tmp_path, files=["."], held_out=0.05)
    assert (shown(corpus), shown(corpus, held_out=True)) == (train, validation)
    assert notices == [f"skipped 1 file: the test split ({name.format('test')})"]
    corpus, notices = load(tmp_path, files=["**/*.jsonl"], validation=[name.format("test")])
    assert (shown(corpus), shown(corpus, held_out=True)) == (train, test)
    assert notices == [f"skipped 1 file: the validation split ({name.format('validation')})"]
    corpus, notices = load(tmp_path, files=[name.format("train"), name.format("test")])
    assert (shown(corpus), notices) == (train + test, [])


def test_a_test_split_beside_files_of_no_split(tmp_path: Path) -> None:
    for name in ("notes", "blood-test", "test"):
        write(tmp_path / f"{name}.jsonl", [{"text": name}])
    corpus, notices = load(tmp_path, files=["."])
    assert sorted(shown(corpus)) == ["b[lood-test]", "n[otes]"]
    assert notices == ["skipped 1 file: the test split (test.jsonl)"]
    assert shown(load(tmp_path, files=["t*.jsonl"])[0]) == ["t[est]"]


def test_records_inside_one_json_table(tmp_path: Path) -> None:
    (tmp_path / "a.json").write_text(json.dumps({"version": "1", "data": [{"text": "one"}, {"text": "two"}]}))
    (tmp_path / "b.json").write_text(json.dumps({"text": "three", "data": [{"text": "a column"}]}))
    assert sorted(shown(load(tmp_path, files=["a.json", "b.json"])[0])) == ["o[ne]", "t[hree]", "t[wo]"]


def test_a_dataset_in_the_cache_of_the_hub(tmp_path: Path) -> None:
    """Its files are links to blobs, whose names say neither the format nor the split."""
    (tmp_path / "snapshot").mkdir()
    for number, split in enumerate(("train", "validation", "test")):
        write(tmp_path / "blobs" / f"b{number}", [{"text": split}])
        (tmp_path / "snapshot" / f"{split}.jsonl").symlink_to(f"../blobs/b{number}")
    corpus, notices = load(tmp_path, files=["snapshot"], held_out=0.1)
    assert (shown(corpus), shown(corpus, held_out=True)) == (["t[rain]"], ["v[alidation]"])
    assert notices == ["skipped 1 file: the test split (test.jsonl)"]
    named, _ = load(tmp_path, files=["snapshot/train.jsonl", "snapshot/test.jsonl"])
    assert shown(named) == ["t[rain]", "t[est]"]


def test_a_column_whose_name_is_repeated_is_accounted_for(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("question,answer,answer\nQ,B,A\n")
    corpus, notices = load(tmp_path, files=["a.csv"])
    assert (shown(corpus), notices) == ([QA], ['ignored field "answer (column 2)" in 1 record (a.csv, record 1)'])


def test_not_a_number_is_not_an_answer(tmp_path: Path) -> None:
    rows = [{"prompt": "Q", "completion": "A"}, {"prompt": "Q", "completion": nan}]
    corpus, notices = load(tmp_path, [*rows, {"messages": [turn("system", nan), Q, A]}])
    assert shown(corpus) == [QA, f"system: {QA}"]
    assert notices == ['dropped 1 record: "completion" is missing or empty (a.jsonl, record 2)']


def test_texts_have_splits_only_if_every_file_is_one(tmp_path: Path) -> None:
    for name in ("train.txt", "test.txt"):
        (tmp_path / name).write_text(name)
    texts = {"source": "files", "files": ["*.txt"], "sequence": 4}
    assert bytes(load(tmp_path, **texts)[0].rows.train) == b"train.txt\0"
    (tmp_path / "more.txt").write_text("more.txt")
    assert bytes(load(tmp_path, **texts)[0].rows.train) == b"more.txt\0test.txt\0train.txt\0"
    rows = load(tmp_path, **texts, validation=["more.txt"], held_out=0.5)[0].rows
    assert (bytes(rows.train), bytes(rows.held_out)) == (b"train.txt\0", b"more.txt\0")


def test_validation_files_replace_the_share_and_overlap_is_dropped(tmp_path: Path) -> None:
    write(tmp_path / "b.jsonl", [{"text": "new"}, {"text": "old 3"}])
    corpus, notices = load(tmp_path, [{"text": f"old {k}"} for k in range(9)], validation=["b.jsonl"], held_out=0.5)
    assert (len(shown(corpus)), shown(corpus, held_out=True)) == (9, ["n[ew]"])
    assert notices == ["dropped 1 record: a copy of training data (b.jsonl, record 2)"]
    write(tmp_path / "b.jsonl", [{"text": "old 3"}])
    corpus, notices = load(tmp_path, validation=["b.jsonl"])
    assert shown(corpus, held_out=True) == ["o[ld 3]"]
    assert notices == ["noted 1 record: in both the validation and the training data (b.jsonl, record 1)"]
    for name, problem in {"a.jsonl": "it names every file of data.files", "c.jsonl": "no file matches"}.items():
        with pytest.raises(UserError, match=f"data.validation: {problem}"):
            load(tmp_path, validation=[name])


@pytest.mark.parametrize(
    ("name", "content", "problem"),
    [
        ("a.jsonl", '{"text": "a"}\n{"text": ' + "[" * 100_000, "a.jsonl:2 is nested more than 100 levels deep"),
        ("a.jsonl", '{"text": "a", "b": ' + "[" * 100 + "]" * 100 + "}", "a.jsonl:1 is nested more than 100 levels"),
        ("a.jsonl", '{"text": "' + "a" * 400_000 + '"}', "a.jsonl:1 is a record of more than 300,000 characters"),
        ("a.jsonl", '{"text": x}\n' + '{"text": "a"}\n' * 25_000, r"a.jsonl:1 is not valid JSON \(Expecting value"),
        ("a.jsonl", '{"text": ' + "1" * 9000 + "}", "a.jsonl:1 has a number with too many digits"),
        ("a.csv", "text\n" + "a" * 400_000, "a.csv:2 is a record of more than 300,000 characters"),
        ("a.csv", "prompt,completion\nQ," + "a" * 999, "record 1 is a conversation of 1,020 characters, and the limit"),
        ("a.jsonl", json.dumps({"messages": [{"role": "user"}] * 10_001}), "record 1 has 10,001 messages, and the"),
    ],
    ids=lambda value: value[:24],
)
def test_limits_are_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, content: str, problem: str
) -> None:
    monkeypatch.setattr(json_values, "CHUNK", 1000)
    monkeypatch.setattr(json_values, "MOST", 300_000)
    monkeypatch.setattr(template, "MOST_CHARACTERS", 1000)
    (tmp_path / name).write_text(content)
    with pytest.raises(UserError, match=problem):
        load(tmp_path, files=[name])


def test_a_record_counts_once_among_the_fields_that_share_a_name(tmp_path: Path) -> None:
    unused = {f"{'long' * 15}{k}": k for k in range(3)} | {f"key{k}": k for k in range(300)}
    corpus, _ = load(tmp_path, [{"text": f"T{k}", **unused} for k in range(20)])
    counts = {name: each.count for name, each in corpus.accounting.ignored.items()}
    assert {"…", "long" * 15} < counts.keys() and set(counts.values()) == {20}
