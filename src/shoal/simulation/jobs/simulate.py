"""Simulates a job: the workers' real code in one process, with the cluster's predicted speeds and links."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import dataclass

from shoal.cluster import Cluster
from shoal.core.loading import load_corpus, sharing_corpus
from shoal.core.plan import Plan
from shoal.core.streaming import offloading_devices
from shoal.core.world import World
from shoal.data.shards import Index, ShardedCorpus
from shoal.errors import ShoalError
from shoal.job import Job
from shoal.mixing.federated import Options as FederatedOptions
from shoal.runtime.worker import Outcome, Report, RunFolder, work
from shoal.simulation.virtual.faults import Arrive, Crash, Fault, Jitter, Part
from shoal.simulation.virtual.shard_cache import VirtualShardCache
from shoal.simulation.virtual.simulation import Simulation
from shoal.simulation.virtual.speed import Seconds
from shoal.utils.trace import Trace
from shoal.worlds.settings import WorldSettings


@dataclass(frozen=True, slots=True, kw_only=True)
class Rehearsal:
    """The result of a simulation. `traces` holds each worker's spans and events, even after a failure.

    `error` is the exception that ended it early: a `ShoalError`, an error of the model's code, or Ctrl-C. `failed` is
    the worker that raised it, if any.
    """

    outcomes: Mapping[str, Outcome]
    traces: Mapping[str, Trace]
    seconds: float
    error: Exception | KeyboardInterrupt | None = None
    failed: str | None = None

    def or_raise(self) -> Rehearsal:
        """Raise `error` if there is one; otherwise return this result."""
        if self.error is not None:
            raise self.error
        return self


def rehearse(
    job: Job,
    cluster: Cluster,
    plan: Plan,
    *,
    timing: bool = False,
    faults: Sequence[Fault] = (),
    open: bool = False,
    folder: RunFolder | None = None,
    resume: bool = False,
    tell: Callable[[Report], None] = lambda report: None,
    should_stop: Callable[[], bool] = lambda: False,
    paces: Mapping[str, Callable[[Seconds], Seconds]] | None = None,
    index: Index | None = None,
) -> Rehearsal:
    """Simulate `job` on `cluster`.

    Args:
        timing: compute only durations, no values. Evaluation, checkpoints and the first handshake are skipped.
        faults: the faults to inject.
        open: simulate an elastic run. A peer whose first membership event is an `Arrive` joins later.
        folder: where to save checkpoints; None saves none.
        resume: continue from the folder's newest complete checkpoint.
        tell: receives the leader's reports.
        should_stop: polled by every worker; all stop after the same step.
        paces: as for `Simulation`.
        index: of the shards that the members of an elastic run send each other; by default the job's. The machine of
            the plan's first worker is the host, and has the corpus.
    """
    settings, numeric = WorldSettings.of(job), not timing
    how = {"numeric": numeric, "jitter": jitter(job), "blocks_below": offloading_devices(plan), "paces": paces}
    simulation = Simulation(cluster, settings, faults=faults, open=open, **how)

    caches = _shard_caches(job, cluster, plan, index) if open else {}
    raised: list[tuple[Exception, str]] = []
    begun = ended = 0

    async def program(world: World) -> Outcome | None:
        nonlocal ended
        taking_part = False

        def say(report: Report) -> None:
            """In an elastic run every worker reports, and every newcomer reports a start: pass each on only once."""
            nonlocal begun, taking_part
            if report.kind == "start":
                begun, taking_part = begun + 1, True
            if not open or (begun == 1 if report.kind == "start" else world.me in world.peers[:1]):
                tell(report)

        try:
            shards = caches.get(world.me)
            outcome = await work(
                world,
                job,
                plan,
                folder=folder,
                resume=resume,
                tell=say,
                should_stop=should_stop,
                cluster=cluster,
                shards=shards,
                is_host=shards is not None and shards.is_origin,
            )
            ended += 1
            return outcome
        except Exception as error:
            if open and ended and not taking_part:
                return None  # it joined after the others had finished
            raised.append((error, world.me))
            raise

    outcomes: Mapping[str, Outcome] = {}
    error: Exception | KeyboardInterrupt | None = None
    try:
        begin = [peer for peer in plan.peers if peer not in _later(faults)]
        federated = isinstance(job.options.get("mixing"), FederatedOptions)
        with sharing_corpus(job) if federated else nullcontext():  # its clients may be a thousand
            results = simulation.run(program, peers=begin)
        outcomes = {peer: found for peer, found in results.items() if found is not None}
        if not outcomes:
            raise ShoalError(f"nobody is left: the last worker was lost at {simulation.now:g} s")
    except (Exception, KeyboardInterrupt) as caught:
        error = caught
    return Rehearsal(
        outcomes=outcomes,
        traces=simulation.traces,
        seconds=simulation.now,
        error=error,
        failed=next((peer for known, peer in raised if known is error), None),
    )


def _shard_caches(job: Job, cluster: Cluster, plan: Plan, index: Index | None) -> dict[str, VirtualShardCache]:
    """Worker → the cache of its machine; empty unless the corpus is sharded."""
    if index is None and job.data.source == "shards" and not job.data.private:
        corpus = load_corpus(job)
        index = corpus.index if isinstance(corpus, ShardedCorpus) else None
    if index is None:
        return {}
    origin = cluster.device(plan.peers[0]).host
    caches = {device.host: VirtualShardCache(index, is_origin=device.host == origin) for device in cluster.devices}
    return {device.name: caches[device.host] for device in cluster.devices}


def _later(faults: Sequence[Fault]) -> set[str]:
    """The peers whose first membership event is an arrival."""
    first: dict[str, Fault] = {}
    for fault in faults:
        if isinstance(fault, Arrive | Part | Crash):
            first.setdefault(fault.peer, fault)
    return {peer for peer, fault in first.items() if isinstance(fault, Arrive)}


def jitter(job: Job) -> Jitter:
    """The jitter of computation times that the job's ``[simulate]`` table specifies."""
    table = job.simulate
    return Jitter(
        kind=table.jitter, spread=table.spread, straggler=table.straggler, slowdown=table.slowdown, seed=table.seed
    )
