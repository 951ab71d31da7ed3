"""Federated runs of a whole job: members that come, leave and fail, resuming, and what their messages reveal."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from runtime.worker.test_elastic_run import RUN, STEPS, train
from shoal.job import Job
from shoal.simulation.virtual.faults import Arrive, Crash, Fault, Part


def federated(options: str = "") -> str:
    return f'mixing={{name="federated", period=4, bucket="4 KiB"{options and ", "}{options}}}'


@pytest.mark.parametrize("fault", [Crash("p0000", 0.4), Part("p0001", 0.4), Arrive("p0003", 0.4)])
@pytest.mark.parametrize("options", ['clients=2, server="adam", proximal=0.1, codec="int8"', "secure=true"])
def test_the_members_end_with_one_model(make_job: Callable[..., Job], options: str, fault: Fault) -> None:
    outcomes, told = train(make_job(*RUN, federated(options)), 3 + isinstance(fault, Arrive), fault, first=3)
    stayed = [outcome for outcome in outcomes.values() if not outcome.stopped]
    assert any(report.kind == "members" for _, report in told)
    assert len(stayed) >= 2 and {(outcome.step, outcome.digest) for outcome in stayed} == {(STEPS, stayed[0].digest)}
    assert stayed[0].eval_loss is not None and stayed[0].eval_loss < 5.4
