"""``late = "auto"``: as little of a model comes late as its links allow, and steps take about as long as computing."""

from __future__ import annotations

import pytest

from shoal import job as jobs
from shoal.analysis.predict import step_time
from shoal.cluster import Cluster
from shoal.core.plan import Plan
from shoal.errors import UserError
from shoal.job import Job, validate_options
from shoal.planners import planning
from shoal.utils import registry
from soak import some
from worlds.clusters import flat

pytestmark = pytest.mark.system

N, FLOPS = 4, 1e9


def job(*more: str, mixing: str = 'name="far-all-reduce", bucket="16 KiB"') -> Job:
    sizes = ("model.args={layers=4, width=64, heads=2}", "data.sequence=32", f"batch.size={2 * N}", "batch.micro=2")
    return jobs.load("examples/first-light/job.toml", [*sizes, f"mixing={{{mixing}}}", *more])


def cluster(latency: float, bandwidth: float = 1e7, n: int = N) -> Cluster:
    return flat(n, latency=latency, bandwidth=bandwidth, flops=FLOPS, memory_bandwidth=1e10, up=bandwidth)


@pytest.fixture(scope="module")
def plan() -> Plan:
    return planning.plan(job(), cluster(0.0))


def late(plan: Plan) -> float:
    (sync,) = plan.sync
    return float(registry.split(sync.mixing)[1]["late"])


@pytest.mark.quick
def test_the_slower_the_links_the_more_comes_late(plan: Plan) -> None:
    links = [(0.0, 1e12), (0.006, 1e7), (0.01, 1e7), (0.01, 3e6), (0.01, 2e6), (1.0, 1e7)]
    none, *some, all_but_traffic, all_late = [late(planning.under(job(), cluster(*link), plan)) for link in links]
    assert none == 0.0 and all_but_traffic == all_late == 1.0
    assert some == sorted(some) and 0.0 < some[0] < some[-1] < 0.5


@pytest.mark.parametrize("latency", some([0.006, 0.015], 1))
def test_a_step_takes_little_longer_than_computing(plan: Plan, latency: float) -> None:
    """With half of it late a step waits; with all of it in time much more."""
    there = cluster(latency)

    def step_s(mixing: str) -> float:
        asked = job(mixing=f'{mixing}, bucket="16 KiB"')
        return step_time(asked, there, planning.under(asked, there, plan), "rehearsal").step_s

    alone, found = step_s('name="none"'), late(planning.under(job(), there, plan))
    assert step_s('name="far-all-reduce"') < 1.06 * alone < step_s(f'name="far-all-reduce", late={found / 2}')
    assert step_s('name="all-reduce", codec="int4"') > 1.1 * alone


def test_who_is_alone_waits_for_nobody() -> None:
    assert late(planning.plan(job(), cluster(0.0, n=1))) == 0.0


def test_a_share_of_ones_own_stays() -> None:
    own = job(mixing='name="delayed-gradient-averaging", late=0.3')
    assert late(planning.plan(own, cluster(0.01))) == 0.3


def test_stages_are_refused_with_what_to_write() -> None:
    with pytest.raises(UserError, match="only available for data-parallel plans") as refused:
        planning.plan(job('plan.name="even"'), cluster(0.01))
    assert refused.value.key == "mixing.late" and "write a fraction" in str(refused.value)


@pytest.mark.parametrize(
    ("late", "said"),
    [("2", "must be at most 1, got 2"), ('"aoto"', "no such choice, got 'aoto'; did you mean 'auto'?")],
)
def test_what_is_neither_a_share_nor_auto_is_one_mistake(late: str, said: str) -> None:
    with pytest.raises(UserError) as refused:
        validate_options(job(mixing=f'name="far-all-reduce", late={late}'))
    assert str(refused.value).endswith(f": mixing.late: {said}")
