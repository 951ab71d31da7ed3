"""A job in the making, with the reason for each chosen value."""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from shoal.errors import Notice
from shoal.job import Job, published
from shoal.job.job import from_source
from shoal.preparation.job_writing import Setting
from shoal.utils import toml
from shoal.utils.files import Source


class Draft:
    """A job in the making. What the user has set is never replaced."""

    def __init__(self, given: Source) -> None:
        self.source = given
        self.reasons: dict[str, str] = {}

    def has(self, *keys: str) -> bool:
        return any(self.source.value(tuple(key.split("."))) is not None for key in keys)

    def default(self, key: str, value: Any, reason: str) -> None:
        if not self.has(key):
            self.revise(key, value, reason)

    def revise(self, key: str, value: Any, reason: str) -> None:
        """As `default`, but it also replaces an earlier choice."""
        if key in self.reasons or not self.has(key):
            self.source = with_value(self.source, key, value)
            self.reasons[key] = reason

    def job(self) -> Job:
        """The job so far."""
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", Notice)
            return published.pinned(from_source(self.source), weights=False)

    def any_job(self) -> Job:
        """The job so far, before its source is known."""
        if self.has("data.source"):
            return self.job()
        source = "shards" if self.has("data.shares", "data.earlier") else "records"
        return Draft(with_value(self.source, "data.source", source)).job()

    def settings(self) -> list[Setting]:
        values = {toml.dotted(path): value for path, value in toml.leaves(self.source.raw)}
        return [Setting(key, value, self.reasons.get(key, "")) for key, value in values.items()]


def with_value(source: Source, key: str, value: Any) -> Source:
    def placed(table: Mapping[str, Any], path: Sequence[str]) -> dict[str, Any]:
        inner = table.get(path[0], {})
        if len(path) > 1 and not isinstance(inner, Mapping):
            raise source.error(key.rpartition(".")[0], "must be a table")
        return {**table, path[0]: placed(inner, path[1:]) if len(path) > 1 else value}

    return replace(source, raw=placed(source.raw, key.split(".")))
