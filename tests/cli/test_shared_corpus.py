"""A friend with an empty home joins a run on a sharded corpus in the lab, and finishes it without the host."""

from __future__ import annotations

import signal
from pathlib import Path

import numpy as np
import pytest

import friends
import pacing
from shoal.data.shards import Index
from shoal.runtime.elastic.shards.supply import INDEPENDENT
from shoal.runtime.processes.logs import read_events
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
        invitation = host.until("invitation")["invitation"]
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

    index = Index.read(run_of(friend) / "inputs" / "data.index")
    assert str(tmp_path / "text.txt") not in (run_of(friend) / "inputs" / "data.index").read_text()
    held = [*friend.home.glob("cache/shoal/*.shards/*.tokens")]
    assert len(index.blocks) == 3
    assert len(index.blocks[0].shards) <= len(held) < len(index.shards) / 2
    assert sum(event.fields["count"] for event in events_of(friend) if event.kind == "shards") > 0
