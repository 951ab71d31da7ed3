"""What would have made a run faster, found by running it again with one thing changed at a time."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from statistics import median

from shoal.analysis.explain.causes import Cause, workers_of
from shoal.analysis.explain.change import (
    Change,
    planned_anew,
    with_codec,
    with_device,
    with_keys,
    with_link,
    with_schedule,
)
from shoal.analysis.explain.resimulation import Replayer
from shoal.cluster import Cluster
from shoal.core.world import Peer
from shoal.errors import ShoalError
from shoal.job.stored import load_stored
from shoal.utils.units import FLOPS, WrongValueError

LEAST = 0.03
"""What helps less is not said."""

SLOWER = 1.2
"""A device that is less slower than the others than this is not called slow."""

ADAPT = "batch.adapt_every=10"
AUTO_BUCKET = "mixing.bucket=auto"
CAREFUL = ("manual", "even", "equal-compute")
"""Planners that do not look for the fastest cut."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Advice:
    """A change and what a step would take with it.

    Args:
        cause: what it removes: ``"slow device"``, ``"slow link"``, ``"small buckets"``, ``"large buckets"``,
            ``"unbalanced cut"``, ``"idle stages"`` or ``"slow data"``.
        change: with the lines that say it.
        gain: share of a step's time that it saves.
    """

    cause: str
    change: Change
    step_s: float
    gain: float


Found = tuple[str, Callable[[], Change]]


def advise(replayer: Replayer, causes: Sequence[Cause]) -> list[Advice]:
    """What would help, the most first."""
    found = []
    for cause, make in _ideas(replayer, causes):
        with suppress(ShoalError, WrongValueError):  # it does not fit this run
            change = make()
            left = replayer.left(change.case)
            if cause == "buckets":
                blocks = len(change.case.plan.blocks) / len(replayer.as_it_was.plan.blocks)
                left -= _handling(replayer) * max(0.0, 1.0 - blocks)
                cause = "small buckets" if blocks < 1.0 else "large buckets"
            if 1.0 - left >= LEAST:
                step_s = replayer.recorded.step_s * left
                found.append(Advice(cause=cause, change=change, step_s=step_s, gain=1.0 - left))
    return sorted(found, key=lambda advice: -advice.gain)


def _handling(replayer: Replayer) -> float:
    """The share of a step that the replay does not know of. It is what messages cost a processor that is busy."""
    known = replayer.step_s / replayer.recorded.step_s
    return 0.0 if replayer.recorded.simulated else max(0.0, 1.0 - known)


def speeds(replayer: Replayer) -> dict[Peer, float]:
    """FLOP/s of each device as the run shows it."""
    return {
        peer: replayer.as_it_was.cluster.device(peer).flops / _slowness(replayer, peer)
        for peer in replayer.as_it_was.plan.peers
    }


def as_measured(replayer: Replayer) -> Cluster:
    """The run's cluster, its devices as fast as they were."""
    measured, cluster = speeds(replayer), replayer.as_it_was.cluster
    devices = tuple(replace(d, flops=measured[d.name]) if d.name in measured else d for d in cluster.devices)
    return replace(cluster, devices=devices)


def _slowness(replayer: Replayer, peer: Peer) -> float:
    """How many times longer its passes took than the cluster file says, without what they waited for data."""
    found = [ratio for (who, (lane, _)), ratio in replayer.pace.items() if who == peer and lane == "compute"]
    return max(found, default=1.0) / _starved(replayer).get(peer, 1.0)


def _ideas(replayer: Replayer, causes: Sequence[Cause]) -> Iterator[Found]:
    case, folder = replayer.as_it_was, replayer.recorded.prepared.folder
    talking = sum(cause.seconds for cause in causes if cause.kind == "transfer") / replayer.recorded.step_s
    yield from _data(replayer)
    yield from _devices(replayer, talking)
    if talking >= LEAST:
        for a, b in _ways(case.cluster, causes)[:3]:
            yield "slow link", lambda a=a, b=b: with_link(case, a, b, "2x")
        codec = "rotated" if case.plan.pipelined and case.job.model.pretrained else "int8"
        yield "slow link", lambda: with_codec(case, codec)
    if case.plan.pipelined:
        for name in ("1f1b", "zero-bubble"):
            if name != case.plan.schedule:
                yield "idle stages", lambda name=name: with_schedule(case, name)
    elif talking >= LEAST:
        yield "buckets", lambda: with_keys(case, folder, [AUTO_BUCKET])


