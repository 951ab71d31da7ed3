"""The membership epochs of an elastic run, and the plan, cluster and logs of each.

Every member begins an epoch by logging a marker: ``epoch`` in a pooled run, whose plans and clusters are stored in
``epochs/NNNN/``, and ``synchronisation`` in a data-parallel run, whose plan follows from the marker. Members on other
machines send the logs of their last steps when the run ends; those may lack the marker.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

from shoal import cluster as clusters
from shoal.cluster import Cluster
from shoal.cluster.local import NETWORK
from shoal.core.plan import Plan
from shoal.core.world import Link, Members, Peer
from shoal.elastic.replicas.tuning import is_adaptive
from shoal.elastic.stages.machines import PoolMachine, cluster_of
from shoal.elastic.stages.placement import Placement, layers_of
from shoal.errors import UserError
from shoal.preparation.prepare import Prepared
from shoal.processes.log_reader import Logs
from shoal.runtime.loop.replanning import remaining
from shoal.runtime.worker import RunFolder
from shoal.utils.registry import Chosen
from shoal.utils.text import names
from shoal.utils.trace import Event, Span

MARKERS = {"epoch": "peers", "synchronisation": "shares"}
"""Kind of event → its field that names the members."""

LEAST_STEPS = 5
"""A shorter epoch is not analysed if there is a longer one before it."""


@dataclass(frozen=True, kw_only=True)
class Epoch:
    """Steps with the same members and plan.

    Args:
        marker: as the first worker in the folder logged it.
        steps: that workers in the folder have logged in it.
    """

    folder: RunFolder
    marker: Event
    steps: range

    @property
    def members(self) -> tuple[Peer, ...]:
        """Without the spares of a pooled run."""
        return tuple(sorted(self.marker.fields[MARKERS[self.marker.kind]]))

    @property
    def number(self) -> int | None:
        """Only pooled runs number their epochs."""
        return self.marker.fields.get("number")

    @cached_property
    def placement(self) -> Placement | None:
        """The stored plan and measured cluster of a pooled run's epoch; None if they are missing."""
        if self.number is not None:
            stored = RunFolder(self.folder.epochs / f"{self.number:04d}")
            with suppress(OSError, ValueError, LookupError, TypeError, UserError):
                return Placement(Plan.from_json(stored.plan.read_text(encoding="utf-8")), clusters.load(stored.cluster))
        return None

    @property
    def layers(self) -> dict[Peer, str]:
        """Member → the layers that it holds; empty without a `placement`."""
        plan = self.placement and self.placement.plan
        return {peer: layers_of(plan, peer) for peer in plan.peers} if plan else {}

    @property
    def spares(self) -> list[Peer]:
        return [peer for peer in self.placement.cluster.peers if peer not in self.members] if self.placement else []

    def to_json(self) -> dict[str, Any]:
        known = {"number": self.number, "first_step": self.steps.start, "members": list(self.members)}
        return known | {"layers": self.layers, "spares": self.spares}


@dataclass(frozen=True, slots=True, kw_only=True)
class Excerpt:
    """The logs of steps that ran with one plan. `since`: from when each worker's spans are complete."""

    prepared: Prepared
    events: Mapping[Peer, Sequence[Event]]
    spans: Mapping[Peer, Sequence[Span]]
    since: Mapping[Peer, float]


def epochs_of(logs: Logs) -> list[Epoch]:
    """The epochs in which the workers of `logs` were members or spares, oldest first; none under fixed membership."""
    found: dict[object, Epoch] = {}
    for events in logs.events.values():
        for marker, part, _ in split(events):
            if marker is not None:
                first = marker.fields["step"]
                stop = max((event.fields["step"] + 1 for event in part if event.kind == "step"), default=first)
                known = found.get(_key(marker)) or Epoch(folder=logs.folder, marker=marker, steps=range(first, first))
                found[_key(marker)] = replace(known, steps=range(first, max(stop, known.steps.stop)))
    return sorted(found.values(), key=lambda epoch: epoch.marker.at)


def last_trained(epochs: Sequence[Epoch], logs: Logs) -> Epoch | None:
    """The last epoch with enough steps to analyse. A spare does not know how many steps an epoch had."""
    long = [epoch for epoch in epochs if len(epoch.steps) >= LEAST_STEPS or not {*epoch.members} & {*logs.peers}]
    return next(reversed(long or epochs), None)


def waiting_for(logs: Logs) -> str:
    """Why the members of a pooled run are not training; empty if they are."""
    changes = (event for events in logs.events.values() for event in events if event.kind in ("epoch", "waiting"))
    last = max(changes, key=lambda event: event.at, default=None)
    return "" if last is None else str(last.fields.get("why", ""))


