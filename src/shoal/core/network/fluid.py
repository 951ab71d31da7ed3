"""The fluid network model: transfers are continuous flows that share the resources on their path max-min fairly.

A transfer between two hosts crosses the source's uplink, the link's pipe and the destination's downlink; within a host
it crosses only that host's own link. It ends when its last byte has left; the caller adds the latency. Flows on the
same path get equal rates, so a path counts the bytes served to each, and a flow ends when that count reaches its mark.

When a flow starts or ends, rates are recomputed only for paths connected to it through *contended* resources. A
resource is contended if the paths that cross it could demand more than its capacity (each at most its bottleneck's); in
real clusters most are not. Rates are computed lazily, once per instant, when the next completion is asked for.
While a component is large, as when all members send to each other, a `PathTable` computes all rates at once instead.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Iterable, Iterator
from itertools import chain

from shoal.cluster import Cluster
from shoal.core.network.interface import Most, Watcher
from shoal.core.network.maxmin import fill
from shoal.core.network.path_table import PathTable
from shoal.core.network.paths import Component, Path, Resource
from shoal.core.network.underlay import ways

LARGE_COMPONENT = 128
"""From so many paths on, arrays compute rates faster than loops. They are kept until half as many paths are in use."""


class FluidNetwork:
    """A `Network` of continuous flows. The times passed in must not decrease.

    Flows are numbered by the caller; larger means later. All results are in ascending order of flows.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self._resources: dict[str, Resource] = {}
        self._paths: dict[tuple[str, ...], Path] = {}
        self._of_pair: dict[tuple[str, str], Path] = {}
        self._path_of: dict[int, Path] = {}
        self._most: Most | None = None
        self._changed: dict[Path, None] = {}  # paths whose flows have changed since rates were computed
        self._freed: dict[Resource, None] = {}  # contended resources that a path has left
        self._now = 0.0
        self._next: list[tuple[float, int, Component]] = []  # heap of (when its first flow ends, number, component)
        self._computed = 0
        self._table: PathTable | None = None  # replaces the components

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
        if self._table is not None and (self._changed or self._table.is_stale):
            self._share_table(self._table)
        if self._changed or self._freed:
            self._share()
        if self._table is not None:
            return self._table.first_end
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
            for path in self._ending_paths():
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
        if self._table is not None:
            self._table.write_rates()
        return {flow: self._path_of[flow].rate for flow in sorted(self._path_of)}

    # ------------------------------------------------------------------------------------------------ paths

    def _path(self, src: str, dst: str) -> Path:
        path = self._of_pair.get((src, dst))
        if path is None:
            link = self.cluster.link(src, dst)
            crossed = ways(self.cluster, src, dst)
            key = (*crossed, self.cluster.host_of(src).name, self.cluster.host_of(dst).name)
            if key not in self._paths:
                shared = [self._resources.setdefault(name, Resource(rate)) for name, rate in crossed.items()]
                self._paths[key] = Path(tuple(shared), link.latency_s, link.jitter_s, (src, dst))
                self._paths[key].cap = self._allowed(self._paths[key])
            path = self._of_pair[src, dst] = self._paths[key]
        return path

    def _allowed(self, path: Path) -> float:
        return path.full if self._most is None else min(path.full, self._most(*path.between))

    # ------------------------------------------------------------------------------------------------- time

    def _move(self, now: float) -> None:
        """Move the clock to `now`, before which no flow may end."""
        if now > self._now:
            if (end := self.next_completion()) < now:
                raise ValueError(f"a transfer ends at {end} s: advance to {now} s before changing flows")
            self._now = now

    def _ending_paths(self) -> Iterator[Path]:
        """The paths whose first flow ends now. The caller finishes each before it takes the next."""
        if self._table is not None:
            yield from self._table.take_first()
        while self._next and self._next[0][0] == self._now:
            component = heapq.heappop(self._next)[2]
            if component.current:
                yield from (path for path in component.paths if path.end == self._now)

    def _update_served(self, path: Path) -> None:
        """Count what `path` has served until now."""
        if self._table is not None and path in self._table:
            self._table.take(path)
            self._changed[path] = None
        if path.flows and self._now > path.since:
            path.served += path.rate * (self._now - path.since)
        path.since = self._now

    def _finish(self, path: Path, ended: list[int]) -> None:
        """End the first flow of `path`, and all with the same mark."""
        path.served, path.since = path.flows[0][0], self._now
        while path.flows and path.flows[0][0] <= path.served:
            flow = heapq.heappop(path.flows)[1]
            del self._path_of[flow]
            path.watchers.pop(flow, None)
            ended.append(flow)
        self._touch(path)

    def _touch(self, path: Path) -> None:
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

    def _leave(self, path: Path) -> None:
        """Withdraw the demand of `path`, so that others may get more."""
        for resource in path.resources:
            if resource.contended:
                self._freed[resource] = None
            resource.leave(path)

    # ------------------------------------------------------------------------------------------------ rates

    def _share(self) -> None:
        """Recompute the rates of all affected paths, component by component."""
        seen: set[Path] = set()
        remaining = (path for resource in self._freed for path in resource.paths)  # may lie in several components
        sizes = [self._share_component(path, seen) for path in chain(self._changed, remaining) if path not in seen]
        self._changed.clear()
        self._freed.clear()
        if max(sizes, default=0) >= LARGE_COMPONENT:
            self._begin_table()

    def _begin_table(self) -> None:
        self._next.clear()
        self._changed = dict.fromkeys(self._path_of.values())
        for path in self._changed:
            self._update_served(path)
        self._table = PathTable()
        self._share_table(self._table)

    def _share_table(self, table: PathTable) -> None:
        """Recompute all rates, or leave them to components if few paths are in use."""
        if 2 * (len(table) + len(self._changed)) < LARGE_COMPONENT:
            self._changed.update(dict.fromkeys(table.take_all()))
            self._table = None
            return
        table.share(self._changed, self._now)
        self._changed.clear()
        self._freed.clear()

    def _share_component(self, first: Path, seen: set[Path]) -> int:
        """Compute the rates of all paths that contended resources connect to `first`, and return their number."""
        seen.add(first)
        paths = [first]
        index: dict[Resource, int] = {}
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
        component = Component(paths)
        for path, rate in zip(paths, rates, strict=True):
            if path.component is not None:
                path.component.current = False
            path.component = component
            self._flow_at(path, rate)
        self._computed += 1
        heapq.heappush(self._next, (min(path.end for path in paths), self._computed, component))
        return len(paths)

    def _flow_at(self, path: Path, rate: float) -> None:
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
