"""Temporarily reduce a deep model to a few of its identical blocks, to measure it quickly."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import groupby

from torch import nn

from shoal.core.graph.layers import repeated
from shoal.devices.torch_private import own_children
from shoal.errors import UserError

KEPT = 3
"""The blocks from which a pass is extrapolated: the first, one that stands for those in the middle, and the last."""


@dataclass(frozen=True, slots=True)
class Run:
    """Consecutive blocks whose parameter shapes repeat after a `period`: the paths of those that are `kept`, and of the
    later ones, which are whole periods."""

    kept: tuple[str, ...]
    removed: tuple[str, ...]
    period: int = 1


@contextmanager
def shortened(model: nn.Module, keep: int, *, periodic: bool = False) -> Iterator[list[Run]]:
    """In this context `model` has only the first `keep` blocks of each run, under their own names. Yields the runs that
    were longer. A model that indexes its blocks by number cannot run like this.

    Args:
        periodic: blocks of several kinds that take turns are one run, of which `keep` periods stay.
    """
    blocks = {*repeated(model)}
    runs = list[Run]()
    parents = {path: m for path, m in model.named_modules() if any(child in blocks for child in m.children())}
    before = {parent: dict(own_children(parent)) for parent in parents.values()}
    for path, parent in parents.items():
        for names, period in _runs(before[parent], periodic=periodic):
            count = keep * period + len(names) % period
            paths = tuple(f"{path}.{name}".removeprefix(".") for name in names)
            if paths[count:]:
                runs.append(Run(paths[:count], paths[count:], period))
            for name in names[count:]:
                del own_children(parent)[name]
    try:
        yield runs
    finally:
        for parent, modules in before.items():
            own_children(parent).clear()
            own_children(parent).update(modules)


def extrapolated[T](model: nn.Module, measure: Callable[[Run], T | None], *, periodic: bool = False) -> T | None:
    """The result of `measure`, which is called while `model` has only `KEPT` blocks and extrapolates to all.

    None unless exactly one run is longer than that, or if `measure` raises `UserError`: the model may need every block.
    """
    with suppress(UserError), shortened(model, KEPT, periodic=periodic) as runs:
        if len(runs) == 1:
            return measure(runs[0])
    return None


def _runs(blocks: Mapping[str, nn.Module | None], *, periodic: bool) -> list[tuple[list[str], int]]:
    """The names and the period of each run."""
    shapes = {name: _shapes(block) for name, block in blocks.items()}
    kinds = [*shapes.values()]
    periods = (period for period in range(1, len(kinds) // KEPT + 1) if kinds[period:] == kinds[:-period])
    if periodic and (period := next(periods, 0)):
        return [([*blocks], period)]
    return [([*names], 1) for _, names in groupby(blocks, key=shapes.__getitem__)]


def _shapes(block: nn.Module | None) -> Hashable:
    named = () if block is None else block.named_parameters()
    return tuple((name, tuple(p.shape), p.dtype, p.requires_grad) for name, p in named)
