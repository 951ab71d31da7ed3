"""Parameters that keep their values (``model.freeze``), named by patterns."""

from __future__ import annotations

import glob
import warnings
from collections.abc import Collection, Iterable, Iterator, Sequence
from fnmatch import fnmatchcase

from torch import Tensor, nn

from shoal.errors import Notice


def matching(model: nn.Module, patterns: Sequence[str]) -> set[Tensor]:
    """The parameters that one of the `patterns` names. A tied one needs only one of its names."""
    return {parameter for name, parameter in _named(model) if any(fnmatchcase(name, each) for each in patterns)}


def freeze(model: nn.Module, patterns: Sequence[str]) -> None:
    if not patterns:
        return
    for parameter in matching(model, patterns):
        parameter.requires_grad_(False)
    names = [name for name, _ in _named(model)]
    if unmatched := [each for each in patterns if not any(fnmatchcase(name, each) for name in names)]:
        known = ", ".join(f"{name}.*" for name, _ in model.named_children())
        text = f"model.freeze: no parameter matches {unmatched[0]!r}; the model has {known}"
        warnings.warn(text, Notice, stacklevel=2)


def frozen_modules(model: nn.Module, patterns: Sequence[str]) -> list[str]:
    """The paths of the modules all of whose parameters the `patterns` name."""
    frozen = matching(model, patterns)
    modules = model.named_modules() if frozen else ()
    return [path for path, module in modules if path and (own := {*module.parameters()}) and own <= frozen]


def patterns_for(frozen: Iterable[str], trained: Collection[str]) -> list[str]:
    """Few patterns that match the names `frozen`, and none of those `trained`."""
    in_use = {prefix for name in trained for prefix in _prefixes(name)}
    patterns = dict[str, None]()
    for name in frozen:
        prefix = next((prefix for prefix in _prefixes(name) if prefix not in in_use), None)
        patterns[glob.escape(name) if prefix is None else f"{glob.escape(prefix)}.*"] = None
    return list(patterns)


def _prefixes(name: str) -> list[str]:
    """The paths of the modules that hold a parameter, the outermost first."""
    parts = name.split(".")
    return [".".join(parts[:count]) for count in range(1, len(parts))]


def _named(model: nn.Module) -> Iterator[tuple[str, Tensor]]:
    """Also by the names that they have in a Hugging Face model without its head."""
    prefix = f"{getattr(model, 'base_model_prefix', '')}."
    for name, parameter in model.named_parameters(remove_duplicate=False):
        yield name, parameter
        if name.startswith(prefix):
            yield name.removeprefix(prefix), parameter
