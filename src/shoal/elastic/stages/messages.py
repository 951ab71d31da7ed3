"""The messages of a pool: each member's state, the assignment of stages, and the result of loading them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from shoal.core.world import Peer
from shoal.elastic.reports import Reports
from shoal.elastic.stages.machines import PoolMachine
from shoal.elastic.stages.resharding import Held, ShardedState
from shoal.runtime.step.stage_replicas import FlowPaths


@dataclass(frozen=True, slots=True, kw_only=True)
class StageState:
    """The state that a member of a pool reports.

    Args:
        confirmed: a step at which the state is known to exist; training never goes on from an earlier one.
        number: the number of the last plan that it knows.
        missing: bytes that it would have to download, for each parameter of the model.
        move_s: how long it last took to load a stage and take its state.
        ways: the micro-batch paths of an interrupted flow-routed step.
        speeds: its `StageTimes.speeds`.
    """

    states: tuple[Held, ...] = ()
    confirmed: int = 0
    number: int = 0
    missing: tuple[int, ...] = ()
    move_s: float = 0.0
    ways: FlowPaths | None = None
    speeds: Mapping[Peer, float] = field(default_factory=dict[Peer, float])


@dataclass(frozen=True, slots=True, kw_only=True)
class StageAssignment:
    """A pool's plan for one epoch.

    Args:
        plan: as JSON.
        machines: the members, with the speeds that its prediction is for.
        upcoming: the parameters that members should download for a better plan.
    """

    plan: str
    machines: Mapping[Peer, PoolMachine]
    upcoming: Mapping[Peer, tuple[str, ...]] | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Loaded:
    """A member's result of loading its stages: the `contents` of its shard and its `hello` digests, or the
    `problem`."""

    contents: tuple[str, ...] = ()
    hello: Mapping[str, str] | None = None
    problem: str = ""


def interrupted(reports: Reports[StageState], state: ShardedState | None) -> FlowPaths | None:
    """The paths of a step that the pools can complete, because all survivors are in it and still hold their work."""
    if state is None:
        return None
    current = (state.version, state.step, False)
    live = {
        peer: report.held
        for peer, report in reports.items()
        if any((held.version, held.step, held.saved) == current for held in report.held.states)
    }
    paths = next((shards.ways for shards in live.values() if shards.ways is not None), None)
    if paths is None:
        return None
    survivors = {peer for pool in paths.pools for peer in pool} & reports.keys()
    return paths if survivors <= live.keys() and state.version.is_whole(live) else None
