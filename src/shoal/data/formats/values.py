"""The values of Python, NumPy, pandas and torch as JSON holds them, so that records do not depend on their library."""

from __future__ import annotations

import datetime
import decimal
import enum
import sys
import uuid
from collections.abc import Mapping
from pathlib import PurePath
from typing import Any

import numpy as np

from shoal.data import attachments

_EXACT = 2**53
"""Floats below this size hold every whole number."""


def json_value(value: Any, *, from_arrow: bool = False) -> Any:
    """`value` with JSON's types. An attachment becomes its stand-in, and what JSON cannot hold is unchanged.

    Args:
        from_arrow: its tables have the keys of all rows, and its whole numbers may have become floats.
    """
    if value is None or type(value) in (str, int, bool):
        return value
    if isinstance(value, Mapping):
        items = ((key, json_value(each, from_arrow=from_arrow)) for key, each in value.items())
        return {_key(key): each for key, each in items if not (from_arrow and each is None)}
    if isinstance(value, list | tuple):
        return [json_value(each, from_arrow=from_arrow) for each in value]
    if isinstance(value, float | np.floating):
        number = shortest(value)
        return whole_or_float(number) if from_arrow else number
    if isinstance(value, np.ndarray) and value.ndim:  # pandas gets lists from Arrow as arrays of objects
        items = value if value.dtype.kind in "fMm" else value.tolist()
        return [json_value(each, from_arrow=from_arrow or value.dtype.kind == "O") for each in items]
    return _other(value)


def shortest(number: Any) -> float:
    """The float with the fewest digits that is `number` at its own precision: 0.1 for the float32 nearest to that."""
    return float(number) if isinstance(number, float) else float(str(number))


def whole_or_float(number: float) -> int | float:
    """A column has one type, so it makes floats of the whole numbers among others."""
    return int(number) if number.is_integer() and abs(number) < _EXACT else number


def is_image(value: Any) -> bool:
    pillow = sys.modules.get("PIL.Image")  # whoever has an image has imported it
    return pillow is not None and isinstance(value, pillow.Image)


def size_of(value: Any) -> int:
    """The characters of the texts in `value`, and one for every other value."""
    if isinstance(value, str):
        return len(value)
    if isinstance(value, list | dict):
        return sum(map(size_of, value.values() if isinstance(value, dict) else value))
    return 1


def _key(key: Any) -> Any:
    return key if isinstance(key, str) else json_value(key)


def _other(value: Any) -> Any:
    kind = type(value).__name__
    if kind in ("NaTType", "NAType"):
        return None
    if isinstance(value, np.datetime64):
        return json_value(value.astype("datetime64[us]").item())
    if isinstance(value, np.timedelta64):
        return json_value(value.astype("timedelta64[us]").item())
    if isinstance(value, datetime.datetime) and value.tzinfo is None and value.time() == datetime.time():
        return value.date().isoformat()
    if isinstance(value, datetime.timedelta):  # pandas writes its own differently
        return str(datetime.timedelta(value.days, value.seconds, value.microseconds))
    if isinstance(value, datetime.date | datetime.time | uuid.UUID | PurePath) or kind in ("Period", "Interval"):
        return str(value)
    if isinstance(value, decimal.Decimal):
        return _decimal(value)
    if isinstance(value, enum.Enum):
        return json_value(value.value)
    if isinstance(value, bytes) and (attachment := attachments.in_bytes(value)):
        return attachments.stand_in(attachment)
    if is_image(value):
        return attachments.stand_in(attachments.IMAGE)
    if kind in ("AudioDecoder", "VideoDecoder"):  # of torchcodec
        return attachments.stand_in(attachments.AUDIO if kind == "AudioDecoder" else attachments.VIDEO)
    return _of_array(value)


def _of_array(value: Any) -> Any:
    """A tensor, or a single value of NumPy."""
    if str(getattr(value, "dtype", "")) in ("torch.float16", "torch.float32"):
        return json_value(value.numpy(force=True))
    if isinstance(value, np.ndarray):
        return json_value(value[()])
    return json_value(value.tolist()) if hasattr(value, "tolist") else value


def _decimal(value: decimal.Decimal) -> int | float | str:
    """A text only if a float would lose digits."""
    if not value.is_finite():
        return float(value)
    if value == value.to_integral_value():
        return int(value)
    return float(value) if decimal.Decimal(repr(float(value))) == value else str(value)
