"""The same records give the same tokens and labels, however they are stored."""

import datetime
import decimal
import json
import random
from pathlib import Path

import datasets
import numpy as np
import pandas
import pyarrow
import pytest
from pyarrow import parquet

from data.test_accounting import A, Q, load, shown, turn, write
from shoal.data.accounting import Accounting
from shoal.data.formats import columnar, json_values
from shoal.data.records import files, open_records
from shoal.data.splits import Splits
from shoal.data.tasks import labels
from shoal.errors import UserError
from shoal.integrations import in_memory
from soak import some

CLASSES = ["oak", "cod", "elm", "eel"]
WORDS = ["fish", "Zoë", "魚", 'a "b"', "7", "null", "two\nlines"]


class Generator:
    """Random records with Python's values, and without the distinctions that Arrow cannot store.

    So a key has values of one type, keys are sorted and never null, and no float is whole.
    """

    def __init__(self, seed):
        self.random = random.Random(seed)

    def word(self):
        return self.random.choice(WORDS)

    def number(self):
        return self.random.choice([self.random.randint(-99, 99), self.random.randint(-99, 99) + 0.1, 0.3])

    def date(self):
        return datetime.date(2024, 1, 1) + datetime.timedelta(self.random.randrange(999))

    def moment(self):
        return datetime.datetime(2024, 5, 1, self.random.randint(1, 23), 30)

    def table(self, depth=2):
        makers = {"count": lambda: self.random.randint(0, 9), "day": self.date, "flag": lambda: self.number() > 0}
        if depth:
            makers["inner"] = lambda: self.table(depth - 1)
            makers["list"] = lambda: [self.table(0) for _ in range(self.random.randrange(3))]
        makers |= {"number": self.number, "time": self.moment, "word": self.word}
        names = self.random.sample(sorted(makers), self.random.randint(1, 3))
        return {name: makers[name]() for name in sorted(names)}

    def conversation(self):
        names = self.random.sample(["move", "say", "get_time"], self.random.randint(1, 2))
        calls = [{"name": name, "arguments": self.table()} for name in names]
        tools = [{"name": call["name"], "properties": self.table(1)} for call in calls]
        messages = [turn("user", self.word()), turn("assistant", "", tool_calls=calls), turn("tool", self.word())]
        messages += [turn("assistant", self.word(), weight=self.random.randrange(2))] * self.random.randrange(2)
        return {"messages": messages, "tools": tools}

    def records(self, kind, count=6):
        answers = {"class": lambda: self.random.choice(CLASSES), "table": self.table, "number": self.number}
        answers |= {"date": self.date, "moment": self.moment}
        if kind == "calls":
            return [self.conversation() for _ in range(count)]
        return [{"question": f"{self.word()} {number}", "answer": answers[kind]()} for number in range(count)]


def sorted_type(kind):
    """Arrow orders a struct's keys as it meets them."""
    if pyarrow.types.is_struct(kind):
        return pyarrow.struct([(field.name, sorted_type(field.type)) for field in sorted(kind, key=lambda f: f.name)])
    return pyarrow.list_(sorted_type(kind.value_type)) if pyarrow.types.is_list(kind) else kind


def dataset_of(records, kind, order):
    schema = pyarrow.schema(
        (field.name, sorted_type(field.type)) for field in pyarrow.Table.from_pylist(records).schema
    )
    features = datasets.Features.from_arrow_schema(schema)
    if kind == "class":
        features["answer"] = datasets.ClassLabel(names=order.sample(CLASSES, len(CLASSES)))
    if kind == "number":
        features["answer"] = datasets.Value(order.choice(["float32", "float64"]))
    return datasets.Dataset.from_list(records, features=features)


def frame_of(records, kind):
    frame = pandas.DataFrame(records)
    if kind == "date":
        return frame.assign(answer=pandas.to_datetime(frame["answer"]))
    return (
        frame.astype({"answer": {"number": "float32", "class": "category"}[kind]})
        if kind in ("number", "class")
        else frame
    )


