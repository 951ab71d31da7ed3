"""The state of the fluid model: paths, the resources that they cross, and the components that those connect."""

from __future__ import annotations

import math
from dataclasses import dataclass, field

from shoal.core.network.interface import Watcher

_ROUNDING = 1e-9  # relative; demand is a running sum


@dataclass(slots=True, eq=False)
class Resource:
    """An uplink, a downlink or a pipe."""

    capacity: float
    demand: float = 0.0  # the most that the paths in use could demand
    contended: bool = False
    paths: dict[Path, None] = field(default_factory=dict)  # in use, in the order in which they came into use

    def enter(self, path: Path) -> None:
        self.paths[path] = None
        self.demand += path.cap
        self.contended = self.demand > self.capacity * (1.0 + _ROUNDING)

    def leave(self, path: Path) -> None:
        del self.paths[path]
        self.demand = self.demand - path.cap if self.paths else 0.0
        self.contended = self.demand > self.capacity * (1.0 + _ROUNDING)


@dataclass(slots=True, eq=False)
class Path:
    """The path from one host to another, or within one.

    Each of its flows had sent `served` bytes at time `since` and sends at `rate` from then on; the first ends at `end`.
    """

    resources: tuple[Resource, ...]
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
    component: Component | None = None
    watchers: dict[int, Watcher] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.cap = self.full = min((r.capacity for r in self.resources), default=math.inf)


@dataclass(slots=True, eq=False)
class Component:
    """Paths that share contended resources, or a single path that shares none. Their rates are computed together."""

    paths: list[Path]
    current: bool = True  # until the rate of one of them is recomputed
