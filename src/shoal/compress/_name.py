"""Constructs a codec from the name given in a plan or a peer's message."""

from __future__ import annotations

import sys
from functools import lru_cache
from typing import Any

from pydantic import ValidationError

from shoal.compress._protocol import Codec
from shoal.utils import registry

_LONGEST = 200


@lru_cache(maxsize=256)  # every message names its codec; codecs have no state
def parse(name: str) -> Codec:
    """Construct the codec `name`: its short name followed by its option values in order, as in ``"int8/256"``.

    Omitted options take their defaults. A custom codec is named ``"package.module:name/…"``. Its module must already be
    imported, as it is after job validation: a peer's message never causes an import.

    Raises:
        ValueError: the codec is unknown or its options are invalid.
    """
    if len(name) > _LONGEST:
        raise ValueError(f"no codec has a name of {len(name)} characters")
    kind, *values = name.split("/")
    module = _module(kind)
    model = getattr(module, "Options", registry.NoOptions)
    fields = list(model.model_fields)
    if len(values) > len(fields):
        raise ValueError(f"codec {name!r} has {len(values)} options; {kind} knows {', '.join(fields) or 'none'}")
    given = {field: _value(text) for field, text in zip(fields, values, strict=False)}
    try:
        options = model.model_validate(given)
    except ValidationError as failed:
        first = failed.errors()[0]
        raise ValueError(f"codec {name!r}: {'.'.join(map(str, first['loc']))}: {first['msg']}") from failed
    return getattr(module, kind.partition(":")[2] or "strategy")(options)


def _module(kind: str) -> Any:
    if kind in registry.names("compress"):
        return registry.load("compress", kind)
    path, _, attribute = kind.partition(":")
    module = sys.modules.get(path)
    made = getattr(module, attribute, None) if attribute else None
    if not (isinstance(made, type) and all(hasattr(made, part) for part in ("encode", "decode", "contraction"))):
        raise ValueError(f"no codec {kind!r} here")
    return module


def _value(text: str) -> float | str:
    """Convert numeric text, because a share given as a string would need a unit."""
    for number in (int, float):
        try:
            return number(text)
        except ValueError:
            continue
    return text
