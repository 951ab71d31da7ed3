"""The fluid network model: transfers are continuous flows that share the resources on their path max-min fairly.

A transfer between two hosts crosses the source's uplink, the link's pipe and the destination's downlink; within a host
it crosses only that host's own link. It ends when its last byte has left; the caller adds the latency. Flows on the
same path get equal rates, so a path counts the bytes served to each, and a flow ends when that count reaches its mark.

When a flow starts or ends, rates are recomputed only for paths connected to it through *contended* resources. A
resource is contended if the paths that cross it could demand more than its capacity (each at most its bottleneck's); in
real clusters most are not. Rates are computed lazily, once per instant, when the next completion is asked for.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Iterable
from dataclasses import dataclass, field

from shoal.cluster import Cluster
from shoal.core.network.interface import Most, Watcher
from shoal.core.network.maxmin import fill
from shoal.core.network.underlay import ways

_ROUNDING = 1e-9  # relative; demand is a running sum


@dataclass(slots=True, eq=False)
class _Resource:
    capacity: float
    demand: float = 0.0  # the most that the paths in use could demand
    contended: bool = False
    paths: dict[_Path, None] = field(default_factory=dict)  # in use, in the order in which they came into use

    def enter(self, path: _Path) -> None:
        self.paths[path] = None
        self.demand += path.cap
        self.contended = self.demand > self.capacity * (1.0 + _ROUNDING)

    def leave(self, path: _Path) -> None:
        del self.paths[path]
        self.demand = self.demand - path.cap if self.paths else 0.0
        self.contended = self.demand > self.capacity * (1.0 + _ROUNDING)


@dataclass(slots=True, eq=False)
class _Path:
    """The path from one host to another, or within one.

    Each of its flows had sent `served` bytes at time `since` and sends at `rate` from then on; the first ends at `end`.
    """

    resources: tuple[_Resource, ...]
    latency: float
    jitter: float
    between: tuple[str, str]  # devices, one on each of its hosts
    full: float = field(init=False)  # its capacity in bytes/s
    cap: float = field(init=False)  # the same, after `limit`
    flows: list[tuple[float, int]] = field(default_factory=list)  # heap of (mark on `served`, flow)
    served: float = 0.0
    since: float = 0.0
    rate: float = 0.0
    end: float = math.inf
    component: _Component | None = None
    watchers: dict[int, Watcher] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.cap = self.full = min((r.capacity for r in self.resources), default=math.inf)


@dataclass(slots=True, eq=False)
class _Component:
    """Paths that share contended resources, or a single path that shares none. Their rates are computed together."""

    paths: list[_Path]
    current: bool = True  # until the rate of one of them is recomputed


class FluidNetwork:
    """A `Network` of continuous flows. The times passed in must not decrease.

    Flows are numbered by the caller; larger means later. All results are in ascending order of flows.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self._resources: dict[str, _Resource] = {}
        self._paths: dict[tuple[str, ...], _Path] = {}
        self._of_pair: dict[tuple[str, str], _Path] = {}
        self._path_of: dict[int, _Path] = {}
        self._most: Most | None = None
        self._changed: dict[_Path, None] = {}  # paths whose flows have changed since rates were computed
        self._freed: dict[_Resource, None] = {}  # contended resources that a path has left
        self._now = 0.0
        self._next: list[tuple[float, int, _Component]] = []  # heap of (when its first flow ends, number, component)
        self._computed = 0

    def __len__(self) -> int:
        """The number of active flows."""
        return len(self._path_of)

    def latency(self, src: str, dst: str) -> float:
        """Seconds from the moment the last byte leaves device `src` until it is at device `dst`."""
        return self._path(src, dst).latency

    def jitter(self, src: str, dst: str) -> float:
        """Standard deviation of that latency, from message to message."""
        return self._path(src, dst).jitter

    def bandwidth(self, src: str, dst: str) -> float:
        """Bytes/s of a transfer from `src` to `dst` without competing flows or a `limit`."""
        return self._path(src, dst).full

    def start(self, flow: int, src: str, dst: str, nbytes: float, now: float, watcher: Watcher | None = None) -> None:
        """Flow number `flow` of `nbytes` starts at time `now`. An empty one ends at once."""
        self._move(now)
        path = self._path(src, dst)
        self._update_served(path)
        if not path.flows:
            path.served = 0.0
            for resource in path.resources:
                resource.enter(path)
        heapq.heappush(path.flows, (path.served + nbytes, flow))
        self._path_of[flow] = path
        if watcher is not None:
            path.watchers[flow] = watcher
        self._changed[path] = None

    def cancel(self, flows: Iterable[int], now: float) -> None:
        """Abort these flows; finished ones are ignored."""
        self._move(now)
        for flow in flows:
            path = self._path_of.pop(flow, None)
            if path is not None:
                self._update_served(path)
                path.flows = [entry for entry in path.flows if entry[1] != flow]
                heapq.heapify(path.flows)
                path.watchers.pop(flow, None)
                self._touch(path)

    def limit(self, most: Most | None, now: float) -> None:
        """From `now` on, cap each path at `most` of its endpoints; at 0 its flows stall.

        Devices on the same two hosts share a path, and `most` is called for one pair of them.
        """
        self._move(now)
        self._most = most
        for path in tuple(self._paths.values()):
            cap = self._allowed(path)
            if cap == path.cap:
                continue
            if not path.flows:
                path.cap = cap
                continue
            self._update_served(path)
            self._leave(path)
            path.cap = cap
            for resource in path.resources:
                resource.enter(path)
            self._changed[path] = None

    def next_completion(self, until: float = math.inf) -> float:
        """When the next flow will end if none is added, or infinity, whatever `until` is."""
        if self._changed or self._freed:
            self._share()
        while self._next and not self._next[0][2].current:
            heapq.heappop(self._next)
        return self._next[0][0] if self._next else math.inf

    def advance(self, now: float) -> list[int]:
        """Let time pass until `now`; returns the flows that have ended by then.

        Flows end one instant after another, and rates change in between, so `now` may lie beyond several completions.
        """
        ended: list[int] = []
        while (at := self.next_completion()) <= now:
            self._now = at
            while self._next and self._next[0][0] == at:
                component = heapq.heappop(self._next)[2]
                if component.current:
                    for path in component.paths:
                        if path.end == at:
                            self._finish(path, ended)
        self._now = now
        ended.sort()
        return ended

    def left(self, flow: int, now: float) -> float:
        """The unsent bytes of an active flow."""
        self._move(now)
        path = self._path_of[flow]
        self._update_served(path)
        return max(0.0, next(mark for mark, number in path.flows if number == flow) - path.served)

    def rates(self) -> dict[int, float]:
        """Bytes/s of each active flow."""
        self.next_completion()
        return {flow: self._path_of[flow].rate for flow in sorted(self._path_of)}

    def crossing(self) -> dict[str, tuple[float, list[int]]]:
        """Resources in use: name → (capacity in bytes/s, flows that cross it)."""
        return {
            name: (resource.capacity, sorted(flow for path in resource.paths for _, flow in path.flows))
            for name, resource in sorted(self._resources.items())
            if resource.paths
        }

    # ------------------------------------------------------------------------------------------------ paths

    def _path(self, src: str, dst: str) -> _Path:
        path = self._of_pair.get((src, dst))
        if path is None:
            link = self.cluster.link(src, dst)
            crossed = ways(self.cluster, src, dst)
            key = (*crossed, self.cluster.host_of(src).name, self.cluster.host_of(dst).name)
            if key not in self._paths:
                shared = [self._resources.setdefault(name, _Resource(rate)) for name, rate in crossed.items()]
                self._paths[key] = _Path(tuple(shared), link.latency_s, link.jitter_s, (src, dst))
                self._paths[key].cap = self._allowed(self._paths[key])
            path = self._of_pair[src, dst] = self._paths[key]
        return path

    def _allowed(self, path: _Path) -> float:
        return path.full if self._most is None else min(path.full, self._most(*path.between))

    # ------------------------------------------------------------------------------------------------- time

    def _move(self, now: float) -> None:
        """Move the clock to `now`, before which no flow may end."""
        if now > self._now:
            if self.next_completion() < now:
                raise ValueError(f"a transfer ends at {self._next[0][0]} s: advance to {now} s before changing flows")
            self._now = now

    def _update_served(self, path: _Path) -> None:
        """Count what `path` has served until now."""
        if path.flows and self._now > path.since:
            path.served += path.rate * (self._now - path.since)
        path.since = self._now

    def _finish(self, path: _Path, ended: list[int]) -> None:
        """End the first flow of `path`, and all with the same mark."""
        path.served, path.since = path.flows[0][0], self._now
        while path.flows and path.flows[0][0] <= path.served:
            flow = heapq.heappop(path.flows)[1]
            del self._path_of[flow]
            path.watchers.pop(flow, None)
            ended.append(flow)
        self._touch(path)

    def _touch(self, path: _Path) -> None:
        """Update `path` after it has lost flows."""
        if path.flows:
            self._changed[path] = None
            return
        self._changed.pop(path, None)
        if path.component is not None:
            path.component.current = False
            path.component = None
        path.rate = 0.0
        self._leave(path)

    def _leave(self, path: _Path) -> None:
        """Withdraw the demand of `path`, so that others may get more."""
        for resource in path.resources:
            if resource.contended:
                self._freed[resource] = None
            resource.leave(path)

    # ------------------------------------------------------------------------------------------------ rates

    def _share(self) -> None:
        """Recompute the rates of all affected paths, component by component."""
        seen: set[_Path] = set()
        for path in self._changed:
            if path not in seen:
                self._share_component(path, seen)
        for resource in self._freed:  # the remaining paths may lie in several components
            for path in resource.paths:
                if path not in seen:
                    self._share_component(path, seen)
        self._changed.clear()
        self._freed.clear()

    def _share_component(self, first: _Path, seen: set[_Path]) -> None:
        """Compute the rates of all paths that contended resources connect to `first`."""
        seen.add(first)
        paths = [first]
        index: dict[_Resource, int] = {}
        streams: list[tuple[int, float, list[int]]] = []
        for path in paths:  # grows as it goes
            crossed: list[int] = []
            for resource in path.resources:
                if resource.contended:
                    if resource not in index:
                        index[resource] = len(index)
                        fresh = [other for other in resource.paths if other not in seen]
                        seen.update(fresh)
                        paths += fresh
                    crossed.append(index[resource])
            streams.append((len(path.flows), path.cap, crossed))
        if index:
            rates = fill([resource.capacity for resource in index], streams)
        else:
            rates = [first.cap / len(first.flows)]
        component = _Component(paths)
        for path, rate in zip(paths, rates, strict=True):
            if path.component is not None:
                path.component.current = False
            path.component = component
            self._flow_at(path, rate)
        self._computed += 1
        heapq.heappush(self._next, (min(path.end for path in paths), self._computed, component))

    def _flow_at(self, path: _Path, rate: float) -> None:
        """From now on each flow of `path` gets `rate`; predict when its first one ends."""
        now = self._now
        self._update_served(path)
        path.rate = rate
        left = path.flows[0][0] - path.served
        if rate == 0.0:
            path.end = math.inf
        else:
            path.end = now if left <= 0.0 or rate == math.inf else now + left / rate
        for flow, watcher in path.watchers.items():
            watcher(flow, rate)
