from __future__ import annotations

import weakref

import torch

from shoal.models.frozen import upcasts


def test_copies_are_made_once_within_the_budget_and_only_for_float32_products() -> None:
    first, second = (torch.randn(4, 4).bfloat16() for _ in range(2))
    upcasts.allow([first, second], 100)
    with torch.autocast("cpu", torch.bfloat16):
        assert upcasts.operand(first) is first
    copy = upcasts.operand(first)
    assert copy.dtype == torch.float32
    assert torch.equal(copy, first.float())
    assert upcasts.operand(first) is copy
    assert upcasts.operand(second) is second
    upcasts.allow([first, second], 0)
    assert upcasts.operand(first) is first


def test_a_copy_is_freed_with_its_weight() -> None:
    weight = torch.ones(4, 4, dtype=torch.bfloat16)
    upcasts.allow([weight], 100)
    copy = weakref.ref(upcasts.operand(weight))
    assert copy() is not None
    del weight
    assert copy() is None
