"""The cache's command and limit, and the disk limit of a lent machine."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import time
from pathlib import Path

import pytest

from shoal.club import cache_space, known_runs
from shoal.club.lending import storage
from shoal.core import inputs
from shoal.errors import UserError
from shoal.hub.pieces import Artifact
from shoal.models import partial
from shoal.roster.credentials import NetworkFolder
from shoal.runtime.worker import RunFolder
from shoal.transport.peering.invitation import RunCredentials
from shoal.utils import cache

ENTRY_BYTES = 100_000
LENT = Path(__file__).parents[1] / "released/members/lent/bob/runs"
HOST = "anna-f344slsb"
"""Of the run in `LENT`."""


@pytest.fixture(autouse=True)
def _own_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for kind in ("CONFIG", "CACHE", "STATE"):
        monkeypatch.setenv(f"XDG_{kind}_HOME", str(tmp_path / kind.lower()))


def write(path: Path, day: int = 1) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(os.urandom(ENTRY_BYTES))
    os.utime(path, (day * 86_400, day * 86_400))
    return path


def tokens(*names: str) -> list[Path]:
    """Entries, the oldest first."""
    return [write(cache.cache_folder() / f"{name}.tokens", day) for day, name in enumerate(names, 1)]


def model(letter: str, origin: str = "") -> Path:
    weights = write(cache.cache_folder() / f"{letter * 64}.pretrained" / "model.safetensors")
    manifest = partial.Manifest(
        origin=partial.Origin(name=origin, commit="0" * 40) if origin else None,
        files={weights.name: Artifact.of(weights)},
        checkpoint="",
        digests={},
        equal={},
    )
    (weights.parent / partial.MANIFEST).write_text(manifest.model_dump_json())
    return weights.parent


def joined_run(runs: Path, base: Path | None = None) -> RunFolder:
    folder = RunFolder.fresh(runs, "job-open")
    folder.job.write_text(f"model.pretrained = '{base}'\n")
    os.utime(folder.job, (int(folder.root.name), int(folder.root.name)))
    NetworkFolder(folder.root).make(RunCredentials.new())
    folder.inputs.mkdir()
    record = inputs.Record(world="open", run_folder="", files=[], stamp=None, digest="", outline=None)
    (folder.inputs / inputs.RECORD).write_text(record.model_dump_json())
    if base is not None:
        partial.keep(base, folder.inputs / inputs.PRETRAINED, ())
    known_runs.remember(folder)
    return folder


def test_the_cache_is_listed_limited_and_cleared(shoal, tmp_path: Path) -> None:
    assert "0 B in" in shoal("cache").out
    old, new = tokens("old", "new")
    published = model("a", "zoo/llama")
    foreign = write(tmp_path / "huggingface" / "blob")
    (published / "linked.safetensors").symlink_to(foreign)
    dataset = write(cache.cache_folder() / "hub-datasets/zoo/clothes/0/default/train.jsonl")
    rows = {tuple(line.split()[:4]) for line in shoal("cache").out.splitlines()}
    assert rows >= {("zoo/llama", "model", "100", "kB"), ("zoo/clothes", "dataset", "100", "kB")}

    assert "deleted 100 kB" in shoal("cache", "--limit", "350 kB").out
    assert new.exists() and not old.exists()
    assert json.loads(shoal("cache", "--json").out)["limit_bytes"] == 350_000
    assert shoal("cache", "--limit", "much").status == shoal("cache", "--clear", "zoo/llama", "..").status == 2
    assert published.exists()

    shoal("cache", "--clear", "zoo/llama")
    assert foreign.exists() and dataset.exists() and not published.exists()
    assert json.loads(shoal("cache", "--clear", "--json").out)["bytes"] == 0


def test_an_entry_is_kept_while_its_user_lives(shoal, monkeypatch: pytest.MonkeyPatch) -> None:
    (entry,) = tokens("busy")
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as user:
        with monkeypatch.context() as patch:
            patch.setattr(os, "getpid", lambda: user.pid)
            cache.use(entry)
        assert "in use" in shoal("cache", "--clear", "--limit", "1 B").out
    shoal("cache", "--clear")
    assert not entry.exists()


def test_only_a_model_that_its_run_cannot_restore_is_kept(shoal, tmp_path: Path) -> None:
    bases = [model("a", "zoo/llama"), model("b"), model("c"), model("d", "zoo/old")]
    _, linked, on_another_disk, of_an_old_release = (joined_run(tmp_path / "runs", base) for base in bases)
    (on_another_disk.inputs / inputs.PRETRAINED / "model.safetensors").unlink()
    shutil.rmtree(of_an_old_release.inputs)
    assert f"needed by {on_another_disk.root}" in shoal("cache", "--clear").out
    assert [base.exists() for base in bases] == [False, False, True, True]

    assert partial.restore(linked.inputs / inputs.PRETRAINED, bases[1]) and partial.if_partial(bases[1]) is None
    shutil.rmtree(on_another_disk.root)
    shoal("cache", "--clear")
    assert not bases[2].exists()


def test_a_download_evicts_old_entries_and_only_a_quota_refuses_it(monkeypatch: pytest.MonkeyPatch) -> None:
    used, _, _ = tokens("used", "old", "new")
    cache.use(used)
    monkeypatch.setenv(cache_space.QUOTA, str(3 * ENTRY_BYTES))
    with pytest.raises(UserError, match="needs 400 kB of disk space, and 300 kB are lent"):
        cache_space.make_room(used.parent, 3 * ENTRY_BYTES)
    cache_space.make_room(used.parent, ENTRY_BYTES)
    assert cache.entry_names() == ["new.tokens", "used.tokens"]
    assert cache_space.room_bytes(used.parent) < 0

    monkeypatch.delenv(cache_space.QUOTA)
    cache.set_limit(1)
    (used.parent / "fresh.tokens").write_text("of a run that is being planned")
    cache_space.make_room(used.parent, 3 * ENTRY_BYTES)
    assert cache.entry_names() == ["fresh.tokens", "used.tokens"]


def test_a_lent_machine_deletes_old_runs_but_no_unfinished_pool(tmp_path: Path) -> None:
    runs = tmp_path / "lent"
    pool, current, _, newer = folders = [joined_run(runs) for _ in range(4)]
    for folder in folders:
        write(folder.checkpoints / "shard")
    pool.replicas("friend").mkdir(parents=True)
    (entry,) = tokens("shared")
    os.link(entry, newer.inputs / inputs.TOKENS)
    run = NetworkFolder(current.root).charter.run

    assert storage.shrink(runs, 450_000, run) // ENTRY_BYTES == 4
    assert [folder.root.exists() for folder in folders] == [True, True, False, True] and entry.exists()
    assert storage.shrink(runs, 1, run) // ENTRY_BYTES == 2
    pool.summary.write_text('{"status": "done"}')
    storage.shrink(runs, 1, run)
    assert [folder.root.exists() for folder in folders] == [False, True, False, False]


@pytest.mark.parametrize(("missing", "days", "stays"), [(HOST, 6, True), (HOST, 8, False), ("friend", 0, False)])
def test_a_lent_machine_keeps_a_result_that_its_host_lacks(
    tmp_path: Path, missing: str, days: int, stays: bool
) -> None:
    folder = joined_run(tmp_path / "lent")
    shutil.copy(next(LENT.glob("*/*/1/plan.json")), folder.plan)
    folder.summary.write_text(json.dumps({"status": "done", "missing": [missing]}))
    os.utime(folder.summary, (0, time.time() - days * 24 * 3600))
    storage.shrink(tmp_path / "lent", 1, b"another run")
    assert folder.root.exists() == stays


@pytest.mark.system
def test_a_run_trims_the_cache_and_keeps_its_own_tokens(shoal, tiny_job: Path) -> None:
    (old,) = tokens("old")
    cache.set_limit(1)
    assert shoal("train", tiny_job, "--workers", 1, "--steps", 1).status == 0
    assert not old.exists()
    assert [entry.kept for entry in cache_space.entries() if entry.kind == "tokens"] == ["in use"]
