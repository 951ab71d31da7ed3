"""Translates the names in an adapter that was made on another class of the same checkpoint.

transformers loads a multimodal checkpoint whole, or as its language model alone. The paths of the two differ only in
a ``language_model``, which stands before or after ``model``.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Any

from torch import nn

from shoal.models import multimodal

_PEFT = "base_model.model."
_PART = "language_model"
_FACTOR = re.compile(r"(\.base_layer)*\.lora_(embedding_)?A(\.weight)?$")
_LISTS = ("target_modules", "target_parameters", "exclude_modules", "modules_to_save")
_TABLES = ("rank_pattern", "alpha_pattern", "trainable_token_indices")


class Spelling:
    """The paths of the modules of `model`, which is not wrapped by `peft`."""

    def __init__(self, model: nn.Module) -> None:
        paths = [path for path, _ in model.named_modules(remove_duplicate=False)]
        self._model = model
        self._own = {*paths}
        self._by_neutral = {_neutral(path): path for path in paths}  # of two, the later lies in the language model

    def of(self, name: str) -> str:
        """The name of a module or tensor, with the longest path at its start spelled as in the model."""
        prefix = _PEFT if name.startswith(_PEFT) else ""
        name = name.removeprefix(prefix)
        parts = name.split(".")
        for length in range(len(parts), 0, -1):
            path = ".".join(parts[:length])
            if path in self._own:
                break
            if (neutral := _neutral(path)) and neutral in self._by_neutral:
                return prefix + ".".join([self._by_neutral[neutral], *parts[length:]])
        return prefix + name

    def settings(self, saved: dict[str, Any], tensors: Collection[str]) -> dict[str, Any]:
        """The arguments of ``peft.LoraConfig`` that adapt those modules of the model which the `tensors` are for."""
        if all(self.of(name) == name for name in tensors):
            return saved
        settings = dict(saved)
        for key in _LISTS:
            if isinstance(saved.get(key), list):
                settings[key] = [self.of(name) for name in saved[key]]
        for key in _TABLES:
            if isinstance(saved.get(key), dict):
                settings[key] = {self.of(name): value for name, value in saved[key].items()}
        adapted = {_FACTOR.sub("", self.of(name)).removeprefix(_PEFT) for name in tensors if _FACTOR.search(name)}
        patterns = any(isinstance(saved.get(key), str) for key in ("target_modules", "exclude_modules"))
        if patterns or self._reaches_towers(settings.get("target_modules", ())) or "layers_to_transform" in saved:
            holders = tuple(f".{name.rpartition('.')[0]}" for name in settings.get("target_parameters", ()))
            settings["target_modules"] = sorted(path for path in adapted if not f".{path}".endswith(holders))
            for key in ("exclude_modules", "layers_to_transform", "layers_pattern"):
                settings.pop(key, None)
        return settings

    def _reaches_towers(self, targets: Collection[str]) -> bool:
        towers = tuple(f"{path}." for path in multimodal.towers(self._model))
        suffixes = tuple(f".{target}" for target in targets)
        return any(path.startswith(towers) and path.endswith(suffixes) for path in self._own)


def _neutral(path: str) -> str:
    return ".".join(part for part in path.split(".") if part != _PART)
