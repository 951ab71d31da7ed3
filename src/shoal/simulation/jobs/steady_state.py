"""Chooses the steps over which a step time is measured: whole periods of the steady state."""

from __future__ import annotations

from math import lcm

from shoal import topology
from shoal.core.plan import Plan, Sync
from shoal.job import Job
from shoal.mixing import Traits, traits_of
from shoal.utils import registry
from shoal.utils.registry import Chosen

PIPELINED = 3
"""Measured steps of a pipeline, after one of warm-up."""

STREAMED = (4, 5)
"""Measured and warm-up steps of streamed deltas. The first four steps wait for no round."""

LEAST, JITTERED = 8, 40
"""Minimum number of measured steps, without and with jitter. A longer period of the topology raises it."""

MOST = 64
"""A topology's period is truncated to this many steps."""

LONGEST = 512
"""The longest period or warm-up of a synchronisation algorithm that is simulated (DiLoCo's period and 1-bit Adam's
warm-up are 100). For a longer one, only the first steps are simulated."""

CROWDED = 2_000
"""Above this many `messages` per step, a fully synchronous plan gets two steps. A million take about two minutes."""

MOST_MESSAGES = 20_000
"""Above this many `messages` per step, only one period is simulated, and an accurate formula is preferred."""


def messages(plan: Plan) -> int:
    """The number of messages in a step in which every peer sends every bucket to every peer."""
    return len(plan.peers) ** 2 * len(plan.blocks)


def rhythm(plan: Plan) -> tuple[int, int]:
    """(first, every): the step at which the plan's synchronisation becomes periodic, and its period."""
    firsts, everies = zip(*(rhythm_of(sync.mixing) for sync in plan.sync), strict=True)
    return max(firsts), lcm(*everies)


def rhythm_of(mixing: Chosen) -> tuple[int, int]:
    """`rhythm` for one synchronisation algorithm."""
    find = getattr(registry.load("mixing", registry.split(mixing)[0]), "rhythm", None)
    return (0, 1) if find is None else find(registry.options("mixing", mixing))


def linked(plan: Plan, sync: Sync) -> tuple[str, ...]:
    """The peers that the topology connects: all of them, or one per island."""
    return tuple(topology.heads(plan.peers, plan.island)) if _traits(sync).islands else plan.peers


def _traits(sync: Sync) -> Traits:
    return traits_of(registry.split(sync.mixing)[0], registry.options("mixing", sync.mixing))


def _period(plan: Plan, sync: Sync) -> int:
    """Steps after which the topology repeats itself."""
    return 1 if sync.topology is None else topology.make(sync.topology).period(linked(plan, sync), plan.island)


def measured_steps(job: Job, plan: Plan) -> tuple[int, int]:
    """(measured steps, warm-up steps) for predicting the step time of `plan`."""
    if (plan.pipelined or job.simulate.jitter == "none") and all(_traits(sync).agreed for sync in plan.sync):
        return STREAMED
    if plan.pipelined:
        return (1 if messages(plan) > CROWDED else PIPELINED), 1
    period = min(lcm(*(_period(plan, sync) for sync in plan.sync)), MOST)
    first, every = rhythm(plan)
    if max(first, every) > LONGEST:
        first, every = 0, 1
    cycle = every * max(1, min(period, LONGEST // every))
    steady = job.simulate.jitter == "none"
    if steady and messages(plan) > (MOST_MESSAGES if any(sync.topology for sync in plan.sync) else CROWDED):
        return cycle, max(1, first)
    return -(-(LEAST if steady else JITTERED) // cycle) * cycle, max(4, period, first)
