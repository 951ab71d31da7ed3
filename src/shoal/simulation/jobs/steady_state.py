"""Over which steps a step time is taken: once everything repeats itself, and whole turns of it."""

from __future__ import annotations

from math import lcm

from shoal import topology
from shoal.core.plan import Plan, Sync
from shoal.job import Job
from shoal.mixing import traits_of
from shoal.utils import registry
from shoal.utils.registry import Chosen

PIPELINED = 3
"""Steps of a pipeline, after one of warm-up."""

LEAST, JITTERED = 8, 40
"""Steps over which a mean is taken, at least: without and with jitter. More where the topology's period is longer."""

MOST = 64
"""And at most: of a topology's longer period only so much is looked at."""

LONGEST = 512
"""Steps that a mixing may take to repeat itself (DiLoCo's period is 100, 1-bit Adam's warm-up as long). Of one that
takes longer the first steps are rehearsed."""

CROWDED = 2_000
"""`messages` of a step above which two steps must do, if all wait for all. A million take about two minutes."""

MOST_MESSAGES = 20_000
"""`messages` of a step above which a single turn must do, and a sharp formula is preferred."""


def messages(plan: Plan) -> int:
    """Of a step in which everybody writes to everybody, about each block."""
    return len(plan.peers) ** 2 * len(plan.blocks)


def rhythm(plan: Plan) -> tuple[int, int]:
    """(first, every): from which step on the plan's mixings repeat themselves, and after how many steps."""
    firsts, everies = zip(*(rhythm_of(sync.mixing) for sync in plan.sync), strict=True)
    return max(firsts), lcm(*everies)


def rhythm_of(mixing: Chosen) -> tuple[int, int]:
    """The same of one mixing."""
    find = getattr(registry.load("mixing", registry.split(mixing)[0]), "rhythm", None)
    return (0, 1) if find is None else find(registry.options("mixing", mixing))


def linked(plan: Plan, sync: Sync) -> tuple[str, ...]:
    """Whom the topology links: everybody, or one of each island."""
    traits = traits_of(registry.split(sync.mixing)[0], registry.options("mixing", sync.mixing))
    return tuple(topology.heads(plan.peers, plan.island)) if traits.islands else plan.peers


def _period(plan: Plan, sync: Sync) -> int:
    """Steps after which the topology repeats itself."""
    return 1 if sync.topology is None else topology.make(sync.topology).period(linked(plan, sync), plan.island)


def measured_steps(job: Job, plan: Plan) -> tuple[int, int]:
    """(steps, warm-up) of a prediction for `plan` under the mixing of `job`."""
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
