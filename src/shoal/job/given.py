"""What a user has given for a run, and the job with which the run goes on when they give something else.

A run's job has every value, so it no longer shows who chose them. The run therefore also keeps the job file as it was
read, and the keys that were typed. On resuming, the stored job changes only where the file has been edited since, or
where a key is typed now. No default of today takes part.
"""

from __future__ import annotations

import copy
import tomllib
from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

from shoal.job import recipes
from shoal.job.job import Job
from shoal.job.tables import AUTO, Keep, Optim, Planning
from shoal.utils import toml
from shoal.utils.files import Source, write_whole
from shoal.utils.toml import KeyPath
from shoal.utils.units import FILE

RECIPE = "recipe"
TIME = "time_s"
_CHOOSERS = {"mixing": ("name", "policy"), "compress": ("name", "policy")}
"""Table → the keys on which all its other keys depend."""
_STRATEGIES = {"optimizer": Optim, "plan": Planning, "memory": Keep}
"""The other tables that name a strategy. Only the keys that they do not declare depend on it."""
_STEPS = ("run", "steps")
_EPOCHS = ("run", "epochs")
_REWARDS = ("grpo", "rewards")
_WEIGHTS = ("grpo", "weights")
_SERVE = ("run", "serve")
_REVISION = ("model", "revision")


@dataclass(frozen=True, slots=True, kw_only=True)
class Given:
    """The contents of a run's ``given.toml``. It stays on this machine.

    Args:
        file: the tables of the job file when it was last read; empty if that is not known.
        typed: dotted key → the value that was last typed for it.
        options: name → the last value of an option that is no key of the job, such as `RECIPE`.
        origin: the digest of the checkpoint that the run has taken over from another run, if it has.
    """

    file: Mapping[str, Any] = field(default_factory=dict[str, Any])
    typed: Mapping[str, Any] = field(default_factory=dict[str, Any])
    options: Mapping[str, Any] = field(default_factory=dict[str, Any])
    origin: str = ""

    @classmethod
    def read(cls, path: Path) -> Given:
        """Empty if the file is missing or damaged."""
        try:
            return cls(**tomllib.loads(path.read_text(encoding="utf-8")))
        except OSError, TypeError, ValueError:
            return cls()

    def write(self, path: Path) -> None:
        write_whole(path, "# What the user has given. `--resume` applies what differs.\n" + toml.dumps(asdict(self)))

    @property
    def source(self) -> Source:
        """The job file with the typed keys."""
        return Source(raw=self.file).overridden(as_overrides(self.typed))


def as_overrides(values: Mapping[str, Any]) -> list[str]:
    """Those of the `values` of dotted keys that are not None, as for ``--set``."""
    return [f"{key}={toml.inline(value)}" for key, value in values.items() if value is not None]


def typed_in(source: Source) -> dict[str, Any]:
    """`Given.typed` for the overrides of `source`."""
    values = {toml.dotted(path): source.value(path) for path in source.flags}
    return {key: value for key, value in values.items() if value is not None}


@dataclass(frozen=True, slots=True, kw_only=True)
class Update:
    """A stored job with what its user has changed.

    Args:
        source: its errors name the flag, the user's file or the stored job, whichever a value comes from.
        given: the run's new record.
        changed: the keys that are typed now or were edited, whether or not their values differ from the stored ones.
    """

    source: Source
    given: Given
    changed: Collection[KeyPath]


def updated(stored: Source, before: Given, now: Given, source: Source) -> Update:
    """Apply to the `stored` job what differs between the user's settings `before` and `now`.

    Args:
        source: the job file, if there is one, with the overrides of `now`.
    """
    edits = _edits(before.file, now.file) if now.file else {}
    edits = {path: value for path, value in edits.items() if source.flag(path) is None}
    typed = _newly_typed(before, now, source)
    if before == Given():  # a table that the stored job agrees with may be a repeated one
        typed = {path: value for path, value in typed.items() if not _is_stored_table(stored, path, value)}
    if _STEPS in typed:
        typed.setdefault(_EPOCHS, None)
    if _REWARDS in typed:
        typed.setdefault(_WEIGHTS, source.value(_WEIGHTS))
    raw = copy.deepcopy(dict(stored.raw))
    removals = {path: None for path, value in edits.items() if value is None}
    for path, value in {**removals, **edits, **typed}.items():
        _set(raw, path, value)
    _set(raw, _SERVE, source.value(_SERVE) or False)
    replaced = _drop_former_options(raw, stored, source)
    outdated = [*edits, *typed, *source.flags, *replaced, _SERVE]
    kept = {key: value for key, value in before.typed.items() if not _is_within(toml.key_path(key), outdated)}
    options = {**before.options, **now.options}
    if TIME in before.options and TIME not in now.options and _EPOCHS in typed:
        options[TIME] = 0.0  # so that the same time is a change when it is typed again
    given = replace(before, file=now.file or before.file, typed={**kept, **now.typed}, options=options)
    return Update(source=_with_origins(raw, stored, source), given=given, changed=[*edits, *typed])


