"""Wrapped loops match their references: gossip bit for bit, all-reduce a single process on the joined batch.

They also cover common defects of such wrappers: time-varying weights, counting forward passes (`contrastive`),
accumulation, the place of ``zero_grad`` (`plain`, `zero_after`), clipping under three bucket sizes (`plain`), frozen
and unused parameters (`odd`), several models (`gan`) and loss scaling (`scaled`).
"""

from __future__ import annotations

import pytest
import torch
from torch import Tensor

from wrapper import runners, user_loops
from wrapper.loops import Loops
from wrapper.runners import many
from wrapper.user_loops import LOOPS

pytestmark = pytest.mark.system


def equal(a: dict[str, Tensor], b: dict[str, Tensor]) -> bool:
    return a.keys() == b.keys() and all(torch.equal(a[name], b[name]) for name in a)


@pytest.mark.parametrize(
    ("n", "topology"), [(2, "one-peer-exponential"), (3, "ring"), (2, "wrapper.user_loops:Uneven")]
)
def test_gossip_is_the_loop_over_mixed_parameters_to_the_bit(loops: Loops, n: int, topology: str) -> None:
    names = list(LOOPS) if topology == "one-peer-exponential" else ["plain", "gan", "scaled"]
    found = loops.run(n, many, n, [(name, "gossip", 300, topology) for name in names])
    assert not [ending for ending in found if not isinstance(ending, list)]
    for k, name in enumerate(names):
        expected = runners.lockstep(n, name, topology)
        for rank in range(n):
            assert equal(found[rank][k], expected[rank]), (name, rank)


@pytest.mark.smoke
@pytest.mark.parametrize("collective", ["ring", "engine"])
def test_all_reduce_is_one_process_on_the_joined_batch(loops: Loops, collective: str) -> None:
    """The engine's sums come in an order that is agreed once, whatever a loop does."""
    names = list(LOOPS)
    found = loops.run(2, many, 2, [(name, "all-reduce", 300, None, collective) for name in names])
    for k, name in enumerate(names):
        expected = runners.joined(name)
        for label, tensor in found[0][k].items():
            if "norm" in label:
                continue  # running statistics are each worker's own
            assert torch.equal(tensor, found[1][k][label]), (name, label)
            atol = {torch.bfloat16: 4e-3, torch.float32: 1e-4}.get(tensor.dtype, 1e-10)
            torch.testing.assert_close(tensor, expected[label], rtol=0, atol=atol, msg=f"{name} {label}")


def test_block_size_changes_nothing(loops: Loops) -> None:
    """Neither clipping nor anything else depends on the buckets."""
    cases = [(name, mixing, size) for name in ("plain", "odd") for mixing in ("gossip",) for size in (1, 300, 10**6)]
    found = loops.run(2, many, 2, cases)
    for rank in range(2):
        assert equal(found[rank][0], found[rank][1]) and equal(found[rank][1], found[rank][2])
        assert equal(found[rank][3], found[rank][4]) and equal(found[rank][4], found[rank][5])


def test_one_process_is_the_plain_loop(loops: Loops) -> None:
    """Without peers, nothing is divided by zero."""
    names = ("plain", "scaled", "gan")
    cases = [(name, mixing) for name in names for mixing in ("gossip", "all-reduce", "none")]
    (found,) = loops.run(1, many, 1, cases)
    for k, (name, _) in enumerate(cases):
        assert equal(found[k], runners.joined(name)), cases[k]


def test_frozen_and_never_used_parameters_stay(loops: Loops) -> None:
    """No accidental weight decay, even if processes use different heads."""
    for loop, still in (("odd", ("frozen", "never")), ("heads", ("heads.2", "spare"))):
        before = user_loops.build(loop)[0][0].state_dict()
        for mixing in ("gossip", "all-reduce"):
            for found in loops.run(2, many, 2, [(loop, mixing)]):
                for name, value in before.items():
                    moved = not torch.equal(found[0][f"0.{name}"], value)
                    assert moved == (not name.startswith(still)), (mixing, name)
