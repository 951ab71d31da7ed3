"""A whole and a sharded corpus learn the same texts of the same records, or give the same refusal."""

from __future__ import annotations

import csv
import gzip
import io
import json
import random
import tracemalloc
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from sharded import KINDS, shrink, text_of
from shoal import data
from shoal.data import compressed
from shoal.data.formats import columnar, json_values
from shoal.data.shards import readers, records, survey
from shoal.data.text import TextCorpus
from shoal.errors import UserError

pytestmark = pytest.mark.filterwarnings("ignore::shoal.errors.Notice")

Row = dict[str, Any]
Outcome = tuple[list[Any], dict[str, tuple[int, int]]]
"""The sorted documents, and for each reason to drop a record the count and the first one's number."""
INVALID = "\x7f"
"""Saved as a byte that no UTF-8 has."""
NAMES = ("a.jsonl", "a.jsonl.gz", "a.json", "indented.jsonl", "a.csv", "a.parquet")


@pytest.fixture(autouse=True)
def _small_limits(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    shrink(monkeypatch)
    monkeypatch.chdir(tmp_path)


def save(name: str, rows: list[Row]) -> str:
    keys = list(dict.fromkeys(key for row in rows for key in row))
    text = io.StringIO()
    if name.endswith(".parquet"):
        table = pytest.importorskip("pyarrow").table({key: [row.get(key) for row in rows] for key in keys})
        plain = {"compression": "none", "write_statistics": False, "row_group_size": 50}
        pytest.importorskip("pyarrow.parquet").write_table(table, name, **plain)
        content = Path(name).read_bytes().replace(f"<{INVALID}>".encode(), b"<\xff>")
    else:
        if name.endswith(".csv"):
            writer = csv.DictWriter(text, keys)
            writer.writeheader()
            writer.writerows(rows)
        elif name.endswith(".json"):
            json.dump(rows, text, indent=1, ensure_ascii=False)
        else:
            indents = [None, None, *[1 if name.startswith("indented") else None] * len(rows)]
            text.writelines(
                f"{json.dumps(r, indent=n, ensure_ascii=False)}\n" for r, n in zip(rows, indents, strict=False)
            )
        content = text.getvalue().encode(errors="backslashreplace").replace(INVALID.encode(), b"\xff")
    Path(name).write_bytes(gzip.compress(content) if name.endswith(".gz") else content)
    return name


def drops(accounting: dict[str, Any] | None) -> dict[str, tuple[int, int]]:
    """Without the records that have no text, for which the two have other words."""
    assert accounting is not None
    reasons = [reason for reason in accounting["dropped"] if "marked" in reason or "UTF" in reason or "half" in reason]
    return {
        reason: (accounting["dropped"][reason]["count"], accounting["dropped"][reason]["record"]) for reason in reasons
    }


def whole(*files: str, **given: Any) -> Outcome:
    table = {"tokenizer": "bytes", "sequence": 4096, "held_out": 0.0, "args": {}} | given
    corpus = data.load(source="records", files=files, base=Path.cwd(), **table)
    assert isinstance(corpus, TextCorpus) and corpus.accounting is not None
    texts = (corpus.rows.train % 256).astype(np.uint8).tobytes().decode().split("\0")[:-1]
    return sorted(texts), drops(corpus.accounting.to_json())


def sharded(*files: str, **given: Any) -> Outcome:
    found = survey(files, Path.cwd(), held_out=0.0, **given)
    parts = [part for each in found.train for part in each.shard.parts]
    contents = [piece.content for part in parts for piece in readers.pieces_of(part, found.reading)]
    return sorted(each.decode() if isinstance(each, bytes) else each.tolist() for each in contents), drops(
        found.accounting
    )


def numbered(count: int, field: str = "text") -> list[Row]:
    return [{field: f"{field} {number}"} for number in range(count)]


def drawn(generator: random.Random, name: str) -> tuple[list[Row], list[str]]:
    """Records with several names, marks and empty texts, and the texts that are to be learned."""
    names = ["text", "content"] if name.endswith((".csv", ".parquet")) else ["text", "Text", "content", " CONTENT"]
    marks = {"train": [True, False], "Weight": [1.0, 0.0, 0.5], "loss_mask": ["yes", "no"], "label": [1, 0]}
    rows = list[Row]()
    learned = list[str]()
    for number in range(generator.choice([3, 150])):
        text = (
            f"{number} {text_of(generator.choice(KINDS), 1, number)}" if number < 2 or generator.random() < 0.9 else " "
        )
        mark = {key: generator.choice(marks[key]) for key in marks if number and generator.random() < 0.2}
        rows.append({generator.choice(names): text, "system": f"unread {number}", **mark})
        if text.strip() and all(value not in (0, "no") for key, value in mark.items() if key != "label"):
            learned.append(text)
    return rows, sorted(learned)


FAULTS = {
    "invalid": {"text": f"<{INVALID}>"},
    "ambiguous": {"text": "one", "content": "another"},
    "long": {"text": "long " * 60_000},
    "deep": {"text": "deep", "about": json.loads("[" * 150 + "]" * 150)},
    "halved": {"text": "\ud83d"},
}


@pytest.mark.system
@pytest.mark.parametrize("name", NAMES)
def test_both_learn_the_same_or_refuse_alike(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(json_values, "CHUNK", 1000)
    monkeypatch.setattr(json_values, "MOST", 280_000)
    faults = [*FAULTS][: 3 if name.endswith((".csv", ".parquet")) else None]
    for seed, fault in enumerate([None] * 4 + faults * 2):
        generator = random.Random(f"{name} {seed}")
        rows, learned = drawn(generator, name)
        if fault is not None:
            rows.insert(generator.choice([0, len(rows) // 2, len(rows)]), FAULTS[fault])
        file = save(f"{name[: name.index('.')]}{seed}{name[name.index('.') :]}", rows)
        if fault is None:
            assert sharded(file) == whole(file) and whole(file)[0] == learned
            continue
        with pytest.raises(UserError) as expected:
            whole(file)
        with pytest.raises(UserError) as refusal:
            sharded(file)
        assert str(refusal.value) == str(expected.value)


@pytest.mark.system
@pytest.mark.parametrize("name", NAMES)
def test_one_undecodable_record_in_a_thousand_is_dropped_and_two_are_refused(name: str) -> None:
    rows = numbered(1000)
    rows[700] = FAULTS["invalid"]
    expected = sorted(row["text"] for row in rows if row is not rows[700])
    assert whole(save(name, rows)) == sharded(name) == (expected, {"not UTF-8": (1, 701)})
    save(name, [*rows, rows[700]])
    line = {"a.json": 2102, "indented.jsonl": 2097, "a.csv": 702}.get(name, 701)
    for read in (whole, sharded):
        with pytest.raises(UserError, match=rf"data.encoding: {name}:{line} is not UTF-8 \(0.2 % of the data"):
            read(name)


@pytest.mark.parametrize(("encoding", "word"), [("cp1251", "рыба"), ("shift_jis", "表"), ("utf-16", "fish")])
@pytest.mark.parametrize("read", [whole, sharded])
def test_records_in_another_encoding_are_refused_until_the_job_names_it(read: Any, encoding: str, word: str) -> None:
    texts = ["ASCII", *(f"{number} {word}" for number in range(200))]
    lines = "".join(json.dumps({"text": text}, ensure_ascii=False) + "\n" for text in texts)
    Path("part-2.jsonl").write_bytes(lines.encode(encoding))
    with pytest.raises(UserError, match=rf"part-2.jsonl:{1 if word.isascii() else 2} is .*not UTF-8 .*data.encoding="):
        read(save("part-1.jsonl", numbered(200)), "part-2.jsonl")
    assert read("part-2.jsonl", encoding=encoding) == (sorted(texts), {})


def test_a_first_record_without_text_is_dropped_like_any_other() -> None:
    save("a.jsonl", [{"header": 1}, *numbered(200, "body")])
    assert sharded("a.jsonl", fields=["body"]) == whole("a.jsonl", fields=["body"])
    assert len(sharded(save("b.jsonl", [{"header": 1}, *numbered(200)]))[0]) == 200


@pytest.mark.parametrize("name", ["a.jsonl", "a.csv", "a.parquet"])
def test_a_shard_has_the_history_and_the_reasoning_of_a_record(name: str) -> None:
    row = {"answer": "Two.", "reasoning": "Count them.", "question": "And now?", "history": [["How many?", "One."]]}
    assert sharded(save(name, [row]))[0] == ["How many?\n\nOne.\n\nAnd now?\n\nCount them.\n\nTwo."]


def test_a_shard_has_the_tool_calls_of_a_conversation() -> None:
    call = {"name": "count", "arguments": {"what": "fish"}}
    messages = [{"role": "user", "content": "How many?"}, {"role": "assistant", "tool_calls": [call]}]
    assert sharded(save("a.jsonl", [{"messages": messages}]))[0] == [f"How many?\n\n{json.dumps(call)}"]


def test_a_row_with_only_a_prompt_is_dropped_by_both() -> None:
    Path("a.csv").write_text("```csv\nquestion,answer\n1 + 1,2\n```\n")
    assert sharded("a.csv")[0] == ["1 + 1\n\n2"] and len(whole("a.csv")[0]) == 1


def test_shards_leave_out_the_answers_that_are_not_to_be_learned() -> None:
    asked = {"role": "user", "content": "asked"}
    parts = [{"type": "text", "text": "given ", "train": False}, {"type": "text", "text": "right"}]
    rows: list[Row] = [
        {"messages": [asked, {"role": "assistant", "content": "wrong", "weight": 0}]},
        {"conversations": [asked, {"role": "assistant", "content": parts}]},
        {"prompt": "2 + 2", "completion": "5", "label": False},
        {"Question": "1 + 1", "Answer": "2"},
        {"prompt": "3 + 3", "chosen": "6", "rejected": "7"},
    ]
    assert sharded(save("a.jsonl", rows))[0] == ["1 + 1\n\n2", "3 + 3\n\n6", "asked", "asked\n\nright"]
    assert sharded(save("b.jsonl", rows[-1:]), fields=[*rows[-1]])[0] == ["3 + 3\n\n6"]


@pytest.mark.parametrize("name", ["a.jsonl", "a.csv", pytest.param("a.parquet", marks=pytest.mark.system)])
@pytest.mark.parametrize(
    ("field", "everything", "answers"),
    [("labels", [-100, 6, 7, -100], [-100, -100, 7, -100]), ("completion_mask", [1, 1, 1, 0], [0, 0, 1, 0])],
)
def test_ready_ids_are_refused_if_only_some_are_to_be_learned(
    name: str, field: str, everything: list[int], answers: list[int]
) -> None:
    row = {"input_ids": [5, 6, 7, 0], "attention_mask": [1, 1, 1, 0]}
    rows = [{**row, field: everything}] * 150
    assert sharded(save(name, rows), fields=["input_ids"])[0] == [[5, 6, 7]] * 150
    with pytest.raises(UserError, match=f'{name}: a record excludes ids from the loss by "{field}"'):
        sharded(save(name, [*rows, {**row, field: answers}]), fields=["input_ids"])


@pytest.mark.system
def test_a_text_that_parquet_repeats_takes_bounded_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    pyarrow = pytest.importorskip("pyarrow")
    text = text_of("prose", 20_000, 0)
    pytest.importorskip("pyarrow.parquet").write_table(pyarrow.table({"text": [text] * 1000}), "a.parquet")
    monkeypatch.setattr(columnar, "BATCH_BYTES", 100_000)
    monkeypatch.setattr(records, "LARGEST_GROUP_BYTES", 100_000)
    monkeypatch.setattr(compressed, "LEAST_BYTES", 100_000)
    tracemalloc.start()
    try:
        with pytest.raises(UserError, match=r"a\.parquet unpacks to more than 250 times its size"):
            sharded("a.parquet")
        assert tracemalloc.get_traced_memory()[1] < 10**7
    finally:
        tracemalloc.stop()
