"""The job file, ``job.toml``: model, data, optimizer and training strategies. Choosing a job for a model and its data
belongs to `shoal.preparation`."""

from shoal.job.data import Data
from shoal.job.job import Job, dump, load, template, validate_options, with_default_options
from shoal.job.model import Model
from shoal.job.tables import AUTO, Batch, Mix, Optim, Run, Schedule, Simulate

__all__ = [
    "AUTO",
    "Batch",
    "Data",
    "Job",
    "Mix",
    "Model",
    "Optim",
    "Run",
    "Schedule",
    "Simulate",
    "dump",
    "load",
    "template",
    "validate_options",
    "with_default_options",
]
