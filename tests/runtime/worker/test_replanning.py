"""The plan of whoever takes part: a pure function of the first plan and the members."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import pytest

from shoal import cluster as clusters
from shoal.core.plan import Plan
from shoal.core.world import Members
from shoal.job import Job
from shoal.planners import planning
from shoal.runtime.loop.replanning import remaining
from shoal.runtime.step.batch_shares import by_speed

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def plan(make_job: Callable[..., Job]) -> Plan:
    return planning.plan(make_job("batch.size=12"), clusters.local(3))


def shares(plan: Plan) -> dict[str, int]:
    return {route.name: route.share for route in plan.routes}


def test_newcomers_get_a_route_like_the_others(plan: Plan) -> None:
    result = remaining(plan, Members(3, ("alpha", "worker-0", "worker-2", "zeta"), 7))
    assert result.peers == ("alpha", "worker-0", "worker-2", "zeta")
    assert shares(result) == {"alpha": 3, "worker-0": 3, "worker-2": 3, "zeta": 3}
    assert result.route_of("alpha").segments[0].ops == ()
    assert result.island == {"alpha": 1, "worker-0": 0, "worker-2": 0, "zeta": 2}


def test_the_initial_members_get_the_initial_plan(plan: Plan) -> None:
    assert remaining(plan, Members(5, plan.peers, 9)) == plan


def shares_by_speed(plan: Plan, members: Members, speeds: dict[str, float]) -> dict[str, int]:
    return shares(remaining(plan, members, partial(by_speed, speeds=speeds)))


def test_faster_members_get_larger_shares(plan: Plan) -> None:
    members = Members(1, ("alpha", *plan.peers), 4)
    equal = dict.fromkeys(members.peers, 3)
    speeds = {"alpha": 30.0, "worker-0": 10.0, "worker-1": 10.0}  # worker-2 is unmeasured, and assumed to be average
    assert shares_by_speed(plan, members, speeds) == {"alpha": 5, "worker-0": 2, "worker-1": 2, "worker-2": 3}
    assert shares_by_speed(plan, members, dict.fromkeys(members.peers, 3.0)) == equal
    assert shares_by_speed(plan, members, {"alpha": 3.0, "worker-0": 3.1, "worker-1": 2.9}) == equal


def test_there_may_be_more_workers_than_samples(plan: Plan) -> None:
    many = tuple(f"w{n:02d}" for n in range(20))
    result = shares_by_speed(plan, Members(1, many, 4), dict.fromkeys(many, 1.0))
    assert list(result.values()) == [1] * 12 + [0] * 8
