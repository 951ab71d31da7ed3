"""A sharded corpus whose dataset stays on a local Hub, from which it is read in ranges."""

import gzip
import io
import json
import random
import shutil
import threading
import time
from concurrent.futures import CancelledError, ThreadPoolExecutor
from urllib.parse import quote

import huggingface_hub
import pyarrow
import pytest
from pyarrow import parquet

import hub_repositories
import hubs
from hub_repositories import parquet_files
from shoal.club.shard_files import ShardFiles
from shoal.core import loading
from shoal.data import shards, sources
from shoal.data.hub_datasets import listings, remote_files, remote_records
from shoal.data.hub_datasets.source import Outage, Unreachable
from shoal.data.shards import hub as hub_reader
from shoal.data.shards import readers, surveying
from shoal.data.shards.parts import Part, Reading
from shoal.errors import Notice, UserError
from shoal.job import load as load_job
from shoal.utils import cancellation

pytestmark = pytest.mark.system


def texts(count):
    generator = random.Random(0)
    return [f"{number} ü {generator.randbytes(generator.randrange(100, 200)).hex()}" for number in range(count)]


def json_lines(documents):
    return "".join(f"{json.dumps({'url': 'a.org', 'text': text})}\r\n" for text in documents).encode()


@pytest.fixture
def hub(tmp_path, monkeypatch):
    monkeypatch.setattr(surveying, "LEAST_SHARD_BYTES", 1024)
    monkeypatch.setattr(surveying, "SMALL_BYTES", 10_000)
    remote_records._footer.cache_clear()
    with hub_repositories.serving(tmp_path / "cache", monkeypatch) as server:
        yield server


def published(hub, files, rows=""):
    return f"zoo/web@{hub.add('zoo/web', files).head}:default:train{rows}"


def load(name, base, **values):
    settings = {"tokenizer": "bytes", "sequence": 16, "held_out": 0.0, "args": {}} | values
    return sources.load(source="shards", files=[name], base=base, **settings)


def test_a_member_reads_a_mixture_s_dataset_itself_beside_a_small_local_source(hub, tmp_path):
    name = published(hub, parquet_files(texts(400), files=2, rows_per_group=8))
    (tmp_path / "club.txt").write_text("our own words " * 200)
    (tmp_path / "host.toml").write_text(f'[data]\nsource = "shards"\nfiles = ["{name}", "club.txt"]\nshares = [9, 1]')
    index = loading.load_corpus(load_job(tmp_path / "host.toml")).index
    index.public().write(tmp_path / "sent.index")
    (tmp_path / "member.toml").write_text('[data]\nsource = "shards"\nfiles = ["sent.index"]')
    files = ShardFiles(load_job(tmp_path / "member.toml"), lambda folder: 1e9)
    assert (index.names, files.is_origin) == (["web", "club"], True)
    assert {*index.of_sources[1].own_shards} < files.room.permanent < {*range(len(index.shards))}


def documents_in(name):
    parts = list(hub_reader.parts(name, Reading()))
    return parts, [document.decode() for part in parts for document in hub_reader.read(part, Reading())]


@pytest.fixture
def file(hub):
    content = random.Random(0).randbytes(300_000)
    commit = hub.add("zoo/web", {"a b/#1.parquet": content}).head
    return remote_files.RemoteFile(repository="zoo/web", commit=commit, path="a b/#1.parquet", size=len(content))


def test_run_downloads_its_first_block_and_a_member_reads_the_same_tokens(hub, tmp_path, monkeypatch):
    monkeypatch.setattr(hub_reader, "LARGEST_PIECE_BYTES", 6000)
    files = parquet_files(texts(30_000), files=150, rows_per_group=20)
    name = published(hub, files)
    monkeypatch.setattr(listings, "SAMPLED_FOOTERS", 2)
    corpus = load(name, tmp_path, held_out=0.05)
    index = corpus.index
    assert len({path for path, _ in hub.ranges}) < 30 and hub.range_bytes < sum(map(len, files.values())) / 3
    assert len(index.blocks) > 100 and abs(index.tokens / sum(len(text) + 2 for text in texts(30_000)) - 1) < 0.05

    number = index.blocks[7].shards[0]
    assert not corpus.store.has(number)
    expected = corpus.store.read(number).tolist()
    index.public().write(tmp_path / "friend.index")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "friend"))
    friend = load("friend.index", tmp_path)
    hub.requests.clear()
    assert friend.store.read(number).tolist() == expected
    assert 1 <= len(hub.requests) <= 2 and all("/resolve/" in each for each in hub.requests)

    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", True)
    shutil.rmtree(tmp_path / "cache/shoal/hub-datasets")
    resumed = load(name, tmp_path, held_out=0.05)
    assert resumed.train.batch([0])[0].equal(corpus.train.batch([0])[0]) and len(resumed.held_out)
    with pytest.raises(Unreachable, match="offline mode is on"):
        resumed.store.make([index.blocks[8].shards[0]])


