"""Trace a deep language model on fake tensors quickly, by extrapolating from three of its identical blocks."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from torch import nn

from shoal.core.graph import fake_tensors
from shoal.core.graph.modules.boundaries import Traced
from shoal.core.graph.modules.shortening import KEPT, Run, extrapolated
from shoal.core.graph.spans import Interval


def traced_quickly(model: nn.Module, trace: Callable[[], Traced]) -> Traced:
    """The result of `trace` for `model`. All blocks are run unless three of them form a plain chain."""
    if fake_tensors.has_fake_parameters(model) and _is_plain_decoder(model):
        whole = extrapolated(model, lambda run: _extended(trace(), run))
        if whole is not None:
            return whole
    return trace()


def _is_plain_decoder(model: nn.Module) -> bool:
    """A Hugging Face text generator whose later blocks read nothing of earlier ones, and that ties no blocks."""
    config = getattr(model, "config", None)
    if config is None or not getattr(model, "can_generate", lambda: False)():
        return False
    tied = len([*model.named_parameters(remove_duplicate=False)]) - len([*model.parameters()])
    return tied <= 1 and not getattr(config, "num_kv_shared_layers", 0) and not hasattr(config, "vision_config")


def _extended(short: Traced, run: Run) -> Traced | None:
    """The whole model's trace; None unless each kept block is one interval, and the last two have equal inputs."""
    intervals = short.cuts.intervals
    at = short.cuts.place(run.kept[0])
    if at is None or [each.modules for each in intervals[at : at + KEPT]] != [(path,) for path in run.kept]:
        return None
    middle = at + 1
    last = at + 2
    alone = all(
        name.startswith(f"{each.cut}.")
        for each in intervals[middle : last + 1]
        for name in each.parameters + each.buffers
    )
    if not alone or short.crossing[middle] != short.crossing[last]:
        return None
    paths = (run.kept[-1], *run.removed)
    more = [_renamed(intervals[middle], path) for path in paths[:-1]] + [_renamed(intervals[last], paths[-1])]
    count = len(run.removed)
    return replace(
        short,
        cuts=replace(short.cuts, intervals=(*intervals[:last], *more, *intervals[last + 1 :])),
        sections=(*short.sections[:last], *[short.sections[middle]] * count, *short.sections[last:]),
        crossing=(*short.crossing[:last], *[short.crossing[middle]] * count, *short.crossing[last:]),
    )


def _renamed(block: Interval, path: str) -> Interval:
    def moved(names: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(path + name.removeprefix(block.cut) for name in names)

    return replace(block, cut=path, modules=(path,), parameters=moved(block.parameters), buffers=moved(block.buffers))
