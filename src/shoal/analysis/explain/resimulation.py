"""Replays a recorded run in virtual time, with the workers' own code and the recorded duration of each computation.

A replay therefore includes dependencies that did not show in the run because something else took longer. A what-if
question is answered by the same replay with one change.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import fmean, median

from shoal.analysis.explain.causes import graph_of
from shoal.analysis.explain.graph import REAL_S, Graph, Transfer, TransferTime
from shoal.analysis.explain.recorded import Recorded, mean_step
from shoal.analysis.steps import StepTable
from shoal.cluster import Cluster, Link
from shoal.core.plan import Plan
from shoal.core.world import Peer, Work
from shoal.data.packing import DYNAMIC
from shoal.job import Job
from shoal.simulation.jobs import rehearse
from shoal.simulation.virtual.speed import Seconds
from shoal.utils.intervals import length, union

FOREVER_S = 1e9
EXPLAINED = 0.08
"""A replay within this fraction of the recorded step time confirms the links of the cluster file."""
Key = tuple[str, str]
"""Lane and name of a computation."""
QUEUED_S = 0.01
"""A message that is later than this was queued behind others, which a replay models itself."""
SMALL = 1 / 16
"""A message of at most this fraction of the largest one's size shows the latency."""
INSTANT_S = 1e-6

Timed = tuple[float, float, int]
"""When a message was sent, when it arrived, and its bytes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    """The input of a replay: the run as recorded, or with a change.

    Args:
        faster: peer → factor by which it computes faster.
        same: the computations correspond one to one to the recorded ones. Otherwise each takes its predicted time,
            scaled by the ratio of recorded to predicted time for computations of its name.
        elastic: the plan is that of a membership epoch.
        measured: the members measured `cluster`, so there is no cluster file to edit.
    """

    job: Job
    cluster: Cluster
    plan: Plan
    faster: Mapping[Peer, float] = field(default_factory=dict)
    same: bool = True
    elastic: bool = False
    measured: bool = False


@dataclass(frozen=True, slots=True)
class Handling:
    """The overhead of real workers, which virtual time does not model: the delay before a ready computation starts, and
    a message's delay beyond the transfer time of its link."""

    computation_s: float = 0.0
    message_s: float = 0.0

    @classmethod
    def of(cls, graph: Graph, seconds: TransferTime) -> Handling:
        """`seconds` gives the time of a message that is alone on its link."""
        pauses = [pause for pause in graph.pauses() if pause < REAL_S]
        awaited = ((t, t.arrived - t.start) for t in graph.transfers if t.arrived is not None)
        late = [by for t, took in awaited if (by := took - seconds(t.source, t.target, t.nbytes)) < QUEUED_S]
        return cls(fmean(pauses or [0.0]), max(0.0, median(late or [0.0])))


