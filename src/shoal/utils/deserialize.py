"""Dataclasses from what JSON leaves of them: `dataclasses.asdict` and ``json`` there, `rebuilt` back."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import is_dataclass
from functools import cache
from types import UnionType
from typing import Any, TypeVar, Union, get_args, get_origin, get_type_hints

T = TypeVar("T")


def rebuilt(kind: type[T], raw: Mapping[str, Any]) -> T:
    """The `kind` that `raw` was: dataclasses and tuples at any depth, as the fields' types say; all else as it is.

    Raises:
        TypeError: a field is missing, or there is none of a name.
    """
    read = _reader(kind)
    assert read is not None, f"{kind} is no dataclass"
    return read(raw)


@cache
def _reader(kind: Any) -> Callable[[Any], Any] | None:
    """Makes a `kind` of what is left of one; None where nothing is to be done."""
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
