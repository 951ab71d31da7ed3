"""Which shards are deleted from a small disk to make room for others."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from sharded import shrink, write_texts
from shoal import data
from shoal.club import cache_space
from shoal.data.shards import ShardedCorpus, indexing
from shoal.runtime.worker import RunFolder
from shoal.utils import cache

pytestmark = pytest.mark.system


@pytest.fixture(autouse=True)
def _texts(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    shrink(monkeypatch, 1024)
    monkeypatch.setattr(indexing, "BLOCK_SHARDS", 2)
    monkeypatch.setattr(indexing, "FEWEST_BLOCK_SHARDS", 2)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)
    write_texts(tmp_path / "text", 10, 12_000)


def load() -> ShardedCorpus:
    table = {"tokenizer": "bytes", "sequence": 64, "held_out": 0.01}
    corpus = data.load(source="shards", files=["text"], args={}, base=Path.cwd(), **table)
    assert isinstance(corpus, ShardedCorpus)
    return corpus


def test_a_run_passes_over_more_than_its_disk_holds_and_goes_back(monkeypatch: pytest.MonkeyPatch) -> None:
    corpus = load()
    store = corpus.store
    monkeypatch.setattr(store, "prepare", store.make)
    store.make(range(len(corpus.index.shards)))
    capacity_bytes = 0.5 * cache.disk_bytes(store.folder)
    starts = [*range(0, len(corpus.train), 64), 128]
    batches = [corpus.train.batch(corpus.train.ids_at(0, start, start + 4))[0] for start in starts]
    for path in store.folder.glob("*.tokens"):
        path.unlink()

    corpus = load()
    monkeypatch.setattr(corpus.store, "prepare", lambda shards: [*map(corpus.store.read, shards)])
    corpus.store.spare_bytes = lambda folder: capacity_bytes - cache.disk_bytes(folder) - 1000  # for a file's footer
    del store
    for start, batch in zip(starts, batches, strict=True):
        assert corpus.train.batch(corpus.train.ids_at(0, start, start + 4))[0].equal(batch)
        assert cache.disk_bytes(corpus.store.folder) <= capacity_bytes
    assert len(corpus.store.room.deleted) > len(corpus.index.shards) / 3


def test_a_shard_stays_if_it_is_needed_or_cannot_be_made_again() -> None:
    store = load().store
    index = store.index
    others = sorted({*range(len(index.shards))} - {*index.essential})
    store.make(range(len(index.shards)))
    edited = Path(index.shards[others[-1]].parts[0].file)
    edited.write_text("another text\n")
    of_edited = {number for number in others if any(part.file == str(edited) for part in index.shards[number].parts)}
    needed, of_other_run, of_ended_run, linked, *_ = sorted({*others} - of_edited)
    os.link(store.path(linked), "link")
    code = "import sys, pathlib; from shoal.utils import cache; "
    code += "cache.protect(pathlib.Path(sys.argv[1]), 0, sys.argv[2:]); print(flush=True); sys.stdin.read()"
    command = [sys.executable, "-c", code, str(store.folder)]
    subprocess.run([*command, store.path(of_ended_run).name], input=b"", check=True, timeout=60)
    store.spare_bytes = lambda folder: 0
    store.room.expect([needed], used=range(len(index.shards)))
    with subprocess.Popen([*command, store.path(of_other_run).name], stdin=-1, stdout=-1) as other:
        other.stdout.readline()
        assert not store.room.make(10**9)

    remaining = {*filter(store.has, range(len(index.shards)))}
    assert remaining == {*index.essential, needed, of_other_run, linked, *of_edited}


def test_shards_leave_room_for_the_checkpoints_that_are_yet_to_be_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = RunFolder(tmp_path / "run").make()
    monkeypatch.setattr(cache_space, "room_bytes", lambda folder: 100_000)
    assert cache_space.room_beside(run, 3, 10_000, tmp_path) == 50_000
    run.checkpoints.mkdir(exist_ok=True)
    (run.checkpoints / "older").write_bytes(bytes(45_000))
    assert cache_space.room_beside(run, 3, 10_000, tmp_path) == 80_000
