"""The messages that the members of a pooled run exchange between two epochs; see `elastic_pipeline`."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from shoal.core.state.best import Best
from shoal.core.world import Peer
from shoal.runtime.elastic.stages.placement import Machine
from shoal.runtime.elastic.stages.resharding import Held, State
from shoal.runtime.flows.stage_replicas import FlowPaths


@dataclass(frozen=True, slots=True)
class Unmeasured:
    """The members to which the sender has not measured its link yet."""

    peers: tuple[Peer, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Status:
    """What a member tells the others.

    Args:
        admitted: it founded the run, holds some of its state or has taken part in one of its plans.
        confirmed: a step at which the state is known to exist; training never goes on from an earlier one.
        epoch: the number of the last plan that it knows.
        missing: bytes that it would have to download, for each parameter of the model.
        move_s: how long it last took to load a stage and take its state.
        ways: the micro-batch paths of an interrupted flow-routed step.
        serves: it keeps the run up after the last step, to answer prompts.
        has_served: it has been ready for prompts, so the final model needs no further evaluation.
        speeds: its `StageSpeeds.known`.
        has_baseline: it has just evaluated the initial model.
        baseline_batches: the batches of that evaluation which it has done, if it was cut short.
        best: the latest that it knows.
    """

    machine: Machine
    admitted: bool
    held: tuple[Held, ...]
    confirmed: int
    seen_to: int
    epoch: int
    knows_plan: bool
    missing: tuple[int, ...]
    move_s: float
    leaving: bool
    ways: FlowPaths | None
    serves: bool = False
    has_served: bool = False
    speeds: Mapping[Peer, float] = field(default_factory=dict[Peer, float])
    has_baseline: bool = False
    baseline_batches: int = 0
    best: Best | None = None
    runs_shared_code: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class Order:
    """The plan as JSON, or what is lacking for one; and what members should download for a better one."""

    plan: str = ""
    why: str = ""
    upcoming: Mapping[Peer, tuple[str, ...]] | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Loaded:
    """What a member has loaded: the `contents` of its shard and its `hello`; or why it could not."""

    contents: tuple[str, ...] = ()
    hello: Mapping[str, str] | None = None
    problem: str = ""


def interrupted(reports: Mapping[Peer, Status], state: State | None) -> FlowPaths | None:
    """The paths of a step that the pools can complete, because all survivors are in it and still hold their work."""
    if state is None:
        return None
    current = (state.version, state.step, False)
    live = {
        peer
        for peer, report in reports.items()
        if any((held.version, held.step, held.saved) == current for held in report.held)
    }
    paths = next((report.ways for peer, report in reports.items() if peer in live and report.ways is not None), None)
    if paths is None:
        return None
    survivors = {peer for pool in paths.pools for peer in pool} & reports.keys()
    return paths if survivors <= live and state.version.is_whole(live) else None
