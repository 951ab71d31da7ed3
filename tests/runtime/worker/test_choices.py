"""A mixing beside what it cannot be used with is refused when the run is planned, with the reason and the mend."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from shoal import cluster as clusters
from shoal.core.plan import Plan
from shoal.core.world import World
from shoal.errors import UserError
from shoal.job import Job, load, validate_options
from shoal.planners import planning
from shoal.planners.planning import plan
from shoal.runtime.loop.consensus import MeanModel, sizes_of
from shoal.runtime.worker.worker import assemble
from shoal.simulation.virtual.simulation import Simulation
from worlds.clusters import flat

pytestmark = pytest.mark.system

MakeJob = Callable[..., Job]


class OneWay:
    """A pushes half of what it has to B, C a third to each of the others; nobody takes as much as it gives."""

    fixed = True
    directed = True
    rows = ({0: 0.5, 1: 0.5, 2: 1 / 3}, {0: 0.5, 1: 0.5, 2: 1 / 3}, {2: 1 / 3})

    def period(self, peers: Sequence[str], island: Mapping[str, int]) -> int:
        return 1

    def takes(self, peers: Sequence[str], island: Mapping[str, int], t: int, me: str) -> Mapping[str, float]:
        row = self.rows[peers.index(me)]
        return {peers[j]: w for j, w in row.items()}

    def gives(self, peers: Sequence[str], island: Mapping[str, int], t: int, me: str) -> Sequence[str]:
        return [peer for peer in peers if peer != me and me in self.takes(peers, island, t, peer)]

    def group(self, peers: Sequence[str], island: Mapping[str, int], t: int, me: str) -> None:
        return None


class Around(OneWay):
    """The same, and B gives some of what it has to C."""

    rows = ({0: 0.5, 1: 0.25, 2: 1 / 3}, {0: 0.5, 1: 0.5, 2: 1 / 3}, {1: 0.25, 2: 1 / 3})


@pytest.mark.parametrize(
    ("overrides", "expected"),
    [
        (["mixing={name='dmsgd', topology='complete'}"], r"optimizer.name: dmsgd has its own momentum.*write \"sgd\""),
        (
            ["mixing={name='dmsgd', topology='complete'}", "optimizer={name='sgd', momentum=0.9}"],
            r"optimizer.momentum: dmsgd has its own momentum",
        ),
        (["mixing={name='all-reduce', topology='ring'}"], r"mixing.topology: all-reduce has no topology"),
        (
            ["mixing={name='dmsgd', topology='ring'}"],
            r"mixing.topology: it changes from step to step.*got 'ring'",
        ),
        (["mixing={name='hop', topology='ring'}"], r"mixing.topology: it changes from step to step.*got 'ring'"),
        (["mixing={name='oldsgd'}"], r"mixing.topology: oldsgd needs a topology"),
        (
            ["mixing={name='parameter-server', servers=3}"],
            r"mixing.servers: none of the 3 devices would be left to compute",
        ),
        (
            ["mixing={name='gossip', topology='runtime.worker.test_choices:Around'}"],
            r"unless mixing.name is stochastic-grad",
        ),
        (
            ["mixing={name='stochastic-gradient-push', topology='runtime.worker.test_choices:OneWay'}"],
            r"there is no path from 'worker-0' to 'worker-2'; add a link in that direction",
        ),
    ],
)
def test_incompatible_mixing_choices_are_refused(make_job: MakeJob, overrides: list[str], expected: str) -> None:
    with pytest.raises(UserError, match=expected):
        planning.plan(make_job(*overrides), clusters.local(3))


@pytest.mark.parametrize(
    "mixing",
    [
        "{name='local-sgd'}",
        "{name='local-sgd', topology='ring'}",
        "{name='stochastic-gradient-push', topology='runtime.worker.test_choices:Around'}",
        "{name='oscars'}",
    ],
)
def test_a_valid_mixing_choice_reaches_the_plan(make_job: MakeJob, mixing: str) -> None:
    (sync,) = planning.plan(make_job(f"mixing={mixing}"), clusters.local(3)).sync
    assert isinstance(sync.mixing, str) and sync.mixing in mixing


def test_a_stage_cannot_rest(make_job: MakeJob) -> None:
    for name, more in (("oscars", ""), ("parameter-server", ""), ("hop", ", topology='complete'")):
        job = make_job(f"mixing={{name='{name}'{more}}}", "plan={name='even'}", "model.args.dropout=0.0")
        with pytest.raises(UserError, match=r"mixing.name: it lets workers skip steps, which the stages.*got '" + name):
            plan(job, clusters.local(2))


def test_servers_get_no_samples(make_job: MakeJob) -> None:
    plan = planning.plan(make_job("mixing={name='parameter-server', servers=2}"), clusters.local(5))
    assert [route.share for route in plan.routes] == [0, 0, 5, 4, 4]


@pytest.mark.parametrize(
    ("mixing", "expected"),
    [
        ("{name='diloco', period=5, overlap=5}", "the mean must arrive before the next one is sent, after 5 steps"),
        ("{name='parameter-server', staleness='often'}", "mixing.staleness: no such choice"),
        ("{name='gossip', topology='ring', order='sideways'}", "adapt-then-combine"),
        ("{name='hop', topology='complete', backup=1}", "mixing.backup: without max_gap.*write mixing.max_gap"),
        (
            "{name='hop', topology='complete', max_gap=3, skip=1}",
            "mixing.skip: neighbours wait for every step.*write mixing.backup = 1",
        ),
    ],
)
def test_invalid_mixing_options_are_refused(job_file: Path, mixing: str, expected: str) -> None:
    with pytest.raises(UserError, match=expected):
        validate_options(load(job_file, [f"mixing={mixing}"]))


def test_idle_peers_have_no_part_in_running_statistics() -> None:
    async def work(world: World) -> torch.Tensor:
        model = torch.nn.BatchNorm1d(2)
        assert model.running_mean is not None
        model.running_mean.fill_({"p0000": 99.0, "p0001": 1.0, "p0002": 3.0}[world.me])
        settings = {"average_parameters": False, "average_buffers": True, "begun": sizes_of(model)}
        mean = MeanModel(world, model, [], idle=["p0000"], **settings)
        await mean.refresh(0)
        return dict(mean.copy.named_buffers())["running_mean"]

    for actual in Simulation(flat(3)).run(work).values():
        assert actual.tolist() == [2.0, 2.0]


def test_mixing_options_come_from_the_plan_and_for_older_plans_from_the_job(make_job: MakeJob) -> None:
    """Whatever the job beside it says. Where a plan names a mixing alone, as older ones do, the job does."""
    job, other = (make_job(f"mixing={{name='local-sgd', period={n}}}") for n in (3, 7))
    plan = Plan.from_json(planning.plan(job, clusters.local(2)).to_json())
    older = replace(plan, sync=(replace(plan.sync[0], mixing="local-sgd"),))

    async def program(world: World) -> list[int]:
        return [getattr(assemble(world, other, each).mixing, "period", 0) for each in (plan, older)]

    assert set(map(tuple, Simulation(clusters.local(2), numeric=False).run(program).values())) == {(3, 7)}
