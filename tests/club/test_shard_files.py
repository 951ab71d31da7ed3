"""What a joining machine gets of a sharded corpus, from the members or from the Hub."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import hub_repositories
from club.test_manifest import hand_over, prepared
from shoal.club import cache_space, known_runs
from shoal.club.run_download import DownloadedRun
from shoal.club.shard_files import ShardFiles, corpus_of
from shoal.core.state import checkpoint
from shoal.data.shards import store
from shoal.errors import Notice
from shoal.preparation import relocation
from shoal.preparation.prepare import Prepared
from shoal.runtime.worker import RunFolder
from shoal.utils import cache

pytestmark = pytest.mark.system

__all__ = ["prepared"]

Maker = Callable[..., Prepared]


def check_same_windows(taken: DownloadedRun, expected: list[list[int]]) -> None:
    assert corpus_of(taken.job).train.batch([0, 1])[0].tolist() == expected


def test_a_small_corpus_arrives_whole_and_without_its_names(
    prepared: Maker, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hosted = prepared('data.source="shards"')
    expected = corpus_of(hosted.job).train.batch([0, 1])[0].tolist()
    taken = hand_over(hosted, tmp_path, monkeypatch)
    shutil.rmtree(tmp_path / "host")

    check_same_windows(taken, expected)
    files = ShardFiles(taken.job, cache_space.room_bytes)
    assert not files.is_origin
    assert all(map(files.has, range(len(files.index.shards))))
    assert not any(b"secret" in path.read_bytes() for path in taken.held.values())


def test_the_cache_keeps_received_shards_until_their_run_has_finished(
    prepared: Maker, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hosted = prepared('data.source="shards"', "run.steps=7")
    taken = hand_over(hosted, tmp_path, monkeypatch)
    folder = RunFolder(tmp_path / "joined").make()
    relocation.store(taken.job, folder, "open")
    shutil.copy(taken.held["job"], folder.job)
    monkeypatch.setattr(known_runs, "folders", lambda: [folder])
    monkeypatch.setattr(cache, "is_in_use", lambda name: False)

    def reason() -> str:
        return next(entry.kept for entry in cache_space.entries() if entry.kind == "shards")

    assert reason() == f"needed by {folder.root}"
    last = checkpoint.step_folder(folder.checkpoints, 7)
    last.mkdir(parents=True)
    (last / checkpoint.MANIFEST).write_text("{}")
    assert not reason()


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[hub_repositories.Server]:
    with hub_repositories.serving(tmp_path / "hub", monkeypatch) as server:
        texts = [f"document {number} is about foxes and dogs" for number in range(200)]
        server.add("zoo/web", hub_repositories.parquet_files(texts, files=2, rows_per_group=50))
        yield server


@pytest.mark.parametrize("obstacle", ["", "refused", "other tokens"])
def test_a_friend_reads_the_hub_unless_it_gets_no_tokens_or_others(
    prepared: Maker, hub: hub_repositories.Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, obstacle: str
) -> None:
    name = f"zoo/web@{hub.repositories['zoo/web'].head}:default:train"
    hosted = prepared(f'data={{source="shards", files=["{name}"], fields=["text"], sequence=16}}')
    expected = corpus_of(hosted.job).train.batch([0, 1])[0].tolist()
    labels: list[str] = []

    def fetch() -> DownloadedRun:
        return hand_over(hosted, tmp_path, monkeypatch, progress=lambda done, total, label: labels.append(label))

    if obstacle == "refused":
        hub.forbidden = "resolve"
    if obstacle == "other tokens":
        tokens_of = store.tokens_of
        monkeypatch.setattr(store, "tokens_of", lambda *arguments: [ids[::-1] for ids in tokens_of(*arguments)])
    if obstacle:
        with pytest.warns(Notice, match="from the other members instead of the Hub") as notices:
            taken = fetch()
        assert len(notices) == 1
        assert ("differ from the host's" in str(notices[0].message)) == (obstacle == "other tokens")
    else:
        taken = fetch()

    check_same_windows(taken, expected)
    assert ShardFiles(taken.job, cache_space.room_bytes).is_origin == (not obstacle)
    assert ("shards" in labels) == bool(obstacle)
