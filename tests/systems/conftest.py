"""The small jobs of the workers' tests, and the planners' measurements."""

from planners.conftest import shared_passes
from runtime.worker.conftest import crowd, job_file, make_job

__all__ = ["crowd", "job_file", "make_job", "shared_passes"]
