"""Ready token ids in the files of other programs, and records with several fields, as a sharded corpus."""

import csv
import gzip
import json

import numpy as np
import pytest

from shoal.data import shards, sources, token_arrays
from shoal.data.shards import surveying
from shoal.errors import UserError

IDS = np.random.default_rng(0).integers(1, 256, 12_000)
SETTINGS = {"tokenizer": "bytes", "sequence": 8, "held_out": 0.0, "args": {}}


@pytest.fixture(autouse=True)
def small_shards(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(surveying, "LEAST_SHARD_BYTES", 1024)


def load(path, **values):
    return sources.load(source="shards", files=[path.name], base=path.parent, **SETTINGS | values)


def tokens_of(corpus):
    return np.concatenate([corpus.store.read(number) for number in sorted(corpus.index.blocks[0].shards)]).tolist()


def header(magic, count):
    return np.array([magic, 1, count, *[0] * 253], "<i4").tobytes()


def save_records(path, records):
    if path.suffix == ".parquet":
        import pyarrow.parquet

        pyarrow.parquet.write_table(pyarrow.Table.from_pylist(records), path, row_group_size=7)
    elif path.suffix == ".csv":
        with path.open("w", newline="") as file:
            csv.writer(file).writerows([records[0], *(record.values() for record in records)])
    else:
        content = "".join(f"{json.dumps(record)}\n" for record in records).encode()
        path.write_bytes(gzip.compress(content) if path.suffix == ".gz" else content)
    return path


WRITERS = {
    "uint16.bin": lambda path: IDS.astype("<u2").tofile(path),
    "uint32.bin": lambda path: IDS.astype("<u4").tofile(path),
    "int64.bin": lambda path: IDS.astype("<i8").tofile(path),
    "gpt2.bin": lambda path: path.write_bytes(header(20240520, len(IDS)) + IDS.astype("<u2").tobytes()),
    "llama3.bin": lambda path: path.write_bytes(header(20240801, len(IDS)) + IDS.astype("<u4").tobytes()),
    "vector.npy": lambda path: np.save(path, IDS.astype(">u2")),
    "matrix.npy": lambda path: np.save(path, IDS.reshape(30, -1)),
    "headless.npy": lambda path: IDS.astype("<u2").tofile(path),
}


@pytest.mark.parametrize("name", WRITERS)
def test_array_is_trained_on_as_it_is(tmp_path, name):
    WRITERS[name](tmp_path / name)
    corpus = load(tmp_path / name)
    assert len(corpus.index.shards) > 1 and tokens_of(corpus) == IDS.tolist()
    assert shards.survey([name], tmp_path).has_ids


@pytest.mark.parametrize(
    ("vocab", "dtype"), [(4, "<u2"), (65, "<u2"), (50257, "<u2"), (128256, "<u4"), (262144, "<u4")]
)
def test_width_of_a_raw_array_follows_from_its_values(tmp_path, vocab, dtype):
    np.minimum(np.random.default_rng(0).zipf(1.1, 4000) - 1, vocab - 1).astype(dtype).tofile(tmp_path / "train.bin")
    assert token_arrays.layout_of(tmp_path / "train.bin").dtype == dtype


@pytest.mark.parametrize("content", [b"PK\x03\x04\0\0", b"plain text", header(20240520, 9) + b"\1\0", b"\1\0\1\0\1"])
def test_other_and_incomplete_files_are_not_read_as_tokens(tmp_path, content):
    (tmp_path / "train.bin").write_bytes(content)
    if content.startswith((b"PK", b"plain")):
        assert not token_arrays.is_token_array(tmp_path / "train.bin")
    else:
        with pytest.raises(UserError, match=r"train\.bin is not a whole array of tokens"):
            load(tmp_path / "train.bin")


@pytest.mark.parametrize("token", [256, -100])
def test_id_beyond_the_vocabulary_is_refused_before_training_wherever_it_is(tmp_path, monkeypatch, token):
    monkeypatch.setattr(surveying, "SMALL_BYTES", 1000)
    ids = np.tile(IDS, 50)
    np.save(tmp_path / "a.npy", ids.astype("<i2"))
    index = load(tmp_path / "a.npy").index
    ids[index.shards[index.blocks[-1].shards[0]].parts[0].place["range"][0]] = token
    np.save(tmp_path / "b.npy", ids.astype("<i2"))
    with pytest.raises(UserError, match=f"b.npy has token {token}, but the tokenizer's vocabulary has only 256"):
        load(tmp_path / "b.npy")
    assert not index.is_exact


@pytest.mark.parametrize("name", ["a.jsonl", "a.jsonl.gz", "a.csv", "a.parquet"])
def test_records_of_ids_lose_only_their_padding(tmp_path, name):
    rows = IDS.reshape(30, -1).tolist()
    records = [{"input_ids": [*row, 0, 0], "attention_mask": [1] * len(row) + [0, 0]} for row in rows]
    corpus = load(save_records(tmp_path / name, records), fields=["input_ids", "attention_mask"])
    assert tokens_of(corpus) == IDS.tolist()


@pytest.mark.parametrize("name", ["a.npy", "a.jsonl"])
def test_plain_text_validates_any_kind_of_corpus(tmp_path, name):
    np.save(tmp_path / "a.npy", IDS)
    save_records(tmp_path / "a.jsonl", [{"input_ids": IDS.tolist()}])
    (tmp_path / "held.txt").write_text("the cod swims")
    assert bytes(load(tmp_path / name, validation=["held.txt"]).held_out.tokens) == b"the cod swims\0"


@pytest.mark.parametrize("source", ["files", "records"])
def test_other_sources_name_the_one_that_reads_ready_tokens(tmp_path, source):
    IDS.astype("<u2").tofile(tmp_path / "files.bin")
    save_records(tmp_path / "records.jsonl", [{"input_ids": [1, 2]}] * 3)
    with pytest.raises(UserError, match='source = "shards"'):
        sources.load(source=source, files=[f"{source}.*"], base=tmp_path, **SETTINGS)


@pytest.mark.parametrize("name", ["a.jsonl", "a.parquet"])
def test_several_fields_and_messages_are_one_document(tmp_path, name):
    messages = [{"from": "human", "value": "name a fish"}, {"from": "gpt", "value": "cod"}]
    records = [{"title": f"chat {number}", "note": None, "chat": messages} for number in range(40)]
    corpus = load(save_records(tmp_path / name, records), fields=["title", "note", "chat"])
    assert bytes(tokens_of(corpus)).decode() == "".join(
        f"chat {number}\n\nname a fish\n\ncod\0" for number in range(40)
    )