def copy_of(data, folder):
    (path,) = in_memory.paths_of(data, folder)
    return path


def stored(folder, records, kind, seed):
    """Storage → the file that Shoal reads. The JSON Lines are written without its help."""
    (folder / "a.jsonl").write_text("".join(json.dumps(record, default=str) + "\n" for record in records))
    dataset = dataset_of(records, kind, random.Random(seed))
    parquet.write_table(dataset.data.table, folder / "a.parquet", row_group_size=4)
    with pyarrow.ipc.new_stream(folder / "a.arrow", dataset.data.schema) as stream:
        stream.write_table(dataset.data.table)
    objects = {"list": records, "Dataset": dataset, "DataFrame": frame_of(records, kind)}
    paths = {"JSON Lines": "a.jsonl", "Parquet": "a.parquet", "Arrow": "a.arrow"}
    return paths | {name: copy_of(data, folder) for name, data in objects.items()}


def tokens(folder, path):
    """The ids with their marks for the loss, of both splits; and the notices."""
    corpus, notices = load(folder, files=[path], sequence=4000, held_out=0.3)
    return corpus.rows.train.tolist(), corpus.rows.held_out.tolist(), notices


def answers(path):
    (file,) = open_records(Splits(train=[Path(path)]), None, Accounting())
    return [record["answer"] for _, record in file]


@pytest.mark.parametrize("seed", some(range(40), 2))
@pytest.mark.parametrize("kind", ["calls", "table", "number", "date", "moment", "class"])
def test_storage_does_not_matter(tmp_path, kind, seed):
    records = Generator(seed).records(kind)
    paths = stored(tmp_path, records, kind, seed)
    expected = tokens(tmp_path, "a.jsonl")
    assert expected[0] and expected[1] and not expected[2]
    assert [name for name, path in paths.items() if tokens(tmp_path, path) != expected] == []
    if kind == "class":
        for path in paths.values():
            assert [*map(labels.name_of, answers(tmp_path / path))] == [record["answer"] for record in records]


def with_unknown(generator):
    """A record; the same with an unknown key or part in a random place; and the name of that."""
    choose = generator.random.choice
    name = choose(["zork", "profile_id", "image_hint", "toolbox", "tool_plan", "audio", "files", "extraArgs"])
    parts = [{"type": "text", "text": "Q"}]
    thought = {"type": "thinking", "thinking": "R"}
    call = {"type": "function", "function": {"name": "f", "arguments": {"x": 1}}}
    use = {"type": "tool_use", "name": "g", "input": {"y": 2}}
    result = {"type": "tool_result", "content": [{"type": "text", "text": "3"}]}
    messages = [turn("user", parts), turn("assistant", [thought, use], tool_calls=[call]), turn("user", [result])]
    record = {"system": [{"type": "text", "text": "S"}], "messages": [*messages, {**A}]}
    before = json.loads(json.dumps(record))
    lists = [parts, messages[1]["content"], result["content"], record["system"]]
    tables = [record, *record["messages"], call, call["function"], result, *(part for each in lists for part in each)]
    value = choose([generator.word(), generator.number(), {"word": generator.word()}, [generator.word()], True])
    if generator.random.random() < 0.7:
        choose(tables)[name] = value
    else:
        choose(lists).insert(choose([0, 1]), choose([{"type": name}, {name: value}, {"type": name, name: value}]))
    return before, record, name


