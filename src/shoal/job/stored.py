"""The job that a run has stored."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from shoal.job import migrations
from shoal.job.job import Job, from_source
from shoal.job.tables import AUTO


def load_stored(path: str | Path, overrides: Sequence[str] = ()) -> Job:
    """Load a run's job. Arguments and errors as for `load`."""
    return from_source(migrations.stored_source(path).overridden(overrides))


def leaves_codec_open(job: Job) -> bool:
    """Whether ``mixing.policy = "fastest"`` may choose the codec between stages."""
    is_named = job.source.value(("compress", "name")) not in (None, AUTO) or job.compress.gradients is not None
    return not is_named and job.compress.policy == "uniform"
