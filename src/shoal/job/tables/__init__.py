"""The tables of a job file, whose descriptions ``shoal init`` writes as comments. A strategy's own options are in its
module."""

from shoal.job.tables.base import ATTRIBUTE, AUTO, Table
from shoal.job.tables.mixing import USUAL_BUCKET, Group, Mix
from shoal.job.tables.optimization import Batch, Optim, Schedule
from shoal.job.tables.placement import Compression, Keep, Planning
from shoal.job.tables.running import Run, Simulate

__all__ = [
    "ATTRIBUTE",
    "AUTO",
    "USUAL_BUCKET",
    "Batch",
    "Compression",
    "Group",
    "Keep",
    "Mix",
    "Optim",
    "Planning",
    "Run",
    "Schedule",
    "Simulate",
    "Table",
]
