"""A run that keeps diverging names the likely cause."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from runtime.worker.networks import bigram
from shoal import cluster as clusters
from shoal.errors import UserError
from shoal.job import Job
from shoal.planners import planning
from shoal.runtime.loop.divergence import likely_cause

MakeJob = Callable[..., Job]


@pytest.mark.system
@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        (['mixing={name="zero-one-adam", codec="sign"}'], 'mixing.codec = "sign", or else optimizer.lr'),
        (['plan={name="even"}', 'compress={name="top-k"}'], 'compress.name = "top-k", or else optimizer.lr'),
        (['mixing={name="local-sgd"}'], 'too high for mixing.name = "local-sgd"'),
        (['mixing={name="federated", privacy={clip=1.0, noise=1.0, epsilon=9.0}}'], "the noise of mixing.privacy"),
    ],
    ids=["gradients", "activations", "local steps", "noise"],
)
def test_an_inexact_method_is_named_as_the_likely_cause(make_job: MakeJob, settings: list[str], cause: str) -> None:
    job = make_job(bigram(), 'optimizer={name="adamw"}', *settings)
    assert cause in likely_cause(job, planning.plan(job, clusters.local(2)))


def test_a_limit_below_the_start_is_refused(make_job: MakeJob) -> None:
    with pytest.raises(UserError, match=r"run\.divergence_limit.*more than 1"):
        make_job("run.divergence_limit=0.5")
