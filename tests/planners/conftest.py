from __future__ import annotations

from collections.abc import Iterator
from unittest import mock

import pytest

from shoal.cluster import Cluster
from shoal.core import costs
from shoal.core.graph import fake_tensors
from shoal.core.loading import LoadedJob
from shoal.job import Job
from shoal.planners import _problem


@pytest.fixture(scope="module")
def shared_passes() -> Iterator[None]:
    """The tests of a file measure each kind of pass once, though they plan it under many settings."""
    measure = _problem.profiled
    profiles = dict[str, costs.Profile]()

    def profiled(job: Job, cluster: Cluster, loaded: LoadedJob, **how: bool) -> costs.Profile:
        tables = job.model_dump(include={"model": True, "data": True, "folder": True, "run": {"precision"}})
        kinds = sorted({device.kind for device in cluster.devices})
        fake = fake_tensors.has_fake_parameters(loaded.model)
        key = repr([tables, _problem.micro_size(job, cluster), kinds, fake, how])
        if key not in profiles:
            profiles[key] = measure(job, cluster, loaded, **how)
        return profiles[key]

    with mock.patch.object(_problem, "profiled", profiled):
        yield
