"""The small jobs of the workers' tests."""

from runtime.worker.conftest import job_file, make_job

__all__ = ["job_file", "make_job"]
