"""Turns the data that a Python program has into files that a job can name."""

from __future__ import annotations

import datetime
import decimal
import glob
import hashlib
import json
import os
import uuid
import warnings
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from shoal.data.splits import SPLIT_NAMES
from shoal.errors import Notice, UserError
from shoal.utils.files import write_whole

_LONGEST_PATH = 4096


def splits_of(data: Any) -> tuple[Any, Any]:
    """The training and the validation split of a ``DatasetDict``, or else `data` and None. A test split is not used."""
    if not isinstance(data, Mapping):
        return data, None
    by_split = {split: data[name] for split, names in SPLIT_NAMES.items() for name in sorted(names) if name in data}
    if "train" not in by_split:
        hint = 'give a path, a list of dicts, or splits of which one is "train"'
        raise UserError("neither paths nor records", key="data", hint=hint)
    return by_split["train"], by_split.get("validation")


def class_names(data: Any) -> dict[str, Sequence[str]]:
    """The names of the classes in each ``ClassLabel`` column of a ``datasets.Dataset``."""
    features = getattr(data, "features", None)
    if not isinstance(features, Mapping):
        return {}
    return {column: feature.names for column, feature in features.items() if hasattr(feature, "names")}


def paths_of(data: Any, runs: Path) -> list[str]:
    """The paths that `data` names, or that of a JSON Lines file in `runs` with its records, named after their content.

    Raises:
        UserError: it is neither.
    """
    if isinstance(data, str | os.PathLike):
        return [os.fspath(data)]
    items: list[Any] = _table_rows(data) if hasattr(data, "iterrows") else list(data)
    if items and all(isinstance(item, str | os.PathLike) for item in items):
        if not _are_texts(items):
            return [os.fspath(item) for item in items]
        items = [{"text": item} for item in items]
    items = [{"messages": item} if isinstance(item, list) else item for item in items]
    if not items or not all(isinstance(item, Mapping) for item in items):
        raise UserError("neither paths nor records", key="data", hint="give a path, or a list of dicts")
    text = _json_lines(items)
    path = runs / "data" / f"records-{hashlib.sha256(text.encode()).hexdigest()[:8]}.jsonl"
    path.parent.mkdir(parents=True, exist_ok=True)
    write_whole(path, text)
    return [str(path)]


def _are_texts(items: Sequence[Any]) -> bool:
    """Whether strings are the data itself: none names a file, and some cannot be a misspelt name."""
    if not all(isinstance(item, str) for item in items) or any(map(_names_a_file, items)):
        return False
    return any(" " in item or "\n" in item or not item.isascii() for item in items)


def _names_a_file(text: str) -> bool:
    if len(text) > _LONGEST_PATH or "\0" in text or text.strip(". /*") == "":
        return False
    pattern = os.path.expanduser(text)
    return os.path.exists(pattern) or ("*" in text and next(glob.iglob(pattern), None) is not None)


def _table_rows(table: Any) -> list[dict[str, Any]]:
    """pandas stores whole numbers as floats if one is missing."""
    rows = table.to_dict("records")
    for name, column in table.select_dtypes("float").items():
        if column.isna().any() and (column.dropna() % 1 == 0).all():
            for row, is_missing in zip(rows, column.isna(), strict=True):
                row[name] = None if is_missing else int(row[name])
    return rows


def _json_lines(records: Sequence[Mapping[str, Any]]) -> str:
    """Fields that JSON cannot hold, such as images, are left out."""
    left_out = dict[str, str]()
    lines = list[str]()
    for record in records:
        try:
            lines.append(json.dumps(dict(record), default=_plain))
        except TypeError:
            lines.append(json.dumps(_storable(record, left_out), default=_plain))
    listed = ", ".join(f"{name!r} ({kind})" for name, kind in left_out.items())
    if all(line == "{}" for line in lines):
        raise UserError(f"no field can be stored as JSON: {listed}", key="data", hint="give a path")
    if left_out:
        warnings.warn(f"data: left out the fields that cannot be stored as JSON: {listed}", Notice, stacklevel=4)
    return "".join(line + "\n" for line in lines)


def _storable(record: Mapping[str, Any], left_out: dict[str, str]) -> dict[str, Any]:
    kept = {}
    for name, value in record.items():
        try:
            json.dumps({name: value}, default=_plain)
        except TypeError:
            left_out[name] = type(value).__name__
        else:
            kept[name] = value
    return kept


def _plain(value: Any) -> Any:
    """A value of NumPy, torch or pandas, or a date, as JSON holds it."""
    if type(value).__name__ in ("NaTType", "NAType"):
        return None
    if isinstance(value, datetime.date | datetime.time | datetime.timedelta | decimal.Decimal | uuid.UUID | Path):
        return str(value)
    if not hasattr(value, "tolist"):
        raise TypeError(f"it holds a {type(value).__name__}")
    return value.tolist()