@pytest.mark.parametrize(
    ("files", "rows", "selected"), [(3, "", slice(None)), (40, "", slice(None)), (40, ":95-333", slice(95, 333))]
)
def test_parts_of_parquet_files_have_each_record_once(hub, files, rows, selected):
    documents = texts(2000)
    contents = parquet_files(documents[:1600], files=files, rows_per_group=4)
    (unlike,) = parquet_files(documents[1600:], files=1, rows_per_group=170).values()
    parts, read = documents_in(published(hub, contents | {"data/train-99999-of-99999.parquet": unlike}, rows))
    assert read == documents[selected] and len(parts) > 5
    assert not rows or len({path for path, _ in hub.ranges}) == 9


@pytest.mark.parametrize("suffix", ["jsonl", "json.gz", "jsonl.zst"])
def test_parts_of_json_lines_have_each_record_once(hub, suffix):
    packers = {"jsonl": bytes, "json.gz": gzip.compress, "jsonl.zst": lambda data: pyarrow.compress(data, "zstd", True)}
    documents = texts(400)
    files = {f"train-{half}.{suffix}": packers[suffix](json_lines(documents[half * 200 :][:200])) for half in range(2)}
    parts, read = documents_in(published(hub, files))
    assert read == documents and (len(parts) > 4) == (suffix == "jsonl")
    assert abs(sum(part.bytes for part in parts) / sum(map(len, documents)) - 1) < 0.05


def test_run_begins_with_the_heads_of_large_compressed_files(hub, tmp_path, monkeypatch):
    for module in (hub_reader, surveying):
        monkeypatch.setattr(module, "LARGE_BYTES", 50_000)
    monkeypatch.setattr(hub_reader, "HEADS", 2)
    monkeypatch.setattr(hub_reader, "HEAD_BYTES", 10_000)
    monkeypatch.setattr(remote_records, "REQUEST_BYTES", 1 << 15)
    monkeypatch.setattr(remote_records, "_HEAD_BYTES", 1 << 16)
    monkeypatch.setattr(gzip, "READ_BUFFER_SIZE", 1 << 13)
    documents = texts(6000)
    files = {f"train-{each}.json.gz": gzip.compress(json_lines(documents[each::4])) for each in range(4)}
    corpus = load(published(hub, files), tmp_path, held_out=0.05)
    assert [len(block.shards) for block in corpus.index.blocks] == [2, 1, 1, 1, 1]
    assert sum(nbytes for path, nbytes in hub.ranges if path != "train-0.json.gz") < len(files["train-0.json.gz"]) / 3
    text = b"".join(corpus.store.read(number).tobytes() for number in range(len(corpus.index.shards)))
    assert sorted(text.decode().split("\0")[:-1]) == sorted(documents)


@pytest.mark.parametrize("name", ["train.jsonl", "train.parquet"])
def test_marks_and_names_count_for_each_record(hub, name):
    documents = texts(60)
    rows = [{"text": None, "Content": None, "train": number % 3 > 0} for number in range(60)]
    for number, row in enumerate(rows):
        row["Content" if number > 40 else "text"] = documents[number]
    content = io.BytesIO("".join(f"{json.dumps(row)}\n" for row in rows).encode())
    if name.endswith(".parquet"):
        content = io.BytesIO()
        parquet.write_table(pyarrow.Table.from_pylist(rows), content)
    with pytest.warns(Notice, match='dropping records: marked by "train" as not to be learned'):
        _, read = documents_in(published(hub, {name: content.getvalue()}))
    assert [*filter(None, read)] == [text for number, text in enumerate(documents) if number % 3]


def test_a_few_undecodable_records_are_dropped_and_more_stop_the_reading(hub):
    documents = texts(40)
    damaged = '{"text": "déjà"}\n'.encode("cp1252")
    with pytest.warns(Notice, match=r"dropping records: not UTF-8 \(first: .*train.jsonl\)"):
        _, read = documents_in(published(hub, {"train.jsonl": damaged + json_lines(documents)}))
    assert [*filter(None, read)] == documents
    with pytest.warns(Notice), pytest.raises(UserError, match=r"a line of .*train.jsonl is not UTF-8 .*; download"):
        documents_in(published(hub, {"train.jsonl": json_lines(documents) + damaged * 9}))


def test_only_some_files_of_a_huge_dataset_are_used(hub, monkeypatch):
    monkeypatch.setattr(hub_reader, "MOST_PIECES", 10)
    parts, _ = documents_in(published(hub, parquet_files(texts(600), files=12, rows_per_group=25)))
    assert len(parts) <= 10 and len({part.place["file"]["path"] for part in parts}) > 1


