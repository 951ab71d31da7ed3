"""The commented ``job.toml`` that ``shoal init`` writes, generated from the schema."""

from __future__ import annotations

from shoal.job.job import Job
from shoal.utils import schema

_HEAD = """\
What to train, how, and for how long. Every key is optional and is shown with its default.
Quantities carry their unit: "15 s", "4 MiB". A commented-out key shows an example.
Check the job with `shoal simulate job.toml`; run it with `shoal train job.toml`."""


def template() -> str:
    """A complete ``job.toml`` with every key, its meaning and its default."""
    return schema.template(Job, head=_HEAD)
