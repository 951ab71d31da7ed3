"""A job whose ``model.pretrained`` is a saved adapter becomes one on its base model that continues the adapter."""

from __future__ import annotations

import copy
import json
import warnings
from dataclasses import replace
from pathlib import Path
from typing import Any

from shoal.errors import Notice
from shoal.hub import repositories
from shoal.utils.files import Source

_TOKENIZER_MARKERS = ("tokenizer.json", "tokenizer_config.json")


def is_adapter(folder: Path) -> bool:
    """Whether `folder` holds an adapter and no model."""
    return (folder / repositories.ADAPTER_CONFIG).is_file() and not repositories.has_weights(folder)


def continuing(source: Source, adapter: Path, base: Path) -> Source:
    """The job `source` with the base model, rank and targets of `adapter`, and with its tokenizer if it has one.

    Args:
        base: the job's folder.

    Raises:
        UserError: the adapter's configuration is unreadable, or its base model cannot be found.
    """
    try:
        saved = dict(json.loads((adapter / repositories.ADAPTER_CONFIG).read_bytes()))
    except (OSError, ValueError, TypeError) as error:
        problem = f"it holds an adapter whose {repositories.ADAPTER_CONFIG} cannot be read"
        raise source.error("model.pretrained", problem, hint="copy or download it again") from error
    raw = copy.deepcopy(dict(source.raw))
    model, data = raw["model"], raw.setdefault("data", {})
    if data.get("tokenizer") in (None, model["pretrained"]):
        data.pop("tokenizer", None)
        data |= {"tokenizer": str(adapter)} if any((adapter / name).is_file() for name in _TOKENIZER_MARKERS) else {}
    model["pretrained"] = _base_model(source, str(saved.get("base_model_name_or_path") or ""), adapter, base)
    if "initial" not in model.get("adapt", {}):  # otherwise a run has stored the base model's revision
        model.pop("revision", None)
    model |= {"revision": saved["revision"]} if saved.get("revision") else {}
    model["adapt"] = _settings(model.get("adapt", {}), saved) | {"name": "lora", "initial": str(adapter)}
    return replace(source, raw=raw)


def _base_model(source: Source, name: str, adapter: Path, base: Path) -> str:
    for parent in (base, Path.cwd(), *adapter.parents, adapter) if name else ():
        if (parent / name / "config.json").is_file():
            return str(parent / name)
    if repositories.is_name(name, base):
        return name
    problem = f"it holds an adapter whose base model {name!r} is neither a folder here nor owner/name on the Hub"
    hint = f'name the base model here, and write model.adapt = {{ name = "lora", initial = "{adapter.name}" }}'
    raise source.error("model.pretrained", problem, hint=hint)


def _settings(asked: dict[str, Any], saved: dict[str, Any]) -> dict[str, Any]:
    """``[model.adapt]`` with the shape of the saved adapter. Its dropout is only a default."""
    targets = saved.get("target_modules")
    shape = {"rank": saved.get("r"), "alpha": saved.get("lora_alpha")}
    shape["targets"] = sorted(map(str, targets)) if isinstance(targets, list) and targets else None
    if isinstance(asked.get("targets"), list):
        asked = {**asked, "targets": sorted(map(str, asked["targets"]))}
    if ignored := [key for key, value in shape.items() if asked.get(key, value) != value]:
        kept = ", ".join(f"{key} = {shape[key]}" for key in ignored)
        warnings.warn(f"the adapter that is continued keeps its own settings: {kept}", Notice, stacklevel=2)
    merged = {"dropout": saved.get("lora_dropout"), **asked, **shape}
    return {key: value for key, value in merged.items() if value is not None}
