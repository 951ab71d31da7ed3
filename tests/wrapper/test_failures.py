"""When a process dies, fails, finishes early or computes NaN, the others raise an error with its name and step."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

import forks
from shoal.worlds.rendezvous import keep_store
from wrapper import failure_loops
from wrapper.loops import Loops

pytestmark = pytest.mark.system


@pytest.mark.each_value_once
@pytest.mark.parametrize("mixing", ["gossip", "all-reduce"])
@pytest.mark.parametrize(
    ("how", "ending", "words"),
    [
        ("killed", None, "peer 'rank-1' at step"),
        ("raises", "raised", "ZeroDivisionError: the user's own"),
        ("finishes", "finished", "has finished"),
    ],
)
def test_a_lost_process_is_named(loops: Loops, mixing: str, how: str, ending: str | None, words: str) -> None:
    survivor, lost = loops.run(2, failure_loops.lost, mixing, how)
    assert lost == ending
    assert survivor.startswith("PeerLost: peer 'rank-1'") and words in survivor, survivor


def test_nan_is_refused_by_name(loops: Loops) -> None:
    found = loops.run(2, failure_loops.not_a_number, "gossip")
    assert all("rank-1" in told and "not finite" in told for told in found), found


PROGRAMS = """
import os, sys
import torch
from torch import nn
import shoal.wrapper

torch.set_num_threads(1)
children = []
for how in ("ends", "raises"):
    for rank in (0, 1):
        child = os.fork()
        if child:
            children.append(child)
            continue
        for number, stream in ((1, "out"), (2, "err")):
            os.dup2(os.open(f"{how}-{rank}.{stream}", os.O_WRONLY | os.O_CREAT), number)
        os.environ.update(RANK=str(rank), WORLD_SIZE="2", TORCHELASTIC_RUN_ID=how)
        model = nn.Linear(3, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        ddp = shoal.DecentralizedDataParallel(model, optimizer, peer_deadline=10.0, wait_deadline=20.0)
        for t in range(3):
            if (how, t, rank) == ("raises", 1, 1):
                raise KeyError("mine")
            optimizer.zero_grad()
            ddp(torch.ones(2, 3)).sum().backward()
            optimizer.step()
        print("done", flush=True)
        sys.exit()
print([os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) for child in children])
"""


def test_a_program_may_end_without_closing(tmp_path: Path) -> None:
    """It does not hang, and the other processes receive its uncaught error."""
    with keep_store() as where:
        environment = {**os.environ, **where.environment()}
        ended = forks.run([sys.executable, "-c", PROGRAMS], cwd=tmp_path, environment=environment)
    said = {path.name: path.read_text() for path in tmp_path.iterdir()}
    assert ended.stdout == "[0, 0, 1, 1]\n", (ended, said)
    assert all(said[f"ends-{rank}.out"] == "done\n" and not said[f"ends-{rank}.err"] for rank in range(2))
    assert "PeerLost: peer 'rank-1'" in said["raises-0.err"] and "KeyError: 'mine'" in said["raises-0.err"]
