"""A member of streamed deltas that stalls holds up no other, and one that is merely slow lets none run away."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import permutations
from random import Random
from statistics import mean

import pytest
import torch

from mixing.harness import Problem, Setting, train
from shoal.core.plan import BlockSpec, ParamSlice
from shoal.core.state import Block, Gate
from shoal.core.world import Owners, Work
from shoal.core.world_view import WorldView
from shoal.mixing import Context, adaptive
from shoal.mixing.deltas.owners import bundle_of, overlap_of
from shoal.mixing.deltas.round_closing import SLACK_S
from shoal.simulation.virtual.faults import Freeze, Strain
from shoal.simulation.virtual.simulation import Simulation
from shoal.worlds.settings import WorldSettings
from worlds.clusters import flat

pytestmark = pytest.mark.system

NUMEL = 1 << 20
PERIOD = 8
USUAL_LAG = 2 * overlap_of(PERIOD)
"""Without any slack, a member may be one overlap ahead of another, whose agreed weights are one further behind."""
LOAD = 0.8
"""Of the uplinks."""
STALL_S = 10.0
PATIENT = WorldSettings(peer_deadline=120.0)


class Elastic(WorldView):
    """A world with fixed members that the algorithm takes for that of an elastic run."""

    @property
    def open(self):
        return True


@dataclass
class Timed:
    """`ends`, `lags`: by member, when each step ended, and the rounds that the furthest member was then ahead of its
    agreed weights."""

    ends: list[list[float]]
    lags: list[list[int]]

    @property
    def seconds(self):
        return max(each[-1] for each in self.ends)

    @property
    def mean_lag(self):
        return max(map(mean, self.lags))


def timed(step_s: Sequence[float], steps, faults=(), noise=0.0):
    """A timing simulation of members whose steps take these seconds."""
    count = len(step_s)
    upload_bytes = 2 * (count - 1) / count * 1.0625 * NUMEL / 8 / PERIOD
    cluster = flat(count, latency=0.02, bandwidth=1e9, up=upload_bytes / LOAD / max(step_s), memory_bandwidth=1e12)
    spec = BlockSpec(name="all", slices=(ParamSlice(name="x", shape=(NUMEL,), dtype="float32"),), decay=True, ready=1.0)
    result = Timed([[] for _ in step_s], [[] for _ in step_s])

    async def work(world):
        k = world.peers.index(world.me)
        random = Random(k)
        block = Block.shape_only(spec, Owners(0, world.peers))
        options = adaptive.Options(period=PERIOD)
        context = Context(world=Elastic(world), blocks=[block], gate=Gate(world, []), topology=None, options=options)
        mixing = adaptive.strategy(context)
        for t in range(steps):
            await mixing.begin(t)
            seconds = step_s[k] * random.uniform(1 - noise, 1 + noise)
            await world.run(list, Work("passes", flops=1e9 * seconds))
            await mixing.end(t)
            result.ends[k].append(world.now())
            result.lags[k].append(max(map(len, result.ends)) - block.shared_version)
        await mixing.leave()
        assert block.shared_version == steps

    Simulation(cluster, PATIENT, numeric=False, faults=faults).run(work)
    return result


def frozen(peer, at):
    return Freeze(peer, at, STALL_S)


def cut_off(peer, at):
    links = frozenset(pair for pair in permutations(flat(4).peers, 2) if peer in pair)
    return Strain(links=links, at=at, seconds=STALL_S, bandwidth=1.0)


@pytest.mark.parametrize("stall", [frozen, cut_off])
@pytest.mark.parametrize("step_s", [0.5, 4.0])
def test_stalls_of_different_members_do_not_add_up(stall, step_s):
    """They come as often as among sixteen members that each stall once in ten minutes."""
    faults = [stall(peer, 20 + 37.5 * k) for k, peer in enumerate(flat(4).peers)]
    steps = round(170 / step_s)
    assert steps * step_s / timed([step_s] * 4, steps, faults).seconds > 0.88


def test_updates_are_fresh_again_soon_after_a_stall():
    run = timed([0.5] * 4, 140, [frozen("p0001", 10.0)])
    lags = run.lags[0]
    assert max(lags) > 0.8 * STALL_S / 0.5
    assert max(lags[70:]) <= USUAL_LAG
    assert run.ends[1][100] - run.ends[0][100] > STALL_S / 2  # although it is still behind


def test_steps_of_unequal_length_hardly_slow_a_group():
    """As with one record per member and step."""
    assert timed([1.0] * 8, 40, noise=0.45).seconds < 1.15 * 40


def test_no_member_goes_on_for_longer_than_the_slack():
    run = timed([1.0] * 3, 50, [Freeze("p0002", 10.0, 60.0)])
    assert sum(end < 70.0 for end in run.ends[0]) == pytest.approx(10 + SLACK_S, abs=3)


@pytest.mark.parametrize("noise", [0.0, 0.3])
def test_a_faster_member_keeps_to_the_pace_of_the_slowest(noise):
    run = timed([0.3, 0.5, 0.5, 0.45], 150, noise=noise)
    assert run.mean_lag < USUAL_LAG
    assert run.seconds < 1.1 * 150 * 0.5


def test_much_faster_members_keep_that_pace_although_bundles_arrive_in_every_second_step():
    step_s = [0.32, 0.32, 0.5, 0.5, 0.5, 0.5, 0.48, 0.48]
    assert bundle_of(NUMEL, PERIOD, len(step_s)) == 2
    run = timed(step_s, 80)
    assert run.mean_lag < USUAL_LAG
    assert run.seconds < 1.1 * 80 * 0.5


def test_all_end_with_equal_agreed_weights_after_stalls():
    """The first machine has two devices."""

    def mixing(context):
        machines = dict(zip(context.world.peers, (0, 0, 1, 2), strict=True))
        return adaptive.strategy(replace(context, world=Elastic(context.world), machines=machines))

    faults = [Freeze("p0002", 0.2, 0.4), Freeze("p0001", 0.8, 0.3)]
    options = adaptive.Options(period=1, momentum=0.3)
    cluster = {"latency": 0.002, "bandwidth": 1e6}
    setting = Setting(mixing=mixing, options=options, steps=40, cluster=cluster, simulation={"faults": faults})
    trained = train(Problem(4, equal_start=True), setting)
    first, *others = [[tensors[key] for key in sorted(tensors) if "agreed" in key] for tensors, _ in trained.saved]
    assert first
    for other in others:
        torch.testing.assert_close(other, first, rtol=0, atol=0)
    ended = max(span.stop for trace in trained.simulation.traces.values() for span in trace.spans)
    assert ended < 40 * 0.03 + 0.4 + 0.3
    assert torch.cat([part.flatten() for part in first]).abs().max() < 1.0  # the start is further from the optimum
