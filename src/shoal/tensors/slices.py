"""Slices of parameters by name: ``blocks.0.up.weight[0:64:128]`` is rows 64 to 128 of a matrix, cut along dimension 0.

Under tensor parallelism each part of a layer holds slices of its parameters. Buckets, synchronisation algorithms and
checkpoints treat a slice like any other parameter.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import NamedTuple

_NAME = re.compile(r"(?P<whole>.+)\[(?P<dim>\d+):(?P<start>\d+):(?P<stop>\d+)\]")


class Slice(NamedTuple):
    """Elements `start` to `stop` along `dim` of the parameter `whole`."""

    whole: str
    dim: int
    start: int
    stop: int

    @property
    def name(self) -> str:
        return f"{self.whole}[{self.dim}:{self.start}:{self.stop}]"


def parse(name: str) -> Slice | None:
    """The slice with this name; None for the name of a whole parameter."""
    found = _NAME.fullmatch(name)
    return None if found is None else Slice(found["whole"], *(int(found[key]) for key in ("dim", "start", "stop")))


def whole(name: str) -> str:
    """The parameter that `name` is, or is a slice of."""
    found = parse(name)
    return name if found is None else found.whole


def by_whole(names: Iterable[str]) -> Mapping[str, tuple[Slice, ...]]:
    """Parameter → its slices among `names`, sorted by start."""
    found: dict[str, list[Slice]] = {}
    for each in filter(None, map(parse, names)):
        found.setdefault(each.whole, []).append(each)
    return {name: tuple(sorted(slices, key=lambda each: each.start)) for name, slices in found.items()}
