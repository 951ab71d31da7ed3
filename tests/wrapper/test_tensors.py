"""Models with tensors of every kind: what is left alone, what is averaged, what is counted, and what is refused."""

from __future__ import annotations

import math

import pytest
import torch

from wrapper import tensor_loops
from wrapper.loops import Loops

pytestmark = pytest.mark.system


@pytest.mark.parametrize("mixing", ["gossip", "all-reduce"])
def test_what_nobody_trains_stays_and_what_grows_is_averaged(loops: Loops, mixing: str) -> None:
    (one, kept, first, begun, said), (other, kept_too, _, begun_too, _) = loops.run(2, tensor_loops.brought, mixing)
    assert kept and kept_too and not said
    for a, b, c in zip(first, begun, begun_too, strict=True):
        assert torch.equal(a, b) and torch.equal(a, c)
    for k, (evaluation, theirs) in enumerate(zip(one, other, strict=True)):
        middle = (evaluation[0].double() + theirs[0].double()) / 2
        assert len(middle) == 2 * (k + 1)
        for found in (*evaluation[1:], *theirs[1:]):
            torch.testing.assert_close(found.double(), middle, rtol=1e-7, atol=0)


@pytest.mark.parametrize("mixing", ["gossip", "all-reduce"])
def test_buffers_that_differ_are_counted_and_named(loops: Loops, mixing: str) -> None:
    """Two swapped codes of length 4 are each sqrt(8) from the mean, and so is the mean's norm: 32 over four codes,
    plus a scale of norm 2. Batch norm statistics are expected to differ."""
    for distance, drift, _ in loops.run(2, tensor_loops.codes, mixing, False):
        assert distance == pytest.approx(math.sqrt(32)) and drift == pytest.approx(math.sqrt(32 / 36))
    (*_, said), (*_, silent) = loops.run(2, tensor_loops.codes, mixing, False)
    assert len(said) == 1 and "'codebook'" in said[0] and not silent
    assert loops.run(2, tensor_loops.codes, mixing, True) == [(0.0, 0.0, [])] * 2


@pytest.mark.parametrize(
    ("case", "words"),
    [
        ("tied", "'head.weight' shares memory with parameter 'layer.weight'"),
        ("viewed", "'rows' shares memory with parameter 'layer.weight'"),
        ("nested", "'ragged' is nested"),
        ("grown apart", "buffer 'history' of "),
    ],
)
def test_what_cannot_be_handled_is_named(loops: Loops, case: str, words: str) -> None:
    for said in loops.run(2, tensor_loops.refused, case):
        assert words in said
