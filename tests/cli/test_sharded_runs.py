"""Runs on a corpus of several blocks: their order, and what they do when their files or the cache change."""

from __future__ import annotations

import json
import shutil
import threading
import warnings
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest

from sharded import shrink, write_texts
from shoal.core.state.checkpoint import committed
from shoal.data.shards import indexing
from shoal.data.shards.corpus import BlockWindows
from shoal.data.shards.index import GROUP_BLOCKS
from shoal.errors import Notice
from shoal.runtime.loop.epoch_loop import Training
from shoal.utils.cache import disk_bytes
from task_jobs import write_job

pytestmark = pytest.mark.system

Shoal = Callable[..., Any]
RUN = "runs/job-virtual/1"
STEPS = 6
"""They take about three of the corpus's forty blocks."""


@pytest.fixture(autouse=True)
def _project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shrink(monkeypatch, 512)
    monkeypatch.setattr(indexing, "BLOCK_SHARDS", 2)
    monkeypatch.setattr(indexing, "FEWEST_BLOCK_SHARDS", 2)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    write_texts(tmp_path / "project" / "text", 6, 7000)
    monkeypatch.chdir(tmp_path / "project")
    keys = {"model.args.width": 8, "model.args.layers": 1, "model.args.heads": 1, "plan.execution": "modules"}
    keys |= {"data.source": "shards", "data.files": ["text"], "data.sequence": 32, "batch.size": 16}
    keys |= {"run.steps": STEPS, "run.sample": 0, "run.eval_batches": 1, "run.log_every": 1, "run.precision": "float64"}
    write_job(Path(), keys | {"schedule.warmup": 0, "batch.micro": 16})


def final_loss(shoal: Shoal, *words: object) -> float:
    ran = shoal(*words, "--json")
    assert ran.status == 0, ran.err
    for thread in threading.enumerate():  # a simulation in this process leaves them writing into the cache
        if thread.name == "tokenising ahead":
            thread.join(60)
    return json.loads(ran.out.splitlines()[-1])["held_out_loss"]


def begin(shoal: Shoal) -> float:
    """Stop a run in its first block, and return the loss of one that was not stopped."""
    final_loss(shoal, "simulate", "job.toml", "--workers", 1, "--steps", 1)
    loss = final_loss(shoal, "simulate", "job.toml", "--workers", 1, "--set", "name=whole")
    shutil.rmtree("../cache")
    return loss


def test_the_order_is_the_same_for_any_workers_and_after_resuming_a_copy(
    shoal: Shoal, monkeypatch: pytest.MonkeyPatch
) -> None:
    loss = begin(shoal)
    assert final_loss(shoal, "train", "job.toml", "--workers", 2) == pytest.approx(loss, rel=1e-9)
    kinds = {entry["kind"] for entry in json.loads(shoal("cache", "--json").out)["entries"]}
    assert {"shards", "index"} <= kinds
    assert disk_bytes(Path(RUN, "inputs", "shards")) < disk_bytes(Path("text")) / 4
    shutil.copytree(".", "../copy", copy_function=shutil.copyfile)
    monkeypatch.chdir("../copy")
    shutil.rmtree("../project")
    shutil.rmtree("../cache")
    assert final_loss(shoal, "simulate", RUN, "--resume", "--steps", STEPS) == loss


def test_an_elastic_run_mixes_a_few_blocks_at_a_time(shoal: Shoal, monkeypatch: pytest.MonkeyPatch) -> None:
    blocks = []
    batch = BlockWindows.batch

    def recording(self: BlockWindows, samples: Sequence[int]) -> Any:
        blocks.append({*map(self.index.block_of, samples)})
        return batch(self, samples)

    monkeypatch.setattr(BlockWindows, "batch", recording)
    final_loss(shoal, "simulate", "job.toml", "--workers", 1, "--open")
    assert len(set().union(*blocks)) > 2
    assert 2 < max(map(len, blocks)) <= GROUP_BLOCKS + 1  # a step may span the end of a mix


def test_a_run_ignores_text_that_was_added_later(shoal: Shoal) -> None:
    loss = begin(shoal)
    Path("text/0000a.txt").write_text("a later text\n" * 900)
    with Path("text/0001.txt").open("a") as file:
        file.write("a later line\n")
    with pytest.warns(Notice, match="text has been modified: the run continues with the earlier text"):
        assert final_loss(shoal, "simulate", "job.toml", "--workers", 1, "--resume") == loss


def test_a_run_without_its_text_is_exported_but_not_resumed(shoal: Shoal) -> None:
    final_loss(shoal, "simulate", "job.toml", "--workers", 1, "--steps", 1)
    Path("text").rename("elsewhere")
    shutil.rmtree("../cache")
    for command in (["export", RUN], ["chat", RUN, "a", "--max-tokens", 2], ["evaluate", RUN]):
        ran = shoal(*command)
        assert ran.status == 0, ran.err
    assert not list(Path("../cache").rglob("*.tokens"))
    refused = shoal("simulate", RUN, "--resume", "--steps", STEPS)
    assert refused.status == 2
    assert ".txt is missing, and the run needs text from it" in refused.err and len(refused.err.splitlines()) == 1
    Path("elsewhere").rename("text")
    final_loss(shoal, "simulate", RUN, "--resume", "--steps", STEPS)


@pytest.mark.parametrize("mixing", ["all-reduce", "local-sgd"])
def test_a_file_that_is_edited_during_a_run_stops_it_with_a_checkpoint(
    shoal: Shoal, monkeypatch: pytest.MonkeyPatch, mixing: str
) -> None:
    command = ("simulate", "job.toml", "--workers", 2, "--set", f"mixing.name={mixing}")
    texts = {path: path.read_bytes() for path in Path("text").iterdir()}
    begin = Training.begin

    async def edit_and_begin(training: Training) -> None:
        for path, text in texts.items():
            path.write_bytes(b"a new line\n" + text)
        await begin(training)

    with monkeypatch.context() as patch:
        patch.setattr(Training, "begin", edit_and_begin)
        ran = shoal(*command, "--json")
    summary = json.loads(ran.out.splitlines()[-1])
    assert (ran.status, summary["status"]) == (2, "failed")
    assert ".txt has changed since the run began" in summary["failures"][0]["text"]
    assert summary["step"] > 0
    assert committed(Path(RUN, "checkpoints")) == [summary["step"]]

    if mixing == "all-reduce":
        for path, text in texts.items():
            path.write_bytes(text)
        with warnings.catch_warnings(action="ignore", category=Notice):
            assert final_loss(shoal, *command, "--resume") == final_loss(shoal, *command, "--set", "name=whole")
