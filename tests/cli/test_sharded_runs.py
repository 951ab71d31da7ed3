"""Runs on a corpus of several blocks: their order, and what they do when their files, the cache or the Hub fail."""

from __future__ import annotations

import json
import shutil
import threading
import warnings
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest

import hub_repositories
import hubs
from sharded import shrink, text_of, write_texts
from shoal.core.state.checkpoint import committed
from shoal.data.shards import hub as hub_reader
from shoal.data.shards import indexing
from shoal.data.shards.corpus import BlockWindows
from shoal.data.shards.index import GROUP_BLOCKS
from shoal.errors import Notice, UserError
from shoal.runtime.loop import shard_wait
from shoal.runtime.loop.epoch_loop import Training
from shoal.runtime.loop.reporting import Report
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


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[hub_repositories.Server]:
    """The job reads a dataset on this server, which goes away when training begins."""
    with hub_repositories.serving(tmp_path / "cache", monkeypatch) as server:
        texts = [text_of("prose", 200, number) for number in range(200)]
        commit = server.add("zoo/web", hub_repositories.parquet_files(texts, files=2, rows_per_group=2)).head
        job = Path("job.toml")
        job.write_text(job.read_text().replace('"text"', f'"zoo/web@{commit}:default:train"'))
        monkeypatch.setattr(hub_reader, "LARGEST_PIECE_BYTES", 512)
        monkeypatch.setattr(shard_wait, "ROUND_S", 0.05)
        monkeypatch.setattr(shard_wait, "RETRY_S", 0.0)
        hubs.hurry(monkeypatch, patience_s=0.02)
        begin = Training.begin

        async def fail_and_begin(training: Training) -> None:
            if training.job.name != "whole":
                server.fault = hubs.Fault(503, "resolve")
            await begin(training)

        monkeypatch.setattr(Training, "begin", fail_and_begin)
        yield server


def during_outage(monkeypatch: pytest.MonkeyPatch, act: Callable[[Training], object]) -> list[str]:
    """Call `act` once the run has said ten times that it waits for the Hub. Returns the list of its messages."""
    texts = list[str]()
    tell = Training.tell

    def listen(training: Training, report: Report) -> None:
        tell(training, report)
        if training.world.me == training.peers[-1] and report.kind in ("note", "waiting"):
            texts.append(report.fields["text"])
            if texts.count("waiting for the Hugging Face Hub") == 10:
                assert committed(Path(RUN, "checkpoints")) == [training.history.done] != [0]
                act(training)

    monkeypatch.setattr(Training, "tell", listen)
    return texts


def test_a_run_saves_during_an_outage_of_the_hub_and_ends_with_the_same_model(
    shoal: Shoal, hub: hub_repositories.Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    command = ("simulate", "job.toml", "--workers", 2)
    texts = during_outage(monkeypatch, lambda training: setattr(hub, "fault", None))
    loss = final_loss(shoal, *command)

    assert sum("cannot be reached (HTTP status 503): the run saves" in text for text in texts) == 1
    assert "the Hub answers again" in texts
    assert loss == final_loss(shoal, *command, "--set", "name=whole")


@pytest.mark.usefixtures("hub")
def test_all_workers_stop_during_an_outage_if_one_is_asked_to(shoal: Shoal, monkeypatch: pytest.MonkeyPatch) -> None:
    during_outage(monkeypatch, lambda training: training.history.record_error(UserError("the last one is stopped")))
    ran = shoal("simulate", "job.toml", "--workers", 2, "--json")

    summary = json.loads(ran.out.splitlines()[-1])
    assert [failure["text"] for failure in summary["failures"]] == ["the last one is stopped"]
    assert committed(Path(RUN, "checkpoints")) == [summary["step"]]
