"""Sharded corpora: their order and windows, the cache of shards, and the files that they are read from."""

from __future__ import annotations

import bz2
import gzip
import json
import os
import shutil
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sharded import KINDS, shrink, text_of, write_texts
from shoal import data
from shoal.data.packing import IGNORE
from shoal.data.shards import Index, MissingShardError, ShardedCorpus, records, store, survey
from shoal.data.shards.index import window_of
from shoal.data.shards.parts import Part
from shoal.data.shards.tokenising import tokens_of
from shoal.errors import Notice, UserError

TEXTS = [text_of(KINDS[number % 4], 300, number) for number in range(150)]


@pytest.fixture(autouse=True)
def _small_limits(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[None]:
    shrink(monkeypatch)
    monkeypatch.chdir(tmp_path)
    yield
    join_background()


@pytest.fixture
def tokenised(monkeypatch: pytest.MonkeyPatch) -> list[Part]:
    """The parts that have been tokenised."""
    parts = list[Part]()

    def counting(part: Part, *others: Any) -> Any:
        made = list(tokens_of(part, *others))
        parts.append(part)
        return made

    monkeypatch.setattr(store, "tokens_of", counting)
    return parts


def join_background() -> None:
    for thread in threading.enumerate():
        if thread.name == "tokenising ahead":
            thread.join(60)


def load(*files: str, **given: Any) -> ShardedCorpus:
    table = {"tokenizer": "bytes", "sequence": 32, "held_out": 0.05} | given
    corpus = data.load(source="shards", files=files or ["text"], args={}, base=Path.cwd(), **table)
    assert isinstance(corpus, ShardedCorpus)
    return corpus


def training_text(corpus: ShardedCorpus) -> bytes:
    """The stored tokens of all training shards, decoded, with their parts in the order of the files."""
    index = corpus.index
    texts = []
    for number in {*range(len(index.shards))} - {index.held_out}:
        row = corpus.store.read(number).tolist()
        for part in index.shards[number].parts:
            count = sum(map(len, tokens_of(part, index, corpus.tokenizer)))
            place = [part.place.get(key) for key in ("group", "rows", "range")]
            texts.append((part.file, place, corpus.decode(row[:count]).encode()))
            del row[:count]
        assert not row
    return b"".join(text for *_, text in sorted(texts))


def joined(texts: list[str]) -> bytes:
    return "".join(f"{text}\0" for text in texts).encode()


@settings(deadline=None, derandomize=True)
@given(windows=st.integers(1, 30), count=st.integers(0, 400), sequence=st.integers(1, 16))
def test_windows_divide_the_targets_whatever_the_estimate(windows: int, count: int, sequence: int) -> None:
    spans = [window_of(number, windows, count, sequence) for number in range(windows)]
    counted = [place for span in spans for place in range(span.counted_start, span.counted_stop)]
    assert counted == list(range(min(count - 1, windows * sequence)))
    assert all(0 <= start <= first <= stop <= start + sequence for start, first, stop in spans)


@pytest.mark.parametrize(("leased", "sizes"), [(True, {1}), (False, {1, 6, 7})])
def test_each_pass_has_every_window_once_and_stays_in_a_few_blocks_at_a_time(leased: bool, sizes: set[int]) -> None:
    index = Index.synthetic(blocks=7, shards=3, windows=11)
    ids_at = partial(index.ids_at, leased=leased)
    ids = ids_at(5, 0, 3 * 77)
    passes = [ids[start : start + 77] for start in (0, 77, 154)]
    assert all(sorted(each) == list(range(77)) for each in passes)
    assert len({tuple(sample // 11 for sample in each) for each in passes}) == 3
    assert ids != ids_at(6, 0, 3 * 77)
    groups = [index.group_at(5, position, leased=leased) for position in range(len(ids))]
    assert {*map(len, groups)} == sizes
    for position, (sample, group) in enumerate(zip(ids, groups, strict=True)):
        assert group[0].start <= position < group[-1].stop and index.block_at(5, position) in group
        assert sample // 11 in [block.number for block in group]
        assert {*index.shards_of([sample])} <= {*index.shards_between(5, position, position + 1, leased=leased)}
    assert leased or len({sample // 11 for sample in ids[11:22]}) > 3
    assert [sample for start in range(0, 231, 3) for sample in ids_at(5, start, start + 3)] == ids


def test_the_order_and_the_digest_of_an_index_never_change() -> None:
    """Stored runs and members of other versions depend on them."""
    index = Index.synthetic(blocks=5, shards=2, windows=4)
    assert (index.digest, index.ids_at(1, 2, 24, leased=True)[::3]) == (
        "de692e7027b435aa",
        [0, 10, 7, 4, 14, 16, 14, 13],
    )
    assert index.ids_at(1, 2, 24)[::3] == [0, 18, 11, 6, 4, 16, 2, 5]


@pytest.mark.system
def test_no_token_of_unlike_files_is_a_target_twice_and_few_are_skipped() -> None:
    tokenizers = pytest.importorskip("tokenizers")
    paths = write_texts(Path("text"), 80, 6000)
    made = tokenizers.ByteLevelBPETokenizer()
    made.train_from_iterator([text_of("prose", 9000, 0)], 700, special_tokens=["<|endoftext|>"], show_progress=False)
    made.save("tokenizer.json")
    rates = [len(made.encode(text_of(kind, 2000, 1)).ids) for kind in KINDS]
    assert max(rates) > 3 * min(rates)
    corpus = load(tokenizer="tokenizer.json", held_out=0, sequence=128)
    index = corpus.index
    assert len(index.blocks) >= 4
    counted = total = 0
    for number, block in enumerate(index.blocks):
        row = np.concatenate([corpus.store.read(shard) for shard in block.shards])
        inputs, targets = corpus.train.batch(range(*index.first_ids[number : number + 2]))
        is_counted = targets != IGNORE
        assert targets[is_counted].tolist() == row[1:][: is_counted.sum()].tolist()
        assert inputs[is_counted].tolist() == row[: is_counted.sum()].tolist()
        counted += int(is_counted.sum())
        total += len(row)
    assert counted > 0.98 * total
    assert counted > 0.9 * len(corpus.train) * 128
    assert training_text(corpus) == b"".join(path.read_bytes() + b"<|endoftext|>" for path in paths)


def test_every_block_has_text_from_all_over_the_corpus() -> None:
    Path("text").mkdir()
    for number in range(16):
        Path(f"text/{number:02}.txt").write_bytes(text_of(KINDS[number // 4], 25_000, number).encode())
    index = load().index
    assert len(index.blocks) > 2
    for block in index.blocks:
        files = Counter(part.file for number in block.shards for part in index.shards[number].parts)
        assert len(files) == 16 and max(files.values()) < files.total() / 8


def test_a_small_corpus_is_shuffled_as_a_whole() -> None:
    write_texts(Path("text"), 8, 3300)
    corpus = load()
    count = len(corpus.train)
    assert corpus.index.is_exact and len(corpus.index.shards) > 4
    assert abs(np.corrcoef(data.samples_of(corpus.train, 0, 0, size=count), range(count))[0, 1]) < 0.15


@pytest.mark.parametrize(("count", "nbytes"), [(1, 9000), (1, 300_000), (250, 200)])
def test_each_line_is_either_trained_on_or_held_out(count: int, nbytes: int) -> None:
    paths = write_texts(Path("text"), count, nbytes)
    corpus = load()
    held = corpus.held_out.tokens.tobytes()
    whole = b"".join(path.read_bytes() + b"\0" for path in paths)
    assert Counter(training_text(corpus) + held) == Counter(whole)
    assert 0.03 < len(held) / len(whole) < 0.07
    assert "\ufffd" not in held.decode(errors="replace")


def test_only_the_first_block_is_tokenised_at_the_start_and_the_next_ones_ahead() -> None:
    write_texts(Path("text"), 40, 25_000)
    corpus = load()
    index = corpus.index

    def present() -> set[int]:
        join_background()
        return set(filter(corpus.store.has, range(len(index.shards))))

    corpus.train.batch(data.samples_of(corpus.train, 3, 0, size=8))
    assert present() == {*index.blocks[0].shards, index.held_out}
    data.samples_of(corpus.train, 3, index.sizes[0] // 8 - 2, size=8)
    assert present() == {*index.shards_between(3, 0, index.sizes[0] + 1), index.held_out}
    assert len(index.blocks[0].shards) + 1 < len(present()) < len(index.shards)


def test_workers_of_one_machine_tokenise_each_shard_once(tokenised: list[Part]) -> None:
    write_texts(Path("text"), 20, 20_000)
    stores = [load().store for _ in range(3)]
    numbers = range(len(stores[0].index.shards))
    stores[0].prepare(numbers)
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(lambda each: each.make(numbers), stores))
    assert len(tokenised) == sum(len(shard.parts) for shard in stores[0].index.shards)


@pytest.mark.parametrize("nbytes", [500, 20_000])
def test_a_new_file_of_one_line_changes_about_one_shard(tokenised: list[Part], nbytes: int) -> None:
    write_texts(Path("text"), 120_000 // nbytes, nbytes)
    before = load()
    training_text(before)
    tokenised.clear()
    Path("text/0004a.txt").write_text("one more line\n")
    after = load()
    assert b"one more line" in training_text(after) + after.held_out.tokens.tobytes()
    held_out = after.index.shards[-1].parts
    assert sum(part.bytes for part in tokenised if part not in held_out) <= 3 * after.index.reading.shard_bytes
    assert len(after.index.shards) > 15


def test_an_interruption_keeps_the_finished_shards_and_leaves_nothing_else(
    tokenised: list[Part], monkeypatch: pytest.MonkeyPatch, cache: Path
) -> None:
    write_texts(Path("text"), 5, 5000)
    counting = store.tokens_of

    def interrupted(*arguments: Any) -> Any:
        if len(tokenised) >= 25:
            raise KeyboardInterrupt
        return counting(*arguments)

    monkeypatch.setattr(store, "tokens_of", interrupted)
    with pytest.raises(KeyboardInterrupt):
        load(held_out=0)
    monkeypatch.setattr(store, "tokens_of", counting)
    assert not any(thread.name.startswith("tokenising") for thread in threading.enumerate())
    assert not list(cache.rglob("*.part"))
    finished = {path.stem for path in cache.rglob("*.tokens")}
    tokenised.clear()
    shards = load(held_out=0).index.shards
    assert finished and len(tokenised) == sum(len(shard.parts) for shard in shards if shard.key not in finished) > 0


def test_a_damaged_shard_is_made_again_but_never_from_changed_text() -> None:
    paths = write_texts(Path("text"), 3, 5000)
    corpus = load()
    text = training_text(corpus)
    corpus.store.path(0).write_bytes(b"damaged")
    assert training_text(corpus) == text
    shutil.rmtree(corpus.store.folder)
    status = paths[0].stat()
    paths[0].write_bytes(paths[0].read_bytes().replace(b" ", b"-", 1))
    os.utime(paths[0], ns=(status.st_atime_ns, status.st_mtime_ns))
    with pytest.raises(MissingShardError, match=r"0000\.txt has changed since the run began"):
        training_text(corpus)


def test_the_digest_follows_the_text_and_not_its_place() -> None:
    write_texts(Path("text"), 20, 5000)
    shutil.copytree("text", "copy", copy_function=shutil.copyfile)
    assert load("copy").digest() == load().digest() != load(sequence=16).digest()
    Path("copy/0019.txt").write_text("other")
    assert load("copy").digest() != load().digest()


def test_a_received_index_names_no_file_and_takes_only_its_own_shards(tmp_path: Path) -> None:
    write_texts(Path("text"), 5, 5000)
    host = load()
    assert "0000.txt" not in host.index.public().model_dump_json()
    host.index.write(tmp_path / "data.index")
    friend = load("data.index")
    assert friend.digest() == host.digest()
    with pytest.raises(MissingShardError, match="not on this machine"):
        friend.train.batch([0])
    sent = host.store.path(0).read_bytes()
    for wrong in (b"", sent[:-1], b"\xff" + sent[1:], host.store.path(1).read_bytes()):
        with pytest.raises(ValueError, match="not shard 0"):
            friend.store.put(0, wrong)
    for number in host.index.essential:
        friend.store.put(number, host.store.path(number).read_bytes())
    assert friend.train.batch(range(32))[1].equal(host.train.batch(range(32))[1])
    assert len(friend.held_out) == len(host.held_out)


@pytest.mark.parametrize("nbytes", [100, 40_000])
@pytest.mark.parametrize(
    ("name", "encoding", "pack"),
    [
        ("a.txt", "utf-8-sig", bytes),
        ("a.txt", "utf-16", bytes),
        ("a.txt", "cp1253", bytes),
        ("a.txt.gz", "utf-8", gzip.compress),
        ("a.txt.bz2", "utf-16", bz2.compress),
    ],
)
def test_text_is_read_however_it_was_saved(
    name: str, encoding: str, pack: Callable[[bytes], bytes], nbytes: int
) -> None:
    text = text_of("greek", nbytes, 0)
    Path(name).write_bytes(pack(text.replace("\n", "\r\n").encode(encoding)))
    assert training_text(load(name, held_out=0, encoding=encoding)) == joined([text])


def write_records(name: str, rows: list[dict[str, Any]], group_rows: int = 40) -> None:
    lines = "".join(json.dumps(row) + "\r\n" for row in rows).encode()
    if name.endswith(".parquet"):
        table = pytest.importorskip("pyarrow").Table.from_pylist(rows)
        pytest.importorskip("pyarrow.parquet").write_table(table, name, row_group_size=group_rows)
    elif name.endswith(".zst"):
        Path(name).write_bytes(pytest.importorskip("pyarrow").compress(lines, "zstd", asbytes=True))
    elif name.endswith(".json"):
        Path(name).write_text(json.dumps(rows, indent=1))
    else:
        Path(name).write_bytes(gzip.compress(lines) if name.endswith(".gz") else b"\xef\xbb\xbf" + lines)


@pytest.mark.parametrize("count", [1, 150])
@pytest.mark.parametrize("name", ["fineweb.parquet", "c4.json.gz", "pile.jsonl.zst", "lines.jsonl", "list.json"])
def test_each_record_is_a_document(name: str, count: int) -> None:
    rows = [{"text": text, "url": "example.org", "meta": {"set": "web"}} for text in (*TEXTS[:count], None)]
    write_records(name, rows)
    with pytest.warns(Notice, match="dropped 1 document: no text"):
        corpus = load(name, held_out=0)
    assert training_text(corpus) == joined(TEXTS[:count])
    assert (len(corpus.index.shards) > 5) == (count > 1)


def test_a_huge_row_group_is_cut_too(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(records, "LARGEST_GROUP_BYTES", 10_000)
    write_records("a.parquet", [{"body": text} for text in TEXTS], group_rows=1000)
    corpus = load("a.parquet", held_out=0, fields=["body"])
    assert training_text(corpus) == joined(TEXTS) and len(corpus.index.shards) > 5


def test_copies_and_binary_files_are_left_out_and_validation_files_are_held_out() -> None:
    paths = write_texts(Path("text"), 3, 9000)
    shutil.copyfile(paths[0], "text/copy.txt")
    Path("text/picture.png").write_bytes(bytes(range(32)) * 9)
    Path("text/empty.txt").touch()
    Path("check.txt").write_bytes(TEXTS[0].encode())
    with pytest.warns(Notice) as notices:
        corpus = load(validation=["check.txt"])
    assert [str(notice.message) for notice in notices] == [
        "data: dropped 1 file: a copy of another (text/copy.txt)",
        "data: dropped 1 file: not text (text/picture.png)",
    ]
    assert training_text(corpus) == b"".join(path.read_bytes() + b"\0" for path in paths)
    assert corpus.held_out.tokens.tobytes() == joined(TEXTS[:1])


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("a.txt", b"", "there is no text"),
        ("a.txt", b"short", "6 training tokens do not fill one window of 33"),
        ("a.txt", b"long enough for a window, but not for a second one", "held-out tokens do not fill"),
        ("a.txt", "déjà vu, à côté".encode("cp1252"), "a.txt:1 is not UTF-8"),
        ("a.pdf", b"%PDF-1.4", "a.pdf is a PDF file"),
        ("a.jsonl", b'{"colour": "red"}', 'a.jsonl has "colour", and none is clearly a text'),
        ("a.jsonl", b'{"text": "fine"}\n' * 900 + b'{"text": "cut', "a.jsonl:901 is not valid JSON"),
        ("a.txt.gz", gzip.compress(TEXTS[0].encode())[:-20], "a.txt.gz is damaged"),
        ("a.index", b"{}", "not an index of shards"),
    ],
    ids=range(9),
)
def test_unusable_files_are_explained_before_training(name: str, content: bytes, message: str) -> None:
    Path(name).write_bytes(content)
    with pytest.raises(UserError, match=message):
        load(name)


def test_a_sample_for_a_tokenizer_comes_from_the_whole_training_text(tmp_path: Path) -> None:
    for number, kind in enumerate(KINDS):
        Path(f"{number}.txt").write_bytes(text_of(kind, 100_000, number).encode())
    found = survey(["*.txt"], tmp_path)
    assert found.bytes == pytest.approx(380_000, rel=0.01)
    sample = "".join(found.sample(80_000))
    assert len(sample.encode()) == pytest.approx(80_000, rel=0.1)
    assert all(letter in sample for letter in "t{α天")
    assert sample == "".join(survey(["*.txt"], tmp_path).sample(80_000))
    assert len("".join(found.sample(10**9)).encode()) == pytest.approx(found.bytes, rel=0.01)