def test_read_survives_failures_a_rate_limit_and_broken_answers(hub, file, monkeypatch, capsys):
    waits = []
    hubs.hurry(monkeypatch, patience_s=330)
    monkeypatch.setattr(time, "sleep", waits.append)
    hub.failures += [(503, {}), (429, {"RateLimit": '"resolvers";r=0;t=55'}), (429, {"Retry-After": "70"})]
    hub.range_limit = 100_000
    assert file.read(10, 10**9) == hub.repositories["zoo/web"].files[file.path][10:]
    assert {56, 71} <= {*waits} and "for the Hub's rate limit" in capsys.readouterr().err


@pytest.mark.parametrize("status", [401, 403, 404, 408])
def test_a_refusal_after_a_redirect_is_repeated_and_is_an_outage_if_it_lasts(hub, file, monkeypatch, status):
    hubs.hurry(monkeypatch)
    storage = f"http://localhost:{hub.server_port}/datasets/zoo/web/resolve/{file.commit}/{quote(file.path)}"
    failure = [(302, {"Location": storage}), (status, {})]
    hub.failures += failure * 8
    assert file.read(0, 100) == hub.repositories["zoo/web"].files[file.path][:100]

    hubs.hurry(monkeypatch, patience_s=0.02)
    hub.failures += failure * 1000
    with pytest.raises(Outage, match=f"HTTP status {status}"):
        file.read(0, 100)


@pytest.mark.parametrize(
    ("status", "headers", "kind", "message"),
    [
        (500, {}, Outage, "cannot be reached"),
        (429, {"Retry-After": "9999"}, Outage, "limits this machine's requests"),
        (401, {"X-Error-Code": "GatedRepo"}, UserError, "this dataset is gated"),
        (404, {"X-Error-Code": "EntryNotFound"}, UserError, "the dataset has no file a b/#1.parquet"),
    ],
)
def test_lasting_failure_ends_with_one_line(hub, file, monkeypatch, status, headers, kind, message):
    hubs.hurry(monkeypatch, patience_s=0.05)
    hub.failures += [(status, headers)] * 1000
    with pytest.raises(UserError, match=message) as raised:
        remote_records.first_rows(file)
    assert type(raised.value) is kind


def test_wait_for_a_rate_limit_ends_when_the_read_is_cancelled(hub, file, monkeypatch):
    monkeypatch.setattr(time, "sleep", hub.ended.wait)
    hub.failures.append((429, {"Retry-After": "60"}))
    cancelled = threading.Event()
    with ThreadPoolExecutor(1, initializer=cancellation.watch, initargs=(cancelled,)) as pool:
        reading = pool.submit(file.read, 0, 10)
        threading.Timer(0.1, cancelled.set).start()
        assert isinstance(reading.exception(timeout=5), CancelledError)


@pytest.mark.parametrize(("fields", "requests"), [(["text"], 1), (["id"], 10)])
def test_row_groups_share_a_request_unless_other_columns_lie_between(hub, fields, requests):
    ((path, content),) = parquet_files(texts(600), files=1, rows_per_group=20).items()
    commit = hub.add("zoo/web", {path: content}).head
    file = remote_files.RemoteFile(repository="zoo/web", commit=commit, path=path, size=len(content))
    remote_records.first_rows(file)
    hub.ranges.clear()
    assert len(list(remote_records.parquet_records(file, range(205, 395), fields))) == 190
    assert len(hub.ranges) == requests and hub.range_bytes < len(content) / 3 / requests * 1.05


def test_silent_hub_and_damaged_file_end_with_one_line(hub, file, monkeypatch):
    with pytest.raises(UserError, match=r"#1\.parquet cannot be read"):
        remote_records.first_rows(file)
    hubs.hurry(monkeypatch, timeout_s=0.1, patience_s=0.05)
    hub.silent_on = "GET"
    with pytest.raises(Unreachable, match="cannot be reached"):
        file.read(0, 10)


@pytest.mark.parametrize(
    "change",
    [
        {"repository": "../api"},
        {"repository": "zoo/web/../../api"},
        {"repository": "zoo/web\n"},
        {"commit": "main"},
        {"path": "../../../api/whoami-v2"},
        {"path": "/a.parquet"},
        {"path": "a\\b.parquet"},
        {"endpoint": "another"},
    ],
)
def test_index_of_another_member_names_only_files_of_a_repository(hub, file, change):
    place = {"file": file.model_dump() | change, "fields": ["text"], "unit": "rows", "start": 0, "stop": 1}
    with pytest.raises(UserError, match="names something else than a file on the Hub"):
        list(readers.pieces_of(Part(reader="hub", file="zoo/web", place=place, bytes=1), Reading()))
    assert not hub.requests


def test_sample_for_a_tokenizer_has_the_text(hub, tmp_path):
    documents = texts(300)
    survey = shards.survey([published(hub, parquet_files(documents, files=2, rows_per_group=10))], tmp_path, held_out=0)
    assert len(sample := list(survey.sample(10_000))) > 20 and {*sample} <= {*documents}
