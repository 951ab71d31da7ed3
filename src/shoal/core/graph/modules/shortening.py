"""Temporarily reduce a deep model to a few of its identical blocks, to measure it quickly."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import groupby

from torch import nn

from shoal.core.graph.layers import repeated
from shoal.errors import UserError
from shoal.utils.torch_private import own_children

KEPT = 3
"""The blocks from which a pass is extrapolated: the first, one that stands for those in the middle, and the last."""


@dataclass(frozen=True, slots=True)
class Run:
    """Consecutive blocks with equal parameter shapes: the paths of those that are `kept`, and of the later ones."""

    kept: tuple[str, ...]
    removed: tuple[str, ...]


@contextmanager
def shortened(model: nn.Module, keep: int) -> Iterator[list[Run]]:
    """In this context `model` has only the first `keep` blocks of each run, under their own names. Yields the runs that
    were longer. A model that indexes its blocks by number cannot run like this."""
    blocks = {*repeated(model)}
    runs = list[Run]()
    parents = {path: m for path, m in model.named_modules() if any(child in blocks for child in m.children())}
    before = {parent: dict(own_children(parent)) for parent in parents.values()}
    for path, parent in parents.items():
        for _, run in groupby(before[parent].items(), key=lambda named: _shapes(named[1])):
            names = [name for name, _ in run]
            paths = tuple(f"{path}.{name}".removeprefix(".") for name in names)
            if paths[keep:]:
                runs.append(Run(paths[:keep], paths[keep:]))
            for name in names[keep:]:
                del own_children(parent)[name]
    try:
        yield runs
    finally:
        for parent, modules in before.items():
            own_children(parent).clear()
            own_children(parent).update(modules)


def extrapolated[T](model: nn.Module, measure: Callable[[Run], T | None]) -> T | None:
    """The result of `measure`, which is called while `model` has only `KEPT` blocks and extrapolates to all.

    None unless exactly one run is longer than that, or if `measure` raises `UserError`: the model may need every block.
    """
    with suppress(UserError), shortened(model, KEPT) as runs:
        if len(runs) == 1:
            return measure(runs[0])
    return None


def _shapes(block: nn.Module | None) -> Hashable:
    named = () if block is None else block.named_parameters()
    return tuple((name, tuple(p.shape), p.dtype, p.requires_grad) for name, p in named)
