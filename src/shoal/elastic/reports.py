"""The report that each member of an elastic run sends to all others when a membership epoch begins.

The reports are the only input of the epoch's decision. Fields with their default value are not sent.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from shoal.cluster import Device, Host
from shoal.cluster.pass_cost import PassCost
from shoal.core.state.best import Best, latest
from shoal.core.state.soundness import Verdict
from shoal.core.world import Peer
from shoal.runtime.loop.attendance import Attendance
from shoal.runtime.loop.settings import Revision

UNMEASURED_LINK = (0.1, 1e6)
"""The latency in seconds and the bytes per second that are assumed for an unmeasured link."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Compute:
    """A member's device and its speed.

    Args:
        machine: the same for all workers of one machine.
        device, host: as a cluster file would describe them, if the layout plans from that.
        speed: samples per second in full passes of the whole model; 0.0 if unknown.
        is_rough: that speed varies with the samples, as when the model generates answers.
        pass_cost: as it was when it was measured; None: its time is proportional to its samples.
        micro: micro-batch size.
        update_s: its time for the optimizer's step, whatever its share; 0.0 if unknown.
        step_s, other_s: its `Pace` in the last epoch.
        byte_s: the computing time that it loses for each byte that it sends or receives.
        memory_byte_s: its time for a byte of its device's memory; 0.0 if unknown.
        exchange_s: its time for passing all weights to and from a script that computes its steps.
        is_lean: it has lean state, and so no room for compressed or late gradients.
    """

    machine: str = ""
    device: Device | None = None
    host: Host | None = None
    speed: float = 0.0
    is_rough: bool = False
    pass_cost: PassCost | None = None
    micro: int = 1
    update_s: float = 0.0
    step_s: float = 0.0
    other_s: float = 0.0
    byte_s: float = 0.0
    memory_byte_s: float = 0.0
    exchange_s: float = 0.0
    is_lean: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberLinks:
    """A member's links to the others.

    Args:
        near: peer → (latency in seconds, bytes per second).
        distrusted: the members from which it takes state only if no other has it.
        unmeasured: the members whose links it wants to measure.
        suspected: those whose links may be slower than its others, and are included whenever links are measured again.
        survey: the links that it has measured before it joined; see `shoal.elastic.links`.
        is_outdated: it wants all members to measure their links again.
    """

    near: Mapping[Peer, tuple[float, float]] = field(default_factory=dict[Peer, tuple[float, float]])
    distrusted: tuple[Peer, ...] = ()
    unmeasured: tuple[Peer, ...] = ()
    suspected: tuple[Peer, ...] = ()
    survey: Mapping[Peer, tuple[float, float, float]] = field(default_factory=dict[Peer, tuple[float, float, float]])
    is_outdated: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberProgress:
    """A member's position in the run: its epoch, evaluations and checkpoints, and whether it has the final model.

    Args:
        admitted: it may continue the run without any other member: it founded the run, or has some of its state.
        is_founder: as `World.founder`.
        known_epoch: the last membership epoch whose decision it has carried out; -1 if there is none.
        due: the step at which this epoch begins by its clock.
        seen_to: the last step whose reports, evaluation and checkpoint are complete.
        unsaved: whether a checkpoint was interrupted.
        has_baseline: it has just evaluated the initial model.
        baseline_batches: the batches of that evaluation which it has done, if it was cut short.
        best: the latest record of the best evaluation that it knows.
        lapses: the members that it keeps losing → the mean seconds from one loss to the next.
        assembled: `Wishes.min_members` have been together since it started.
        finished: it holds the final model by itself.
        restored: that model is from its own checkpoint, which it may have finished without the others.
        is_kept: as in `RunOptions`.
        evaluation: the fields of the final model's ``eval`` report, if it has that model and knows them.
        settled: the final model needs no further evaluation or checkpoint for its sake.
        revision: its version of the run's settings.
        verdict: what it knows of the model's soundness.
    """

    admitted: bool = False
    is_founder: bool = False
    known_epoch: int = -1
    due: int = 0
    seen_to: int = 0
    unsaved: bool = False
    has_baseline: bool = False
    baseline_batches: int = 0
    best: Best | None = None
    attendance: Attendance = field(default_factory=Attendance)
    lapses: Mapping[Peer, float] = field(default_factory=dict[Peer, float])
    assembled: bool = False
    finished: bool = False
    restored: bool = False
    is_kept: bool = False
    evaluation: Mapping[str, Any] = field(default_factory=dict[str, Any])
    settled: bool = False
    revision: Revision | None = None
    verdict: Verdict = field(default_factory=Verdict)


