"""Limits on a client's JSON schema, whose references can make a short text very deep or very large."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any
from urllib.parse import unquote

DEPTH = 1_000
"""Schemas inside each other, with the target of a ``$ref`` inside it. A recursion counts once."""
SIZE = 50_000
"""Schemas in all. A target counts again for each ``$ref`` that is combined with other constraints."""

_ONE = ("items", "additionalItems", "additionalProperties", "contains", "propertyNames", "not", "if", "then", "else")
_LISTS = ("anyOf", "oneOf", "allOf", "prefixItems", "items")
_TABLES = ("properties", "patternProperties")
_CONSTRAINTS = frozenset(("type", "required", *_ONE, *_LISTS, *_TABLES))

Schema = Mapping[str, Any]


@dataclass(slots=True)
class _Visit:
    schema: Schema
    parts: Iterator[tuple[Schema, bool]]
    size: int = 1


def check_schema(root: Schema) -> None:
    """Walk through `root` as a compiler would, into each target once.

    Raises:
        ValueError: it is past a limit.
    """
    sizes = {id(root): 0}  # 0 while a schema is being visited
    path = [_Visit(root, _parts(root, root))]
    while path:
        visit = path[-1]
        part, is_copied = next(visit.parts, (None, False))
        if part is None:
            path.pop()
            sizes[id(visit.schema)] = visit.size
            if path:
                path[-1].size += visit.size
        elif id(part) in sizes:
            visit.size += sizes[id(part)] if is_copied else 0
        else:
            sizes[id(part)] = 0
            path.append(_Visit(part, _parts(part, root)))
        if len(path) > DEPTH:
            raise ValueError(f"a schema is nested more than {DEPTH:,} deep, through $ref")
        if visit.size > SIZE:
            raise ValueError(f"a schema has more than {SIZE:,} parts once each $ref is expanded")


def _parts(schema: Schema, root: Schema) -> Iterator[tuple[Schema, bool]]:
    """The schemas in `schema`, each with whether a compiler copies it instead of referring to it."""
    parts = [schema.get(key) for key in _ONE]
    for key in _LISTS:
        parts += value if isinstance(value := schema.get(key), list) else ()
    for key in _TABLES:
        parts += value.values() if isinstance(value := schema.get(key), dict) else ()
    yield from ((part, True) for part in parts if isinstance(part, dict))
    if isinstance(target := _target(schema.get("$ref"), root), dict):
        yield target, not _CONSTRAINTS.isdisjoint(schema)


def _target(reference: object, root: Schema) -> object:
    """What a JSON pointer names; None for other references, which only `shoal.utils.grammar_trial` limits."""
    if not isinstance(reference, str) or not f"{reference}/".startswith("#/"):
        return None
    value: Any = root
    for step in unquote(reference).split("/")[1:]:
        key = step.replace("~1", "/").replace("~0", "~")
        try:
            value = value[int(key) if isinstance(value, list) else key]
        except LookupError, TypeError, ValueError:
            return None
    return value