def excerpt_of(epoch: Epoch, logs: Logs) -> Excerpt:
    """All members' logs of `epoch`, with its plan and cluster.

    Raises:
        UserError: the folder lacks some of them.
    """
    remote = Logs(logs.folder, peers=[peer for peer in epoch.members if peer not in logs.peers])
    events, spans, since = {}, {}, {}
    for peer in epoch.members:
        source = logs if peer in logs.peers else remote
        parts = [*split(source.events[peer])]
        marked = [part for part in parts if part[0] is not None and _key(part[0]) == _key(epoch.marker)]
        marker, part, end = marked[-1] if marked else parts[0]
        begin = -math.inf if marker is None else marker.at
        inside = [span for span in source.spans[peer] if begin <= span.start < end]
        if inside and any(event.kind == "step" and event.fields["step"] >= epoch.steps.start for event in part):
            events[peer], spans[peer] = part, inside
            since[peer] = max(source.since[peer], min(span.stop for span in inside))
    if missing := [peer for peer in epoch.members if peer not in events]:
        problem = f"this folder has no logs of {names(missing)} from step {epoch.steps.start} on"
        raise UserError(
            problem, file=str(logs.folder.root), hint="members send each other their logs when the run ends"
        )
    return Excerpt(
        prepared=_prepared(epoch, logs, {**logs.events, **remote.events}), events=events, spans=spans, since=since
    )


def split(events: Sequence[Event]) -> Iterator[tuple[Event | None, list[Event], float]]:
    """A worker's log by epoch: (marker, events, when the next epoch began). The first part has no marker."""
    marker, part = None, list[Event]()
    for event in events:
        if event.kind in MARKERS:
            yield marker, part, event.at
            marker, part = event, []
        part.append(event)
    yield marker, part, math.inf


def with_shares(plan: Plan, shares: Mapping[Peer, int], mixing: Chosen | None) -> Plan:
    """A data-parallel `plan` for members with these samples per step, and with `mixing` unless that is None."""
    plan = remaining(plan, Members(0, tuple(sorted(shares))))
    routes = tuple(replace(route, share=shares[route.name]) for route in plan.routes)
    sync = tuple(replace(each, mixing=mixing or each.mixing) for each in plan.sync)
    return replace(plan, routes=routes, sync=sync, prediction=None)


def _key(marker: Event) -> object:
    """Identifies an epoch across the members' logs."""
    return marker.fields.get("number"), marker.fields["step"], *sorted(marker.fields[MARKERS[marker.kind]])


def _prepared(epoch: Epoch, logs: Logs, events: Mapping[Peer, Sequence[Event]]) -> Prepared:
    """The run with the plan and cluster of `epoch`."""
    run, fields = logs.prepared, epoch.marker.fields
    if epoch.number is not None:
        if epoch.placement is None:
            problem = f"the plan or cluster in epochs/{epoch.number:04d} is missing or unreadable"
            raise UserError(problem, file=str(logs.folder.root), hint="try the folder of another member")
        return replace(run, plan=epoch.placement.plan, cluster=epoch.placement.cluster)
    plan = with_shares(run.plan, fields["shares"], fields["mixing"] if is_adaptive(run.job) else None)
    cluster = _measured_cluster(run.cluster, epoch.members, events) if logs.open else run.cluster
    return replace(run, plan=plan, cluster=cluster)


def _measured_cluster(own: Cluster, members: Sequence[Peer], events: Mapping[Peer, Sequence[Event]]) -> Cluster:
    """The members with the links that they measured.

    A remote device is described like this machine's first, since a replay takes durations from the spans. An unmeasured
    link is taken from the reverse direction or assumed; a replay that does not match measures it from the messages.
    """
    links = {
        (peer, event.fields["to"]): Link(event.fields["latency_s"], event.fields["bandwidth_bytes_per_s"])
        for peer, log in events.items()
        for event in log
        if event.kind == "link"
    }
    assumed = Link(NETWORK.latency_s, NETWORK.bandwidth_bytes_per_s)

    def machine(peer: Peer) -> PoolMachine:
        described = own if peer in own.peers else replace(own, devices=(replace(own.devices[0], name=peer),))
        others = [other for other in members if other not in described.peers]
        return PoolMachine.of(
            described, peer, {to: links.get((peer, to)) or links.get((to, peer), assumed) for to in others}
        )

    return cluster_of({peer: machine(peer) for peer in members})