@dataclass(frozen=True, slots=True, kw_only=True)
class Wishes:
    """The requests and options of a member's user.

    Args:
        leaving: to leave, once the others have what they need of its state.
        serves: to keep the run up after the last step.
        keeps: to keep the result for the host, if that is absent then.
        is_host: it has begun the run, and wants its result.
        ends: that all members save and stop. Only the host's wish counts.
        min_members: its ``data.min_members``. The lowest counts, since any member's user may lower it.
        runs_shared_code: as in `RunOptions`.
    """

    leaving: bool = False
    serves: bool = False
    keeps: bool = False
    is_host: bool = False
    ends: bool = False
    min_members: int = 1
    runs_shared_code: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class Faults:
    """A member's findings about deltas, updates and losses that are far from the others'.

    Args:
        is_judge: it has combined others' deltas in the last epoch.
        suspects: the members whose faults then persisted.
        doubted: the members that have exceeded a bound lately, also in earlier epochs.
        is_set_aside: it has been found faulty itself since it started.
        has_strayed: the others have refused its state, and it has yet to take theirs.
        has_streamed: it has streamed deltas since it last stood by.
        loss: its mean training loss in its last steps, if that can be compared with the others'.
    """

    is_judge: bool = False
    suspects: tuple[Peer, ...] = ()
    doubted: tuple[Peer, ...] = ()
    is_set_aside: bool = False
    has_strayed: bool = False
    has_streamed: bool = False
    loss: float | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Stock:
    """A member's inventory of a sharded corpus.

    Args:
        blocks: the blocks of which it has all shards.
        is_origin: it can make the others, from its own files or from the Hub.
        keeps: it also fetches blocks that it does not train on next.
        waited_at: the step for whose blocks it has given up waiting, if it still lacks them.
    """

    blocks: tuple[int, ...] = ()
    is_origin: bool = False
    keeps: bool = False
    waited_at: int | None = None

    @property
    def has_waited(self) -> bool:
        return self.waited_at is not None


@dataclass(frozen=True, kw_only=True)
class MemberReport[HeldT]:
    """One member's report. `held` describes its training state, in the terms of the run's layout."""

    held: HeldT
    compute: Compute = Compute()
    links: MemberLinks = MemberLinks()
    progress: MemberProgress = field(default_factory=MemberProgress)
    wishes: Wishes = Wishes()
    faults: Faults = Faults()
    stock: Stock = Stock()


type Reports[HeldT] = Mapping[Peer, MemberReport[HeldT]]


def final_holders(reports: Reports[Any]) -> list[Peer]:
    """The members that have the run's final model. A restored model gives way to one that is served, and any other
    to one that was kept, since that is older."""
    finished = {peer: report for peer, report in reports.items() if report.progress.finished}
    if any(report.progress.is_kept for report in finished.values()):
        return [peer for peer, report in finished.items() if report.progress.is_kept or report.wishes.serves]
    is_served = any(report.wishes.serves for report in finished.values())
    return [
        peer
        for peer, report in finished.items()
        if report.wishes.serves or not (report.progress.restored and is_served)
    ]


def agreed_best(reports: Reports[Any]) -> Best | None:
    """The best evaluation so far; that of the final model's history, once there is one."""
    return latest(reports[peer].progress.best for peer in final_holders(reports) or reports)


def min_members(reports: Reports[Any]) -> int:
    return min(report.wishes.min_members for report in reports.values())


def have_assembled(reports: Reports[Any]) -> bool:
    """Whether `min_members` have been together."""
    return len(reports) >= min_members(reports) or any(report.progress.assembled for report in reports.values())


def staying(reports: Reports[Any]) -> list[Peer]:
    return [peer for peer, report in reports.items() if not report.wishes.leaving]


def servers(reports: Reports[Any]) -> set[Peer]:
    """The members that keep the run up after the last step."""
    return {peer for peer in staying(reports) if reports[peer].wishes.serves}


def problem_with(report: MemberReport[Any], others: list[Peer]) -> str:
    """Why no decision can be made from `report`; empty if one can. `others` are all members but its sender."""
    links = report.links
    bandwidths = [links.near.get(other, (0.0, 0.0))[1] for other in others]
    bandwidths += [min(upload, download) for _, upload, download in links.survey.values()]
    if any(bandwidth <= 0 for bandwidth in bandwidths):
        return "a link without bandwidth"
    if not all(interval_s > 0 for interval_s in report.progress.lapses.values()):
        return "an impossible interval between failures"
    compute = report.compute
    if not 0 <= compute.exchange_s < math.inf:
        return "an impossible time of a copy"
    if not all(0 <= seconds < math.inf for seconds in (compute.update_s, compute.step_s, compute.other_s)):
        return "an impossible time of a step"
    cost = report.compute.pass_cost
    if cost is not None and not (cost.is_plausible and report.compute.speed > 0):
        return "an impossible time of a pass"
    return ""