@pytest.mark.parametrize("seed", some(range(20), 1))
def test_unknown_key_or_part_changes_the_tokens_is_named_or_is_refused(tmp_path, seed):
    generator = Generator(seed)
    outcomes = set()
    for number in range(60):
        before, record, name = with_unknown(generator)
        write(tmp_path / f"{number}.jsonl", [record])
        if not number:
            plain, notices = load(tmp_path, [before])
            assert not notices
        try:
            corpus, notices = load(tmp_path, files=[f"{number}.jsonl"])
            said = {"named": " ".join(notices), "changed": "".join({*shown(corpus)} - {*shown(plain)})}
        except UserError as error:
            said = {"refused": error.problem if error.hint or "write" in error.problem else ""}
        outcome = next((outcome for outcome, text in said.items() if name in text), None)
        assert outcome, record
        outcomes.add(outcome)
    assert outcomes >= {"refused", "named"}


CALLS = [{"name": "move", "arguments": {"x": 1}}, {"name": "say", "arguments": {"text": None}}]
CALLING = [{"messages": [Q, turn("assistant", "", tool_calls=[call])]} for call in CALLS]


def test_json_columns_keep_even_their_nulls(tmp_path):
    features = datasets.Features({"messages": datasets.List(datasets.Json())})
    dataset = datasets.Dataset.from_list(CALLING, features=features)
    dataset.to_parquet(tmp_path / "a.parquet")
    expected = shown(load(tmp_path, CALLING)[0])
    assert '{"text": null}' in expected[1]
    for path in ("a.parquet", copy_of(dataset, tmp_path), copy_of(dataset.to_iterable_dataset(), tmp_path)):
        assert shown(load(tmp_path, files=[path])[0]) == expected


def test_every_view_of_a_dataset_has_its_records(tmp_path):
    records = [{"answer": [{"x": 1}], "kind": "b"}, {"answer": [{"y": 0.1}], "kind": "a"}]
    features = datasets.Features(answer=[{"x": datasets.Value("int8"), "y": datasets.Value("float64")}])
    features["kind"] = datasets.ClassLabel(names=["a", "b"])
    dataset = datasets.Dataset.from_list(records, features=features)
    for view in (dataset.with_format("numpy"), dataset.with_transform(dict), dataset.to_iterable_dataset()):
        assert copy_of(view, tmp_path) == copy_of(records, tmp_path)
    frames = dataset.to_pandas(), dataset.data.table.to_pandas(types_mapper=pandas.ArrowDtype)
    for view in (*frames, dataset.to_iterable_dataset().map(dict)):
        assert json.dumps(answers(copy_of(view, tmp_path))) == json.dumps([record["answer"] for record in records])


def test_values_of_other_types_are_written_as_people_write_them(tmp_path):
    values = [np.float32(0.1), np.datetime64("2024-05-01T00:00", "ns"), pandas.Timedelta(days=1), 12.0]
    values += [decimal.Decimal("12.50"), decimal.Decimal("0.12345678901234567890"), np.array([0.1], np.float32)]
    expected = [0.1, "2024-05-01", "1 day, 0:00:00", 12.0, 12.5, "0.12345678901234567890", [0.1]]
    assert repr(answers(copy_of([{"answer": value} for value in values], tmp_path))) == repr(expected)
    pairs = pyarrow.array([[("a", 1), ("b", None)]], pyarrow.map_(pyarrow.string(), pyarrow.int8()))
    parquet.write_table(pyarrow.table({"answer": pairs}), tmp_path / "a.parquet")
    assert answers(tmp_path / "a.parquet") == [{"a": 1, "b": None}]
    endless = []
    endless.append(endless)
    with pytest.raises(UserError, match="contains itself"):
        copy_of([{"answer": endless}], tmp_path)
    frame = pandas.DataFrame({"answer": ["A"], "question": ["Q"]}).set_index("answer")
    assert answers(copy_of(frame, tmp_path)) == ["A"]


