"""Options of synchronisation algorithms whose default has changed since a release.

A job stores only the options that were given, so a missing one could mean either default. New jobs and plans therefore
state these options, and a stored one that does not has the earlier value.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple


class Defaults(NamedTuple):
    earlier: Any
    current: Any


CHANGED_OPTIONS: Mapping[str, Mapping[str, Defaults]] = {
    "sparse-loco": {"over": Defaults("workers", "senders")},
    "zero-one-adam": {"before_freeze": Defaults("updates", "gradients")},
}
Values = Mapping[str, Mapping[str, Any]]
"""Algorithm → option → value."""
EARLIER: Values = {name: {key: each.earlier for key, each in keys.items()} for name, keys in CHANGED_OPTIONS.items()}
CURRENT: Values = {name: {key: each.current for key, each in keys.items()} for name, keys in CHANGED_OPTIONS.items()}


def with_options(mixing: Any, values: Values) -> Any:
    """A copy of an algorithm's name or table, with `values` for the options that it and its inner algorithms lack."""
    mixing = copy.deepcopy(_as_table(mixing, values))
    for table in _tables(mixing):
        for key, value in values.get(str(table.get("name")), {}).items():
            table.setdefault(key, value)
        if "between" in table:
            table["between"] = _as_table(table["between"], values)
    return mixing


def stated_options(mixing: Any) -> Values:
    """The values that the table `mixing` gives to the changed options."""
    stated = {}
    for table in _tables(mixing):
        name = str(table.get("name"))
        if options := {key: table[key] for key in CHANGED_OPTIONS.get(name, ()) if key in table}:
            stated[name] = options
    return stated


def _as_table(mixing: Any, values: Values) -> Any:
    return {"name": mixing} if isinstance(mixing, str) and mixing in values else mixing


def _tables(mixing: Any) -> Iterator[dict[str, Any]]:
    """`mixing` and the tables of the algorithms within it. It has not been validated yet."""
    if isinstance(mixing, dict):
        yield mixing
        groups = mixing.get("group")
        for inner in (mixing.get("between"), *(groups if isinstance(groups, list) else ())):
            yield from _tables(inner)
