"""Processes on one machine all-reduce through torch.distributed, with the ring's guarantees."""

from __future__ import annotations

import contextlib
import io
import os
import signal
import time
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch

from shoal.errors import Late, ShoalError
from shoal.wrapper.wrapper import replica_of
from wrapper import oracles, runners
from wrapper.loops import Loops
from wrapper.oracles import Values, assert_close, run, values, wrap
from wrapper.user_loops import LOOPS

pytestmark = pytest.mark.system


def test_every_loop_is_one_process_on_the_joined_batch(loops: Loops) -> None:
    names = [name for name in LOOPS if name != "masked"]  # whose batch depends on the number of processes
    found = run(loops, 3, runners.many, 3, [(name, "all-reduce", 300, None, "auto") for name in names])
    for k, name in enumerate(names):
        expected = runners.joined(name)
        for label, tensor in found[0][k].items():
            if "norm" not in label:  # running statistics are each worker's own
                assert all(torch.equal(tensor, other[k][label]) for other in found), (name, label)
                atol = {torch.bfloat16: 8e-3, torch.float32: 2e-3}.get(tensor.dtype, 1e-10)
                torch.testing.assert_close(tensor, expected[label], rtol=0, atol=atol, msg=f"{name} {label}")


def printed(rank: int, machines: int, settings: dict[str, Any]) -> str:
    model = oracles.model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with (
        mock.patch("shoal.wrapper.replica.machine_name", return_value=str(rank % machines)),
        contextlib.redirect_stderr(io.StringIO()) as text,
        wrap(model, optimizer, "all-reduce", **settings) as ddp,
    ):
        assert ddp.training_state()["direct"] == (machines == 1 and not settings)
    return text.getvalue()


@pytest.mark.parametrize(
    ("n", "machines", "settings", "words"),
    [
        (3, 1, {}, "through torch.distributed (Gloo): 3 processes on one machine"),
        (2, 1, {}, "through torch.distributed (Gloo): 2 processes on one machine"),
        (3, 2, {}, "through Shoal's ring: the 3 processes are on several machines"),
        (3, 1, {"collective": "ring"}, ""),
        (3, 1, {"options": {"codec": "int8"}}, ""),
    ],
)
def test_the_choice_is_printed_once(loops: Loops, n: int, machines: int, settings: Any, words: str) -> None:
    first, *others = run(loops, n, printed, machines, settings)
    assert first == (f"shoal: gradients are averaged {words}\n" if words else "") and not any(others)


def resumed(rank: int) -> tuple[Values, Values]:
    """Four steps on the ring, and the last two again from a training state as earlier releases wrote it."""
    model = oracles.model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with wrap(model, optimizer, "all-reduce", collective="ring") as ddp:
        oracles.steps(ddp, optimizer, rank, range(2), n=3)
        weights, state = values(model), ddp.training_state()
        oracles.steps(ddp, optimizer, rank, range(2, 4), n=3)
    expected = values(model)
    with wrap(model, optimizer, "all-reduce") as ddp:
        ddp.load_state_dict(weights)
        ddp.load_training_state({key: state[key] for key in ("peers", "mixing", "steps", "memory")})
        assert not ddp.training_state()["direct"]
        oracles.steps(ddp, optimizer, rank, range(2, 4), n=3)
    return values(model), expected


def test_a_released_checkpoint_stays_on_the_ring(loops: Loops) -> None:
    for found, expected in run(loops, 3, resumed):
        assert_close(found, expected, atol=0)


def failing(rank: int, how: str, folder: Path) -> str:
    """The last of three processes misbehaves in step 2."""
    model = oracles.model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    try:
        with wrap(model, optimizer, "all-reduce", wait_deadline=2.0 if how == "stalls" else 20.0) as ddp:
            oracles.steps(ddp, optimizer, rank, range(2), n=3)
            if rank == 2 and how == "killed":
                os.kill(os.getpid(), signal.SIGKILL)
            if rank == 2 and how == "finishes":
                return "finished"
            if rank == 2 and how == "stalls":
                while not all((folder / f"failed-{other}").exists() for other in (0, 1)):  # `Loops` has a deadline
                    time.sleep(0.02)
            if rank == 2 and how == "two passes":
                oracles.loss(ddp, rank, 0, n=3).backward()
            oracles.steps(ddp, optimizer, rank, range(2, 4), n=3)
    except ShoalError as error:
        (folder / f"failed-{rank}").touch()
        return f"{type(error).__name__}: {error}"
    return "nothing"


@pytest.mark.parametrize(
    ("how", "words"),
    [
        ("killed", "PeerLost: peer 'rank-2' at step 2"),
        ("finishes", "'rank-2' at step 2"),
        ("stalls", "did not all reach the all-reduce within 2 s"),
        ("two passes", "added to those of another step"),
    ],
)
def test_a_failure_is_named(loops: Loops, tmp_path: Path, how: str, words: str) -> None:
    for message in loops.run(3, failing, how, tmp_path)[:2]:
        assert words in message


def abandoned(rank: int) -> bool | None:
    """Whether the all-reduce has ended when its failure is raised. The other processes never take part."""
    model = oracles.model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    ended = None
    with contextlib.suppress(ShoalError), wrap(model, optimizer, "all-reduce", wait_deadline=2.0 + 9 * rank) as ddp:
        direct = replica_of(ddp).steppings[0].direct
        assert direct is not None
        if rank:
            ddp.mean_model()  # which waits until the first process has left
        with pytest.raises(Late):
            oracles.loss(ddp, rank, 0, n=3).backward()
        ended = direct._completes(0)
    return ended


def test_a_failed_all_reduce_is_aborted_before_the_wrapper_is_closed(loops: Loops) -> None:
    """NCCL's kernel would go on spinning, and block an error handler that synchronises the GPU."""
    assert run(loops, 3, abandoned) == [True, None, None]