def without(source: Source, paths: Collection[KeyPath]) -> Source:
    """`source` without these keys, which then get today's defaults."""
    raw = copy.deepcopy(dict(source.raw))
    for path in paths:
        _set(raw, path, None)
    return replace(source, raw=raw)


def _edits(before: Mapping[str, Any], now: Mapping[str, Any]) -> dict[KeyPath, Any]:
    """Key → its new value in the job file, or None if it was deleted.

    If the earlier file is not known, each key counts that has no default value and leaves no choice to the run.
    """
    values = dict(toml.leaves(now))
    earlier = dict(toml.leaves(before or Job().model_dump(context=FILE, exclude_none=True)))
    edits = {path: value for path, value in values.items() if value != earlier.get(path) and value != {}}
    if not before:
        return {path: value for path, value in edits.items() if not _is_open(path, value)}
    return edits | {path: None for path, value in earlier.items() if path not in values and value != {}}


def _newly_typed(before: Given, now: Given, source: Source) -> dict[KeyPath, Any]:
    """The typed keys with their values, except those that are repeated and would undo what the run has resolved."""
    recipe = now.options.get(RECIPE)
    repeated = recipes.load(recipe).overrides if recipe and recipe == before.options.get(RECIPE) else ()

    def is_resolved(path: KeyPath, value: Any) -> bool:
        is_repeated = before.typed.get(toml.dotted(path)) == value
        is_of_recipe = source.flags[path].removeprefix("--set ") in repeated
        return is_of_recipe or (is_repeated and (_is_open(path, value) or isinstance(value, dict)))

    values = {path: source.value(path) for path in source.flags}
    return {path: value for path, value in values.items() if value is not None and not is_resolved(path, value)}


def _is_stored_table(stored: Source, path: KeyPath, value: Any) -> bool:
    return isinstance(value, dict) and all(stored.value((*path, *at)) == each for at, each in toml.leaves(value))


def _is_open(path: KeyPath, value: Any) -> bool:
    """Whether a run stores its own choice in the place of `value`."""
    return value == AUTO or path == _REVISION


def _drop_former_options(raw: dict[str, Any], stored: Source, source: Source) -> list[KeyPath]:
    """Remove from `raw` what belongs to strategies that it no longer names, unless `source` has it too.

    Returns:
        The tables of those strategies.
    """
    replaced = list[KeyPath]()
    for name in (*_CHOOSERS, *_STRATEGIES):
        table = raw.get(name)
        choosers = _CHOOSERS.get(name, ("name",))
        if not isinstance(table, dict) or all(table.get(key) == stored.value((name, key)) for key in choosers):
            continue
        declared = _STRATEGIES[name].model_fields if name in _STRATEGIES else ()
        own = source.value((name,))
        raw[name] = {key: value for key, value in table.items() if key in declared}
        raw[name] |= {key: value for key, value in (own or {}).items() if key not in raw[name]}
        replaced.append((name,))
    return replaced


def _with_origins(raw: dict[str, Any], stored: Source, source: Source) -> Source:
    if not source.file:
        return replace(stored, raw=raw, flags=source.flags)
    inherited = {path: stored.file for path, value in toml.leaves(raw) if source.value(path) != value}
    return replace(source, raw=raw, flags={**source.flags, **inherited})


def _is_within(path: KeyPath, tables: Collection[KeyPath]) -> bool:
    return any(path[:length] in tables for length in range(1, len(path) + 1))


def _set(table: dict[str, Any], path: KeyPath, value: Any) -> None:
    """Set the key, or delete it if `value` is None. A table that this leaves empty goes too."""
    name = str(path[0])
    if len(path) > 1:
        if not isinstance(table.get(name), dict):
            if value is None:
                return
            table[name] = {}
        _set(table[name], path[1:], value)
        value = table[name] or None
    if value is None:
        table.pop(name, None)
    else:
        table[name] = value