def _data(replayer: Replayer) -> Iterator[Found]:
    """Samples that are there when they are needed."""
    if faster := _starved(replayer):
        case = replace(replayer.as_it_was, faster=faster)
        yield "slow data", lambda: Change(what="samples that are there at once", case=case)


def _starved(replayer: Replayer) -> dict[Peer, float]:
    """Who waited for samples → how many times faster it would have computed without."""
    recorded = replayer.recorded
    found = {}
    for worker in workers_of(recorded, recorded.steps[-1] - recorded.steps[0] + 1):
        if worker.fetching_s >= LEAST * recorded.step_s and worker.computing_s > worker.fetching_s:
            found[worker.peer] = worker.computing_s / (worker.computing_s - worker.fetching_s)
    return found


def _devices(replayer: Replayer, talking: float) -> Iterator[Found]:
    """A device that holds up the others should do less, or the model be cut elsewhere.

    Args:
        talking: share of a step that messages were waited for. Where it is most of it, another cut helps a slow link.
    """
    case, measured = replayer.as_it_was, speeds(replayer)
    if case.plan.pipelined:
        ratios = {peer: _slowness(replayer, peer) for peer in measured}
        slow = [peer for peer in ratios if ratios[peer] > SLOWER * median(ratios.values())]

        def cut_anew() -> Change:
            job, cluster = case.job, as_measured(replayer)
            name = "op-fence" if job.plan.name in CAREFUL else job.plan.name
            job = job.model_copy(update={"plan": type(job.plan).model_validate({**_kept(job.plan), "name": name})})
            made = planned_anew(replace(case, cluster=cluster), job)
            back = replace(made, cluster=case.cluster)  # how much longer computations take is known already
            if slow:
                lines = "\n".join(f'speed = "{FLOPS.show(measured[peer])}"  # of {peer}' for peer in slow)
                return Change(what=f"the model cut for {', '.join(slow)} as slow as it is", case=back, lines=lines)
            return Change(what=f"the model cut by {name}", case=back, file="job.toml", lines=f'[plan]\nname = "{name}"')

        yield ("slow device" if slow else "slow link" if talking > 0.5 else "unbalanced cut"), cut_anew
        return
    for peer, speed in measured.items():
        usual = median(other for name, other in measured.items() if name != peer) if len(measured) > 1 else speed
        if usual > SLOWER * speed:
            yield "slow device", lambda peer=peer, times=usual / speed: with_device(case, peer, times)
    if max(measured.values()) > SLOWER * min(measured.values()):
        yield "slow device", lambda: _shared_out(replayer, measured)


def _kept(table: object) -> dict[str, object]:
    """What stays of the ``[plan]`` table when another planner makes the plan: not the options of the old one."""
    return {key: getattr(table, key) for key in ("schedule", "objective", "layers", "recompute")}


def _shared_out(replayer: Replayer, measured: dict[Peer, float]) -> Change:
    """Each worker gets as many of the samples as it is fast."""
    case, folder = replayer.as_it_was, replayer.recorded.prepared.folder
    load_stored(folder.job, [ADAPT])  # refuses what does not go with it
    total = sum(route.share for route in case.plan.routes)
    all_of_them = sum(measured[route.devices[0]] for route in case.plan.routes)
    exact = [total * measured[route.devices[0]] / all_of_them for route in case.plan.routes]
    shares = [max(1, int(share)) for share in exact]
    for n in sorted(range(len(exact)), key=lambda n: int(exact[n]) - exact[n])[: max(0, total - sum(shares))]:
        shares[n] += 1
    routes = tuple(replace(route, share=share) for route, share in zip(case.plan.routes, shares, strict=True))
    return Change(
        what="each worker gets as many samples as it is fast",
        case=replace(case, plan=replace(case.plan, routes=routes), same=False),
        file="job.toml",
        lines="[batch]\nadapt_every = 10",
    )


def _ways(cluster: Cluster, causes: Sequence[Cause]) -> list[tuple[str, str]]:
    """The links that were waited for, by the two places that the cluster file names, the most first."""
    sums = defaultdict[tuple[str, str], float](float)
    for cause in causes:
        if cause.kind == "transfer" and cause.target is not None:
            hosts = [cluster.device(peer).host for peer in (cause.peer, cause.target)]
            if hosts[0] != hosts[1]:
                islands = [cluster.hosts[host].island for host in hosts]
                a, b = sorted(islands if islands[0] != islands[1] else hosts)
                sums[a, b] += cause.seconds
    return sorted(sums, key=lambda way: -sums[way])
