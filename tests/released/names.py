"""The tables of a job file, by name."""

from __future__ import annotations

from collections.abc import Iterator

from shoal.job import Job
from shoal.utils import schema


def tables() -> Iterator[tuple[str, schema.Table]]:
    return ((f"job {table.header}".strip(), table) for table in schema.tables(Job))
