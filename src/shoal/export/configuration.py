"""Makes the settings of an export mean what the trained model's do, and refer only to what the export has."""

from __future__ import annotations

import json
import re
import warnings
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path, PureWindowsPath
from typing import Any

from shoal.errors import Notice
from shoal.export.export_files import CONFIG, GENERATION, LABELS, PROCESSORS, TOKENIZER, edit_json, read_json
from shoal.hub.local_paths import settings_without_paths
from shoal.job import Job, phases, published
from shoal.utils.files import write_whole

PREDICTION_LAYERS = re.compile(r"mtp_num_(hidden_)?layers|num_(nextn_predict_layers|mtp_layers|mtp_modules)")
"""The keys that count the layers for multi-token prediction, which transformers does not build."""
CODE_KEYS = ("auto_map", "custom_pipelines")
"""They name classes in Python files beside the model."""
_FLOAT = "__float__"
"""transformers writes infinity as an object with this key."""


def keep_spelling(job: Job, out: Path, config_class: Any) -> None:
    """Rewrite ``config.json`` as the pretrained model's file with the changed keys, if that means the same.

    Programs built on transformers 4 would silently ignore the newer names of keys, such as that of ``rope_theta``. A
    model without a pretrained one gets that key in both spellings.
    """
    if job.model.pretrained is None:
        edit_json(out / CONFIG, _with_rope_theta)
        return

    def meaning(settings: dict[str, Any]) -> dict[str, Any]:
        decoded = json.loads(json.dumps(settings), object_hook=_decoded)
        return json.loads(config_class.from_dict(decoded).to_json_string(use_diff=False))

    original = read_json(published.model_folder(job) / CONFIG)
    original.pop("quantization_config", None)
    changed = None
    with suppress(Exception):  # the file is of another class, or contradicts the changes; validators raise many types
        wanted = meaning(read_json(out / CONFIG))
        before = meaning(original)
        candidate = original | {key: value for key, value in wanted.items() if before.get(key) != value}
        if "torch_dtype" in original:
            candidate["torch_dtype"] = wanted["dtype"]
        if meaning(candidate) == wanted:
            changed = candidate
    edit_json(out / CONFIG, lambda saved: changed or saved)


def _with_rope_theta(settings: dict[str, Any]) -> dict[str, Any]:
    theta = (settings.get("rope_parameters") or {}).get("rope_theta")
    return settings if theta is None else settings | {"rope_theta": theta}


def _decoded(table: dict[str, Any]) -> Any:
    return float(table[_FLOAT]) if table.keys() == {_FLOAT} else table


def record_phases(out: Path, done: Sequence[phases.Phase]) -> None:
    """List the phases of the model's pretraining in ``config.json``."""
    if done:
        edit_json(out / CONFIG, lambda saved: saved | {phases.KEY: [phase.model_dump() for phase in done]})


def drop_prediction_layers(out: Path) -> None:
    """Make ``config.json`` announce no layers for multi-token prediction, since the export has none."""

    def change(table: dict[str, Any]) -> None:
        for key, value in table.items():
            if PREDICTION_LAYERS.fullmatch(key) and isinstance(value, int) and value > 0:
                table[key] = 0
                text = f"the export has no layers for multi-token prediction, so its {CONFIG} has {key} = 0"
                warnings.warn(text, Notice, stacklevel=2)

    _change_tables(out / CONFIG, change)


def drop_missing_code(out: Path) -> None:
    """Remove the references to Python files that `out` lacks. The run has not used those of a pretrained model."""
    dropped = dict[str, None]()

    def change(table: dict[str, Any]) -> None:
        for key in CODE_KEYS:
            modules = re.findall(r'"([^"]+)\.\w+"', json.dumps(table.get(key)))
            if not all((out / f"{module}.py").is_file() for module in modules):
                del table[key]
                dropped[key] = None

    for name in (CONFIG, TOKENIZER, *PROCESSORS):
        _change_tables(out / name, change)
    if dropped:
        text = f"the export leaves out {' and '.join(dropped)}, since the run has not used the code that is named there"
        warnings.warn(f"{text}; it loads without trust_remote_code", Notice, stacklevel=2)


def drop_paths(out: Path, names: Sequence[str] = (CONFIG, LABELS, GENERATION, TOKENIZER, *PROCESSORS)) -> None:
    """Remove from these files the paths that the libraries have recorded, here or when the base model was saved."""

    def without_files(table: dict[str, Any]) -> dict[str, Any]:
        files = {key: PureWindowsPath(str(value)) for key, value in table.items() if key.endswith("_file")}
        return {key: value for key, value in table.items() if key not in files or not files[key].root}

    for name in names:
        edit_json(out / name, without_files)
        if (out / name).is_file() and (content := settings_without_paths(out / name)) is not None:
            write_whole(out / name, content)


def _change_tables(file: Path, change: Callable[[dict[str, Any]], None]) -> None:
    """Apply `change` to every object in a JSON file."""

    def changed(table: dict[str, Any]) -> dict[str, Any]:
        change(table)
        return table

    edit_json(file, lambda saved: json.loads(json.dumps(saved), object_hook=changed))
