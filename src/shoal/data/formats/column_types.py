"""Restores the records that were put into an Arrow table, from the types of its columns.

Arrow gives every table in a column the keys of all of them, and all numbers one type. The `datasets` library also
stores classes as numbers and free-form values as JSON text, and describes these *features* in the schema's metadata.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

import numpy as np

from shoal.data import attachments
from shoal.data.formats.json_values import is_too_deep
from shoal.data.formats.values import json_value, shortest, whole_or_float

Decoder = Callable[[Any], Any]
"""Takes a value that is not None. One of another type than its column's, as a transform may give, is accepted."""
_ATTACHMENTS = {"Image": attachments.IMAGE, "Audio": attachments.AUDIO, "Video": attachments.VIDEO}
_ATTACHMENTS |= dict.fromkeys(("Pdf", "Nifti", "Mesh"), attachments.FILE)
_FLOATS = {16: np.float16, 32: np.float32, 64: float}


def features_of(schema: Any) -> Mapping[str, Any]:
    """Column → its feature as JSON values. Empty if `datasets` has not written the table."""
    with suppress(ValueError, LookupError, TypeError, RecursionError):
        features = json.loads(schema.metadata[b"huggingface"])["info"]["features"]
        return features if isinstance(features, dict) else {}
    return {}


def record_decoder(schema: Any, *, unchanged: Collection[str] = ()) -> Callable[[Mapping[str, Any]], dict[str, Any]]:
    """A function from a row of a table with this Arrow `schema` to its record. It keeps the `unchanged` columns."""
    features = features_of(schema)
    decoders = {field.name: value_decoder(field.type, features.get(field.name)) for field in schema}
    decoders |= dict.fromkeys(unchanged, _same)

    def decode(row: Mapping[str, Any]) -> dict[str, Any]:
        return {name: None if value is None else decoders.get(name, json_value)(value) for name, value in row.items()}

    return decode


def value_decoder(kind: Any, feature: Any = None) -> Decoder:
    """For the values of the Arrow type `kind`, which `datasets` may have described as `feature`."""
    from pyarrow import types

    name = feature.get("_type") if isinstance(feature, dict) else None
    if name == "ClassLabel" and isinstance(feature.get("names"), list):
        return partial(_class_name, [*map(str, feature["names"])])
    if name == "Json" or getattr(kind, "extension_name", None) == "arrow.json":
        return _parsed
    if isinstance(name, str) and name in _ATTACHMENTS:
        return partial(_attachment, _ATTACHMENTS[name])
    if types.is_dictionary(kind):
        return value_decoder(kind.value_type, feature)
    if types.is_floating(kind):
        return partial(_number, _FLOATS[kind.bit_width])
    if types.is_map(kind):
        return partial(_pairs, value_decoder(kind.item_type))
    if types.is_struct(kind):
        features = _inner_features(feature)
        return partial(_table, {field.name: value_decoder(field.type, features.get(field.name)) for field in kind})
    if hasattr(kind, "value_field"):
        return partial(_items, value_decoder(kind.value_type, _item_feature(feature)))
    return json_value


def _item_feature(feature: Any) -> Any:
    """Before `datasets` 4, a list's feature could be a list of one."""
    if isinstance(feature, list):
        return next(iter(feature), None)
    return feature.get("feature") if isinstance(feature, dict) else None


def _inner_features(feature: Any) -> Mapping[str, Any]:
    """Before `datasets` 4, a ``Sequence`` of tables was stored as a table of lists."""
    if not isinstance(feature, dict):
        return {}
    if feature.get("_type") == "Sequence" and isinstance(feature.get("feature"), dict):
        return {name: [inner] for name, inner in feature["feature"].items()}
    return feature


def _same(value: Any) -> Any:
    return value


def _class_name(names: list[str], value: Any) -> Any:
    """A record without a class has -1."""
    number = json_value(value)
    if not isinstance(number, int):
        return number
    return names[number] if 0 <= number < len(names) else None


def _parsed(value: Any) -> Any:
    """What is no JSON, or is nested too deeply, stays text."""
    if isinstance(value, str):
        with suppress(ValueError, RecursionError):
            parsed = json.loads(value)
            return value if is_too_deep(parsed) else parsed
    return json_value(value)


def _attachment(kind: str, value: Any) -> Any:
    is_missing = isinstance(value, Mapping) and all(each is None for each in value.values())
    return None if is_missing else attachments.stand_in(kind)


def _number(precision: Callable[[float], Any], value: Any) -> Any:
    return whole_or_float(shortest(precision(value))) if isinstance(value, float) else json_value(value)


def _items(decode: Decoder, value: Any) -> Any:
    return [None if item is None else decode(item) for item in value] if isinstance(value, list) else json_value(value)


def _pairs(decode: Decoder, value: Any) -> Any:
    """A map has only its own keys, so a null in it was meant."""
    return {json_value(key): None if item is None else decode(item) for key, item in dict(value).items()}


def _table(decoders: Mapping[str, Decoder], value: Any) -> Any:
    if not isinstance(value, Mapping):
        return json_value(value)
    return {key: decoders.get(key, json_value)(item) for key, item in value.items() if item is not None}
