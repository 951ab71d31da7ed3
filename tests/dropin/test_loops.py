"""Users' loops under the wrapper equal what they say: gossip to the bit, all-reduce one process on the joined batch.

Of the published implementation's defects (see tests/runtime/worker/test_defects.py) the loops cover those of a wrapper:
2 weights that vary, 4 and 14 `contrastive` (forwards do not count), 5 all `accumulation`s, 6 `plain` and `zero_after`,
7 clipping in `plain` under three block sizes, 11 and 13 `odd`, 16 `gan`, 17 `scaled`.
"""

from __future__ import annotations

import pytest
import torch
from torch import Tensor

from dropin import user_loops
from dropin.loops import Loops
from dropin.user_loops import LOOPS, many


def equal(a: dict[str, Tensor], b: dict[str, Tensor]) -> bool:
    return a.keys() == b.keys() and all(torch.equal(a[name], b[name]) for name in a)


@pytest.mark.parametrize(("n", "topology"), [(2, "one-peer-exponential"), (3, "ring"), (2, "dropin.user_loops:Uneven")])
def test_gossip_is_the_loop_over_mixed_parameters_to_the_bit(loops: Loops, n: int, topology: str) -> None:
    names = list(LOOPS) if topology == "one-peer-exponential" else ["plain", "gan", "scaled"]
    found = loops.run(n, many, n, [(name, "gossip", 300, topology) for name in names])
    assert not [ending for ending in found if not isinstance(ending, list)]
    for k, name in enumerate(names):
        expected = user_loops.lockstep(n, name, topology)
        for rank in range(n):
            assert equal(found[rank][k], expected[rank]), (name, rank)


@pytest.mark.parametrize("collective", ["ring", "engine"])
@pytest.mark.quick(cases=1)
def test_all_reduce_is_one_process_on_the_joined_batch(loops: Loops, collective: str) -> None:
    """The engine's sums come in an order that is agreed once, whatever a loop does."""
    names = list(LOOPS)
    found = loops.run(2, many, 2, [(name, "all-reduce", 300, None, collective) for name in names])
    for k, name in enumerate(names):
        expected = user_loops.joined(name)
        for label, tensor in found[0][k].items():
            if "norm" in label:
                continue  # running statistics are each worker's own
            assert torch.equal(tensor, found[1][k][label]), (name, label)
            atol = {torch.bfloat16: 4e-3, torch.float32: 1e-4}.get(tensor.dtype, 1e-10)
            torch.testing.assert_close(tensor, expected[label], rtol=0, atol=atol, msg=f"{name} {label}")


def test_block_size_changes_nothing(loops: Loops) -> None:
    """Defect 7: neither clipping nor anything else knows of blocks."""
    cases = [(name, mixing, size) for name in ("plain", "odd") for mixing in ("gossip",) for size in (1, 300, 10**6)]
    found = loops.run(2, many, 2, cases)
    for rank in range(2):
        assert equal(found[rank][0], found[rank][1]) and equal(found[rank][1], found[rank][2])
        assert equal(found[rank][3], found[rank][4]) and equal(found[rank][4], found[rank][5])


def test_one_process_is_the_plain_loop(loops: Loops) -> None:
    """Defect 3: nobody to mix with, nothing divided by zero."""
    names = ("plain", "scaled", "gan")
    cases = [(name, mixing) for name in names for mixing in ("gossip", "all-reduce", "none")]
    (found,) = loops.run(1, many, 1, cases)
    for k, (name, _) in enumerate(cases):
        assert equal(found[k], user_loops.joined(name)), cases[k]


def test_frozen_and_never_used_parameters_stay(loops: Loops) -> None:
    """Defects 11 and 12, case D4: no weight decay by accident, also where processes use different heads."""
    for loop, still in (("odd", ("frozen", "never")), ("heads", ("heads.2", "spare"))):
        before = user_loops.build(loop)[0][0].state_dict()
        for mixing in ("gossip", "all-reduce"):
            for found in loops.run(2, many, 2, [(loop, mixing)]):
                for name, value in before.items():
                    moved = not torch.equal(found[0][f"0.{name}"], value)
                    assert moved == (not name.startswith(still)), (mixing, name)
