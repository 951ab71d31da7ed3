"""The members of an elastic run measure the fixed cost of a pass, and the run's choices and predictions count it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from runtime.worker.test_adaptive import ALONE_S, BATCH, FAST, RUN, STEPS, Played, homes, plan_of, train
from shoal.analysis.report.progress import Progress
from shoal.analysis.report.speed_up import SpeedUp
from shoal.cluster import Cluster
from shoal.cluster.pass_cost import PassCost
from shoal.elastic.replicas.tuning import Tuner
from shoal.job import Job
from shoal.simulation.virtual.faults import Arrive

pytestmark = pytest.mark.system

MakeJob = Callable[..., Job]
ONE_PASS = (*RUN, f"batch.micro={BATCH}")
PASS_S = 0.8 * ALONE_S


def with_pass_times(*seconds: float) -> Cluster:
    cluster = homes(len(seconds), FAST)
    devices = [replace(device, pass_time_s=each) for device, each in zip(cluster.devices, seconds, strict=True)]
    return replace(cluster, devices=tuple(devices))


def last_step_s(played: Played) -> float:
    return (played.ends[-1] - played.ends[-9]) / 8


@pytest.mark.parametrize("micro", [BATCH, 4])
@pytest.mark.parametrize("joins_later", [False, True])
def test_a_run_takes_the_time_that_its_members_have_measured(make_job: MakeJob, micro: int, joins_later: bool) -> None:
    job = make_job(*RUN, f"batch.micro={micro}")
    faults = [Arrive("p0001", 1.0)] if joins_later else []
    played = train(job, with_pass_times(PASS_S, PASS_S), *faults, first=1 if joins_later else None, numeric=False)
    choice = played.choices[-1]
    assert [*choice["shares"].values()] == [6, 6]
    assert [cost["least_s"] for cost in choice["pass_costs"].values()] == pytest.approx([PASS_S, PASS_S])
    assert last_step_s(played) >= -(-6 // micro) * PASS_S
    assert last_step_s(played) == pytest.approx(choice["step_s"], rel=0.1)


def test_a_member_whose_shortest_pass_is_longer_than_a_step_gets_no_samples(make_job: MakeJob) -> None:
    """In full passes it has half of the others' speed."""
    played = train(make_job(*ONE_PASS), with_pass_times(0.0, 0.0, 2 * ALONE_S), numeric=False)
    choice = played.choices[-1]
    assert [*choice["pass_costs"]] == ["p0002"]
    assert not choice["shares"].get("p0002")


def test_measuring_between_steps_changes_no_result(make_job: MakeJob) -> None:
    job = make_job(*ONE_PASS)
    alone = train(job, homes(1, FAST))
    joined = train(job, with_pass_times(PASS_S, PASS_S), Arrive("p0001", 1.0), first=1)
    assert "p0000" in joined.choices[-1]["pass_costs"]
    assert joined.stayed[0].eval_loss == pytest.approx(alone.stayed[0].eval_loss, rel=1e-6)


def test_the_summary_compares_with_one_machine_in_full_passes(make_job: MakeJob) -> None:
    job = make_job(*ONE_PASS, "run.eval_batches=1")
    together = train(job, with_pass_times(PASS_S, PASS_S))
    progress = Progress(speed_up=SpeedUp(["p0000"]))
    for peer, report in together.told:
        if peer == "p0000":
            progress(report)
    expected = train(job, with_pass_times(PASS_S)).seconds / together.seconds
    assert expected < 1.3
    assert progress.speed_up.over(together.seconds, step=STEPS) == pytest.approx(expected, rel=0.05)


@pytest.mark.quick
@pytest.mark.parametrize(
    ("costs", "shares"),
    [
        pytest.param([{}, {"fixed_s": 4.0}], [8, 4], id="a fixed time"),
        pytest.param([{"least_s": 20.0}, {"least_s": 30.0}, {}], [4, 4, 4], id="no shares would be faster"),
        pytest.param([{"least_s": 9.0}, {"least_s": 9.0}, {"sample_s": 9.0}], [6, 5, 1], id="free samples are shared"),
    ],
)
def test_shares_count_the_fixed_costs(make_job: MakeJob, costs: list[dict[str, Any]], shares: list[int]) -> None:
    members = {f"p{n}": PassCost(**{"sample_s": 1.0, "micro": BATCH, **each}) for n, each in enumerate(costs)}
    speeds = {peer: cost.speed for peer, cost in members.items()}
    tuner = Tuner(plan=plan_of(make_job(*RUN)), micro=BATCH, speeds=speeds, costs=members, links={}, fixed=None)
    assert [*tuner.choose().shares.values()] == shares
