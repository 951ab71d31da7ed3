"""The fluid model's paths in arrays, for times when every flow that ends changes the rates of hundreds of others."""

from __future__ import annotations

import math
from collections.abc import Iterable

import numpy as np

from shoal.core.network.maxmin import fill_arrays
from shoal.core.network.paths import Path, Resource

MOST_CROSSED = 3
"""An uplink, a pipe and a downlink."""
SERVED, RATE, MARK, COUNT, CAP = FIELDS = range(5)


class PathTable:
    """Paths in use, one column each. A path's own `served`, `since` and `rate` are out of date until it is taken out.

    Take a path out before changing it, and pass it to the next `share`.
    """

    def __init__(self) -> None:
        self.first_end = math.inf
        """When the next flow will end."""
        self.is_stale = False
        """A path has been taken out since the last `share`."""
        self._paths: list[Path] = []
        self._columns: dict[Path, int] = {}
        self._watched: dict[Path, None] = {}
        self._first: list[Path] = []
        self._since = 0.0
        self._state = np.zeros((len(FIELDS), 1))
        self._crossed = np.zeros((MOST_CROSSED, 1), dtype=np.intp)
        self._resources: dict[Resource, int] = {}
        self._capacities = np.array([math.inf])  # the first pads `_crossed`

    def __len__(self) -> int:
        return len(self._paths)

    def __contains__(self, path: Path) -> bool:
        return path in self._columns

    def share(self, paths: Iterable[Path], now: float) -> None:
        """Add `paths`, whose `served` is that of `now`, and recompute all rates and ends."""
        if now > self._since:
            self._state[SERVED, : len(self)] += self._state[RATE, : len(self)] * (now - self._since)
        self._since = now
        for path in paths:
            self._add(path)
        served, rates, marks, counts, caps = self._state[:, : len(self)]
        rates[:] = fill_arrays(self._capacities, counts, caps, self._crossed[:, : len(self)])
        waits = np.divide(np.maximum(marks - served, 0.0), rates, out=np.full(len(self), math.inf), where=rates > 0.0)
        ends = now + waits
        self.first_end = float(ends.min())
        self._first = [self._paths[column] for column in np.flatnonzero(ends == self.first_end)]
        self.is_stale = False
        for path in self._watched:
            for flow, watcher in path.watchers.items():
                watcher(flow, self._state.item(RATE, self._columns[path]))

    def take(self, path: Path) -> Path:
        """Remove `path`, and give it its state at the last `share`."""
        column = self._columns[path]
        path.served = self._state.item(SERVED, column)
        path.rate = self._state.item(RATE, column)
        path.since = self._since
        self._state[:, column] = self._state[:, len(self) - 1]
        self._crossed[:, column] = self._crossed[:, len(self) - 1]
        self._paths[column] = self._paths[-1]
        self._columns[self._paths.pop()] = column
        del self._columns[path]
        self._watched.pop(path, None)
        self.is_stale = True
        return path

    def take_first(self) -> list[Path]:
        """`take` the paths with a flow that ends at `first_end`."""
        return [self.take(path) for path in self._first]

    def take_all(self) -> list[Path]:
        return [self.take(path) for path in self._paths[::-1]]

    def write_rates(self) -> None:
        """Bring each path's own `rate` up to date."""
        for path, column in self._columns.items():
            path.rate = self._state.item(RATE, column)

    def _add(self, path: Path) -> None:
        column = len(self)
        if column == self._state.shape[1]:
            self._state = np.tile(self._state, 2)
            self._crossed = np.tile(self._crossed, 2)
        padding = [0] * (MOST_CROSSED - len(path.resources))
        self._crossed[:, column] = [*map(self._index, path.resources), *padding]
        self._state[:, column] = path.served, 0.0, path.flows[0][0], len(path.flows), path.cap
        self._paths.append(path)
        self._columns[path] = column
        if path.watchers:
            self._watched[path] = None

    def _index(self, resource: Resource) -> int:
        if resource not in self._resources:
            self._resources[resource] = len(self._capacities)
            self._capacities = np.append(self._capacities, resource.capacity)
        return self._resources[resource]
