"""A friend with an empty home joins a run on a sharded corpus in the lab, and finishes it without the host."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import numpy as np
import pytest

import friends
import hub_repositories
import pacing
from shoal import cluster as clusters
from shoal.data.shards import read_index
from shoal.elastic.shards.supply import INDEPENDENT
from shoal.processes.logs import read_events
from shoal.simulation import lab as labs
from shoal.utils.trace import Event
from simulation.lab.conftest import own_labs

pytestmark = pytest.mark.system

__all__ = ["own_labs"]

JOB = """
name = "pooled"
model = { factory = "shoal.models.gpt:GPT", args = { layers = 1, width = 16, heads = 1 } }
data = { source = "shards", files = ["text.txt"], sequence = 16, held_out = 0.01 }
batch = { size = 4 }
mixing.name = "all-reduce"
run = { steps = 30, log_every = 1, eval_every = 0, eval_batches = 1, sample = 0, threads = 1, peer_deadline = "30 s" }
"""


def text_of(nbytes: int, seed: int = 0) -> bytes:
    """Lines of invented words with a Zipf distribution."""
    random = np.random.default_rng(seed)
    letters = random.integers(ord("a"), ord("z") + 1, (4000, 6), dtype=np.uint8)
    letters[:, -1] = ord(" ")
    words = letters[(len(letters) ** random.random(nbytes // 6)).astype(int) - 1]
    words[::12, -1] = ord("\n")
    return words.tobytes()


def run_of(member: friends.Member) -> Path:
    (run,) = member.home.glob("runs/*/1")
    return run


def events_of(member: friends.Member) -> list[Event]:
    (log,) = run_of(member).glob(f"events/{member.home.name}-*.jsonl")
    return read_events(log)


def says(text: str):
    return lambda line: text in line["text"]


def test_a_friend_gets_its_blocks_and_finishes_without_the_host(own_labs: None, tmp_path: Path) -> None:
    (tmp_path / "text.txt").write_bytes(text_of(19_000_000))
    (job := tmp_path / "job.toml").write_text(JOB)
    gate = pacing.Gate(tmp_path)
    gate.hold(1)
    with friends.homes(tmp_path, "1 Gbps", forked=True) as start:
        host = start("host", "host", str(job))
        invitation = host.invitation()
        friend = start("friend", "join", invitation)
        host.until("note", says("no samples for friend"))
        host.until("note", says(INDEPENDENT))
        gate.hold(12)
        host.until("step", lambda line: line["step"] == 12)
        host.process.send_signal(signal.SIGINT)
        gate.hold(20)
        assert host.until("summary")["step"] < 30
        (tmp_path / "text.txt").unlink()
        gate.open()
        assert friend.until("summary")["step"] == 30
        assert friend.process.wait(60) == 0

    index = read_index(run_of(friend) / "inputs" / "data.index")
    assert str(tmp_path / "text.txt") not in (run_of(friend) / "inputs" / "data.index").read_text()
    held = [*friend.home.glob("cache/shoal/*.shards/*.tokens")]
    assert len(index.blocks) == 3
    assert len(index.blocks[0].shards) <= len(held) < len(index.shards) / 2
    assert sum(event.fields["count"] for event in events_of(friend) if event.kind == "shards") > 0


@contextmanager
def club(root: Path, data: str, tokens: str, *, hub: Path | None = None) -> Iterator[tuple[friends.Member, ...]]:
    """The host of `shoal pretrain` and a friend behind a router. `hub` has the files of the dataset `data`."""
    cluster = clusters.parse(friends.CLUSTER % "20 Mbps")
    first, second, third, *_ = cluster.hosts
    with labs.up(cluster, labs.Settings(routers=((second, "home"),))) as lab, ExitStack() as stack:
        environment = {}
        if hub is not None:
            address = lab.addresses[third][0]
            command = lab.command(third, [sys.executable, hub_repositories.__file__, address, "8080", f"{data}={hub}"])
            server = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
            stack.callback(server.kill)
            assert server.stdout.readline() == "ready\n"
            environment = {"HF_ENDPOINT": f"http://{address}:8080", "HF_HUB_OFFLINE": "0", "HF_HUB_DISABLE_XET": "1"}
        options = ("--size", "60k", "--tokens", tokens, "--threads", "1", "--set", 'run.peer_deadline="30 s"')
        host = friends.Member(lab, first, root / "host", "pretrain", data, *options, "--host", environment=environment)
        stack.callback(host.end)
        invitation = host.invitation()
        friend = friends.Member(
            lab, second, root / "friend", "join", invitation, "--threads", "1", environment=environment
        )
        stack.callback(friend.end)
        yield host, friend


def finish_without_host(host: friends.Member, friend: friends.Member) -> None:
    friend.until("start")
    host.until("note", says(INDEPENDENT))
    friend.until("step")
    host.process.send_signal(signal.SIGINT)
    left_at = host.until("summary")["step"]
    summary = friend.until("summary")
    assert left_at < summary["step"] == summary["steps"]
    assert friend.process.wait(60) == 0


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_a_friend_trains_before_it_has_a_tenth_of_200_megabytes(own_labs: None, tmp_path: Path) -> None:
    (text := tmp_path / "text.txt").write_bytes(text_of(200_000_000))
    with club(tmp_path, str(text), "12M") as (host, friend):
        finish_without_host(host, friend)

    index = read_index(run_of(friend) / "inputs" / "data.index")
    total = sum(map(index.shard_bytes, range(len(index.shards))))
    events = events_of(friend)
    began = next(event.at for event in events if event.kind == "step" and event.fields["weight"])
    received = [event for event in events if event.kind in ("fetched", "shards")]
    before = sum(event.fields["bytes"] for event in received if event.at <= began)
    friends.say(
        f"{before:,} bytes before the first step, {sum(e.fields['bytes'] for e in received):,} in all, of {total:,}"
    )
    assert before < total / 10 < sum(event.fields["bytes"] for event in received)


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_the_host_uploads_no_shard_of_a_dataset_on_the_hub(own_labs: None, tmp_path: Path) -> None:
    text = text_of(200_000_000).decode()
    documents = [text[start : start + 4000] for start in range(0, len(text), 4000)]
    for name, content in hub_repositories.parquet_files(documents, files=4, rows_per_group=64).items():
        (tmp_path / "hub" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "hub" / name).write_bytes(content)
    with club(tmp_path, "zoo/web", "3M", hub=tmp_path / "hub") as (host, friend):
        finish_without_host(host, friend)

    index = read_index(run_of(friend) / "inputs" / "data.index")
    events = events_of(friend)
    assert len([*friend.home.glob("cache/shoal/*.shards/*.tokens")]) > len(index.blocks[0].shards)
    assert not [event for event in events if event.kind == "shards"]
    served = [path for path in run_of(friend).glob("network/served/**/*") if path.is_file()]
    others = sum(path.stat().st_size for path in served if not path.name.startswith("shard-"))
    (fetched,) = (event.fields["bytes"] for event in events if event.kind == "fetched")
    assert fetched - others < min(map(index.shard_bytes, index.essential))  # the manifest