class Replayer:
    """Replays `recorded`, unchanged or as a `Case`."""

    def __init__(self, recorded: Recorded) -> None:
        self.recorded = recorded
        prepared = recorded.prepared
        elastic = recorded.epoch is not None
        measured = prepared.open or (recorded.epoch is not None and recorded.epoch.placement is not None)
        self.as_it_was = Case(
            job=prepared.job, cluster=prepared.cluster, plan=prepared.plan, elastic=elastic, measured=measured
        )
        self._durations = {peer: self._durations_of(peer) for peer in recorded.spans}
        self._graph = graph_of(recorded)
        self._handling = Handling()
        self._sums: dict[tuple[Peer, Key], list[float]] = defaultdict(lambda: [0.0, 0.0])
        self._by_name: float | None = None
        self.step_s = self._replay_on(prepared.cluster)
        """The step time of the unchanged replay."""
        self.links_measured = False
        """Whether link speeds were measured from the messages, because the cluster's do not explain the run."""
        if (off := abs(self.step_s - recorded.step_s)) > EXPLAINED * recorded.step_s:
            step_s = self._replay_on(_with_measured_links(prepared.cluster, self._graph.transfers))
            self.links_measured = abs(step_s - recorded.step_s) < off
            self.step_s = step_s if self.links_measured else self._replay_on(prepared.cluster)
        self.pace = {at: measured / predicted for at, (measured, predicted) in self._sums.items() if predicted}
        """(peer, (lane, name)) → recorded time divided by the time that the cluster predicts."""
        self._paces = dict(self.pace)

    def _replay_on(self, cluster: Cluster) -> float:
        """Adopt `cluster` as the run's, and return the replayed step time."""
        self.as_it_was = replace(self.as_it_was, cluster=cluster)
        self._handling = Handling() if self.recorded.simulated else Handling.of(self._graph, cluster.seconds)
        self._sums.clear()
        return self(self.as_it_was)

    def longer(self, peer: Peer, *, passes: bool) -> float:
        """Recorded divided by predicted time of the model's passes, or else of the work on buckets; 1 without any."""
        sums = [each for (who, (lane, _)), each in self._sums.items() if who == peer and (lane == "compute") == passes]
        measured, predicted = (sum(column) for column in zip(*sums, strict=True)) if sums else (0.0, 0.0)
        return measured / predicted if measured and predicted else 1.0

    def __call__(self, case: Case) -> float:
        """The step time of `case`.

        Raises:
            ShoalError: the case cannot be simulated.
        """
        steps = [step - self.recorded.first for step in self.recorded.steps]
        if not case.same:  # all cycles take the same time
            steps = [step for step in steps if step < steps[0] + self.recorded.cycle]
        job = case.job.with_values({"run.steps": steps[-1] + 1, "run.threads": 1, "run.wait_deadline": FOREVER_S})
        job = job.with_values({"simulate.jitter": "none", "simulate.straggler": None})
        paces = {peer: self._paced(peer, case) for peer in case.plan.peers}
        later_s = self._handling.message_s
        cluster = _delayed(case.cluster, later_s) if later_s else case.cluster
        done = rehearse(job, cluster, case.plan, timing=True, paces=paces).or_raise()
        ends = StepTable({peer: trace.events for peer, trace in done.traces.items()}).ends()
        return mean_step(ends, steps)

    def left(self, case: Case) -> float:
        """The step time of `case` as a fraction of the unchanged run's, both replayed by the same method.

        Raises:
            ShoalError: the case cannot be simulated.
        """
        if not case.same and self._by_name is None:
            self._by_name = self(replace(self.as_it_was, same=False))
        before = self.step_s if case.same else self._by_name
        assert before is not None
        return self(case) / before

    def _durations_of(self, peer: Peer) -> Mapping[Key, Sequence[float]]:
        """The durations of `peer`'s computations, from the replay's first step on."""
        ends = self.recorded.ends[peer]
        durations = defaultdict[Key, list[float]](list)
        since = ends.get(self.recorded.first - 1, 0.0)
        for span in sorted(self.recorded.spans[peer], key=lambda s: s.start):
            if span.start >= since and span.lane not in ("send", "wait"):
                durations[span.lane, span.name].append(span.stop - span.start)
        if self.recorded.prepared.job.data.pack == DYNAMIC:
            return durations | self._as_planned_passes(peer, since)
        return durations

    def _as_planned_passes(self, peer: Peer, since: float) -> dict[Key, list[float]]:
        """The durations of `peer`'s passes, with as many in each step as a replay computes. The number of real ones
        depends on the lengths of the step's records."""
        plan = self.recorded.prepared.plan
        if plan.pooled or peer not in plan.peers:
            return {}
        micro = plan.micro or self.recorded.prepared.job.batch.micro
        count = max(1, -(-plan.route_of(peer).share // micro)) * len(plan.segments_of(peer))
        ends = sorted(self.recorded.ends[peer].values())
        by_step = defaultdict[tuple[Key, int], list[float]](list)
        for span in sorted(self.recorded.spans[peer], key=lambda s: s.start):
            if span.start >= since and span.lane == "compute" and span.name.startswith(("forward", "backward")):
                by_step[(span.lane, span.name), bisect_left(ends, span.stop)].append(span.stop - span.start)
        passes = defaultdict[Key, list[float]](list)
        for (key, _), seconds in by_step.items():
            passes[key] += seconds if len(seconds) == count else [sum(seconds) / count] * count
        return passes

    def _pace_of(self, peer: Peer, key: Key) -> float:
        """`pace`, also for a computation that the run did not have, such as one half of a split backward pass.

        It gets the pace of those most like it. Its predicted time would credit the change with a faster device.
        """
        if (peer, key) not in self._paces:
            lane = key[0]
            stem = key[1].partition("-")[0]
            in_lane = {name: sums for (who, (at, name)), sums in self._sums.items() if who == peer and at == lane}
            alike = [sums for name, sums in in_lane.items() if name.partition("-")[0] == stem] or in_lane.values()
            measured = sum(sums[0] for sums in alike if sums[1])
            predicted = sum(sums[1] for sums in alike)
            self._paces[peer, key] = measured / predicted if predicted else 1.0
        return self._paces[peer, key]

    def _paced(self, peer: Peer, case: Case) -> Callable[[Seconds], Seconds]:
        durations = self._durations.get(peer, {})
        faster = case.faster.get(peer, 1.0)
        counts = defaultdict[Key, int](int)

        def pace(seconds: Seconds) -> Seconds:
            def one_by_one(work: Work, start: float) -> float:
                key = (work.lane, work.label)
                predicted = seconds(work, start)
                known = durations.get(key)
                n = counts[key]
                counts[key] += 1
                if not known:
                    return predicted / faster
                measured = known[n] if n < len(known) else fmean(known)
                sums = self._sums[peer, key]
                sums[0] += measured
                sums[1] += predicted
                return measured / faster

            def by_name(work: Work, start: float) -> float:
                return seconds(work, start) * self._pace_of(peer, (work.lane, work.label)) / faster

            lasts = one_by_one if case.same else by_name
            return lambda work, start: lasts(work, start) + self._handling.computation_s

        return pace


def _delayed(cluster: Cluster, later_s: float) -> Cluster:
    """`cluster` with `later_s` added to each link's latency."""
    links = {pair: replace(link, latency_s=link.latency_s + later_s) for pair, link in cluster.links.items()}
    return replace(cluster, links=links)


def _with_measured_links(cluster: Cluster, transfers: Iterable[Transfer]) -> Cluster:
    """`cluster` with the latencies and bandwidths that the awaited messages show.

    A link without such messages takes the figures of the reverse direction, or else stays unchanged.
    """
    seen: dict[str, list[Timed]] = defaultdict(list)
    for t in transfers:
        if t.arrived is not None and t.source != t.target:
            seen[cluster.link(t.source, t.target).pipe].append((t.start, max(t.start, t.arrived), t.nbytes))
    links = {}
    for (a, b), link in cluster.links.items():
        back = cluster.links.get((b, a), link)
        messages = seen.get(link.pipe) or seen.get(back.pipe)
        links[a, b] = _measured(link, messages) if messages else link
    hosts = dict(cluster.hosts)
    for (a, b), link in links.items():
        rate = link.bandwidth_bytes_per_s
        if a != b and link != cluster.links[a, b]:  # the uplink and downlink carried at least this rate
            hosts[a] = replace(hosts[a], up_bytes_per_s=max(hosts[a].up_bytes_per_s, rate))
            hosts[b] = replace(hosts[b], down_bytes_per_s=max(hosts[b].down_bytes_per_s, rate))
    return replace(cluster, links=links, hosts=hosts)


def _measured(link: Link, messages: Sequence[Timed]) -> Link:
    """Latency is the time of the fastest small message. Bandwidth is bytes over the time in which the link was busy,
    so that messages that queue or share it count once."""
    largest = max(nbytes for *_, nbytes in messages)
    fastest = min(stop - start for start, stop, _ in messages)
    shows_latency = any(nbytes <= SMALL * largest for *_, nbytes in messages)
    assumed = link.latency_s if link.latency_s < fastest else fastest / 2.0
    latency = fastest if shows_latency else assumed
    large = [each for each in messages if each[2] > SMALL * largest]
    busy = length(union((start + latency, stop) for start, stop, _ in large))
    rate = sum(nbytes for *_, nbytes in large) / max(busy, INSTANT_S)
    return replace(link, latency_s=latency, bandwidth_bytes_per_s=rate or link.bandwidth_bytes_per_s, jitter_s=0.0)
