"""Dataclasses come back from JSON as they were."""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field

import pytest

from shoal.utils.deserialize import rebuilt


@dataclass(frozen=True)
class Leaf:
    size: float
    names: tuple[str, ...] = ()


@dataclass(frozen=True)
class Tree:
    leaves: tuple[Leaf, ...]
    by_name: Mapping[str, Leaf]
    pairs: Mapping[str, tuple[int, str]]
    first: Leaf | None = None
    said: str | Mapping[str, list[int]] | None = None
    more: Mapping[tuple[str, str], float] = field(default_factory=dict)


@pytest.mark.parametrize("first", [None, Leaf(1, ("x",))])
@pytest.mark.parametrize("said", [None, "a", {"a": [1, 2]}])
def test_what_went_through_json_is_the_same(first: Leaf | None, said: str | dict[str, list[int]] | None) -> None:
    tree = Tree((Leaf(2, ("a", "b")), Leaf(0.5)), {"c": Leaf(3.0)}, {"d": (1, "e")}, first, said)
    text = json.dumps(asdict(tree))
    back = rebuilt(Tree, json.loads(text))
    assert back == tree and hash(back.leaves) == hash(tree.leaves)
    assert json.dumps(asdict(back)) == text, "whole numbers stay whole"


def test_what_is_left_out_has_its_default_and_what_is_unknown_is_refused() -> None:
    assert rebuilt(Leaf, {"size": 1.0}) == Leaf(1.0)
    for raw in ({}, {"size": 1.0, "colour": "green"}):
        with pytest.raises(TypeError):
            rebuilt(Leaf, raw)