@pytest.mark.parametrize(("feature", "described"), [("Image", "an image"), ("Audio", "audio"), ("Video", "a video")])
def test_columns_of_media_are_refused_under_any_name(tmp_path, feature, described):
    table = pyarrow.table({"question": ["Q"], "answer": ["A"], "x": [[{"bytes": b"\0", "path": "1"}]]})
    features = datasets.Features.from_arrow_schema(table.schema)
    features["x"] = datasets.List(getattr(datasets, feature)())
    dataset = datasets.Dataset(table.replace_schema_metadata(features.arrow_schema.metadata))
    parquet.write_table(dataset.data.table, tmp_path / "a.parquet")
    for path in ("a.parquet", copy_of(dataset, tmp_path)):
        with pytest.raises(UserError, match=f'has {described} in "x"'):
            load(tmp_path, files=[path])
        assert shown(load(tmp_path, files=[path], text_only=True)[0]) == ["user: Q assistant: [A]"]


@pytest.mark.parametrize("nested", [False, True])
def test_parquet_is_read_in_batches_of_limited_size(tmp_path, monkeypatch, nested):
    """A text that repeats is stored once, so the size of the file says nothing about that of its records."""
    answer = "a" * 50_000
    rows = [{"messages": [Q, turn("assistant", answer)]} if nested else {"question": "Q", "answer": answer}] * 256
    parquet.write_table(pyarrow.Table.from_pylist(rows), tmp_path / "a.parquet", compression="zstd")
    assert (tmp_path / "a.parquet").stat().st_size < 3000
    sizes = []
    read = parquet.ParquetFile.iter_batches

    def counted(*arguments, **options):
        for batch in read(*arguments, **options):
            sizes.append(batch.nbytes)
            yield batch

    monkeypatch.setattr(parquet.ParquetFile, "iter_batches", counted)
    monkeypatch.setattr(columnar, "BATCH_BYTES", 200_000)
    monkeypatch.setattr(files, "FIRST_CHARACTERS", 60_000)
    monkeypatch.setattr("shoal.data.chat.template.MOST_CHARACTERS", 10_000)
    with pytest.raises(UserError, match=r"a\.parquet: record 1 is a conversation of 50,0.. characters"):
        load(tmp_path, files=["a.parquet"])
    assert max(sizes) <= 200_000 and sum(sizes) <= 400_000


@pytest.mark.parametrize("name", ["a.parquet", "a.arrow"])
def test_long_record_in_a_table_is_refused_as_in_json_lines(tmp_path, monkeypatch, name):
    table = pyarrow.table({"text": ["é" * 900, "a" * 1001]})
    parquet.write_table(table, tmp_path / "a.parquet")
    with pyarrow.ipc.new_file(tmp_path / "a.arrow", table.schema) as file:
        file.write_table(table)
    monkeypatch.setattr(json_values, "MOST", 1000)
    with pytest.raises(UserError, match=f"{name}:2 is a record of more than 1,000 characters"):
        load(tmp_path, files=[name])


def test_large_table_around_records_is_streamed(tmp_path, monkeypatch):
    monkeypatch.setattr(json_values, "CHUNK", 200)
    monkeypatch.setattr(json_values, "MOST", 1000)
    rows = [{"answer": f"text {number}"} for number in range(200)]
    path = tmp_path / "a.json"
    for indent in (None, 2):
        path.write_text(json.dumps({"version": 1, "data": rows, "meta": {"by": "]"}}, indent=indent))
        assert answers(path) == [row["answer"] for row in rows]
    for text, problem in {
        json.dumps({"train": rows}): "a.json:1 is a record of more than 1,000 characters; .*JSON Lines",
        json.dumps({"data": rows, "test": rows}): "a.json:1 has more after its records; .*JSON Lines",
        json.dumps({"data": rows})[:-1]: "a.json:1 ends too early",
        json.dumps({"data": [*rows, 7]}, indent=0): "a.json:603 is not a record",
    }.items():
        path.write_text(text)
        with pytest.raises(UserError, match=problem):
            answers(path)
    write(path, [{"data": rows[:1], "answer": "A"}] * 99)
    assert answers(path) == ["A"] * 99
