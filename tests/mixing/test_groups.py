"""One model's buckets under several algorithms, against runs in which all buckets use one of them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

import numpy as np
import pytest

from mixing.harness import D, Problem, Setting, train
from mixing.test_timing import spans, time_only
from shoal.errors import UserError
from shoal.mixing import Context, Groups, Mixing
from shoal.utils.registry import NoOptions, load, split
from shoal.utils.registry import options as options_of

pytestmark = pytest.mark.system

EMBEDDING = slice(0, 6)
"""Where the first parameter's elements are. A gradient's elements depend on no others of the problem's."""


Chosen = str | dict[str, object]


def made(chosen: Chosen, context: Context) -> Mixing:
    options = options_of("mixing", chosen) or NoOptions()
    return load("mixing", split(chosen)[0]).strategy(replace(context, options=options))


def grouped(first: Chosen, others: Chosen) -> Callable[[Context], Mixing]:
    """The first parameter uses the first algorithm, and the others the second."""

    def make(context: Context) -> Mixing:
        is_first = [block.spec.slices[0].name == "a" for block in context.blocks]
        parts = []
        for chosen, wanted in ((first, True), (others, False)):
            blocks = [block for block, found in zip(context.blocks, is_first, strict=True) if found == wanted]
            parts.append((split(chosen)[0], made(chosen, replace(context, blocks=blocks)), blocks))
        return Groups(parts)

    return make


@pytest.mark.quick_cases("all-reduce-gossip")
@pytest.mark.parametrize(
    ("first", "others"),
    [
        ("all-reduce", "gossip"),
        ("gossip", {"name": "diloco", "period": 2, "overlap": 1}),
        ({"name": "all-reduce", "codec": "int8/4"}, {"name": "choco", "codec": "top-k/0.25"}),
        ("ad-psgd", "ad-psgd"),
    ],
)
def test_each_block_moves_as_if_all_had_its_mixing(first: Chosen, others: Chosen) -> None:
    problem, setting = Problem(4, equal_start=True), Setting(buckets=3, steps=3)
    got = train(problem, replace(setting, mixing=grouped(first, others)))
    for chosen, places in ((first, EMBEDDING), (others, slice(EMBEDDING.stop, D))):
        want = train(problem, replace(setting, mixing=partial(made, chosen)))
        assert all(np.array_equal(a[:, places], b[:, places]) for a, b in zip(got.xs, want.xs, strict=True))
    if first != "ad-psgd":  # which has its own timing
        assert spans(time_only(replace(setting, mixing=grouped(first, others)), steps=3)) == spans(got.simulation)


def test_workers_cannot_rest_for_some_blocks_alone() -> None:
    with pytest.raises(UserError, match=r"mixing.name: it lets workers skip steps, .* for only some buckets"):
        train(Problem(2), Setting(mixing=grouped("gossip", "hop")))
