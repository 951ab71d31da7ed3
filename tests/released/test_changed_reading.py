"""Stored runs resume although their data is now listed or read differently."""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from pathlib import Path

import pytest

from cli.test_joining import until
from released import homes
from released.homes import FRIEND, HOST, HOSTED_STEPS, Homes
from released.stored import losses
from shoal.core import loading
from shoal.data import tokens
from shoal.data.shards import read_index
from shoal.data.tokenizer import load_tokenizer
from shoal.errors import Notice
from shoal.job import Job
from shoal.preparation import prepare, resuming
from shoal.runtime.worker import RunFolder

pytestmark = pytest.mark.system


@pytest.fixture
def members(name: str, tmp_path: Path) -> Iterator[Homes]:
    pytest.importorskip("peft", reason="needs shoal[hf]")
    with homes.homes(name, tmp_path) as restored:
        restored.restore()
        yield restored


def texts(members: Homes, member: str) -> tuple[str, str]:
    """The training and the held-out text with which the member's run would resume."""
    with members.at_home(member), warnings.catch_warnings(action="error", category=Notice):
        warnings.filterwarnings("ignore", "data: ")
        world = "processes" if members.run.friend is None else "open"
        job = resuming.request(members.folder(member), [], runs=Path("runs"), world=world, resume=True).job
        return decoded(job)


def decoded(job: Job) -> tuple[str, str]:
    corpus = loading.load_corpus(job)
    train, held_out = (each.batch(range(len(each)))[0].flatten().tolist() for each in (corpus.train, corpus.held_out))
    return corpus.decode(train), corpus.decode(held_out)


@pytest.mark.parametrize(
    ("name", "change", "gone"),
    [("marked", "it gets other text from marked.jsonl", "QXZ"), ("ignored", "it leaves out chats/private", "* 2?")],
)
def test_a_run_whose_data_now_reads_differently_resumes_with_its_held_out_text(
    name: str, change: str, gone: str, members: Homes
) -> None:
    folder = members.folder(HOST)
    with members.at_home(HOST), warnings.catch_warnings(action="ignore", category=Notice):
        stored = prepare.read(RunFolder(folder)).job
        train_before, held_out_before = decoded(stored)
    first_loss = next(loss for kind, _, loss in losses(folder) if kind == "step")
    stored_step = homes.last_step(folder)

    program = members.start(HOST, *members.run.words, "--resume", f"--steps={stored_step + 1}")
    output = "".join(program.communicate())

    assert program.returncode == 0, output
    assert output.count(change) == 1
    assert "has changed" not in output
    *_, (step, loss) = ((step, loss) for kind, step, loss in losses(folder) if kind == "step")
    assert step == stored_step + 1
    assert loss < first_loss
    train, held_out = texts(members, HOST)
    assert gone in train_before
    assert gone not in train
    assert held_out == held_out_before


@pytest.mark.parametrize("name", ["club"])
def test_a_club_resumes_without_the_file_that_is_now_left_out(name: str, members: Homes) -> None:
    folders = [members.folder(member) for member in (HOST, FRIEND)]
    stored_step = homes.last_step(folders[0])
    cache = folders[1].parents[2] / "cache"
    earlier_shards = {*cache.glob("*/*.shards/*.tokens")}

    host = members.start(HOST, *members.run.words, "--resume", f"--steps={HOSTED_STEPS}")
    until(host, "invitation")
    friend = members.start(FRIEND, "join", folders[1])
    first = until(friend, "step")
    summaries = homes.stop(friend, host)

    assert first["step"] > stored_step
    assert first["loss"] < 3  # the untrained model's is 5.6
    assert all(summary["checkpoint"] and not summary["failures"] for summary in summaries)
    indices = [read_index(folder / "inputs/data.index") for folder in folders]
    assert indices[0].digest == indices[1].digest
    assert indices[0].shards[-1].key == "fd17c5b27bfc3988c09b34d7"  # the held-out shard of the release
    assert "QXZ" not in texts(members, HOST)[0]
    tokenizer = load_tokenizer("inputs/tokenizer", folders[1])

    def has_secret(shards: set[Path]) -> bool:
        return any("QXZ" in tokenizer.decode(tokens.read(shard).train.tolist()) for shard in shards)

    received = {*cache.glob("*/*.shards/*.tokens")} - earlier_shards
    assert has_secret(earlier_shards)
    assert received
    assert not has_secret(received)
