"""The job that a run has stored."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from shoal.job import migrations
from shoal.job.job import Job, from_source


def load_stored(path: str | Path, overrides: Sequence[str] = ()) -> Job:
    """Load a run's job. Arguments and errors as for `load`."""
    return from_source(migrations.stored_source(path).overridden(overrides))
