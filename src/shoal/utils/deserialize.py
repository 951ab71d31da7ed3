"""Rebuild dataclasses from JSON: the inverse of `dataclasses.asdict` followed by ``json.dumps``.

Pydantic's ``TypeAdapter`` is not used because it converts values, even in strict mode: an integer in a ``float`` field
comes back as ``1.0``. Loading such a plan would change its JSON, and so the digest that peers compare.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import is_dataclass
from functools import cache
from types import UnionType
from typing import Any, Union, get_args, get_origin, get_type_hints


def rebuilt[T](kind: type[T], raw: Mapping[str, Any]) -> T:
    """Build a `kind` from `raw`. Nested dataclasses and tuples follow the type hints; other values are unchanged.

    Raises:
        TypeError: a field is missing or unknown.
    """
    read = _reader(kind)
    assert read is not None, f"{kind} is no dataclass"
    return read(raw)


@cache
def _reader(kind: Any) -> Callable[[Any], Any] | None:
    """A function that converts a JSON value to `kind`; None if no conversion is needed."""
    origin, inner = get_origin(kind), get_args(kind)
    read = next((found for each in inner[origin is Mapping :] if (found := _reader(each))), None)
    if isinstance(kind, type) and is_dataclass(kind):
        fields = {name: found for name, hint in get_type_hints(kind).items() if (found := _reader(hint))}
        return lambda raw: kind(**{k: fields[k](value) if k in fields else value for k, value in raw.items()})
    if origin is tuple:
        return tuple if read is None else lambda raw: tuple(map(read, raw))
    if read is None:
        return None
    if origin in (Union, UnionType):
        return lambda raw: None if raw is None else read(raw)
    if origin is Mapping:
        return lambda raw: {key: read(value) for key, value in raw.items()}
    raise TypeError(f"cannot rebuild a {kind}")
