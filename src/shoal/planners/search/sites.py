"""The parts of a cluster that may be faster by themselves: its devices, its hosts and its islands."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import permutations

from shoal.cluster import Cluster, Device
from shoal.planners._protocol import Problem
from shoal.planners.costs.chain import Chain
from shoal.planners.costs.links import LinkCost, LinkCosts


@dataclass(frozen=True)
class _Site:
    """`devices` are sorted by their `_merits`, the best first."""

    devices: Sequence[Device]
    cluster: Cluster

    @cached_property
    def _links(self) -> list[LinkCost]:
        """One for each pair of hosts, and one within each host."""
        by_host: dict[str, list[str]] = {}
        for device in self.devices:
            by_host.setdefault(device.host, []).append(device.name)
        between = permutations([names[0] for names in by_host.values()], 2)
        within = [(names[0], names[1]) for names in by_host.values() if len(names) > 1]
        wires = LinkCosts(self.cluster)
        return [wires.way(*pair) for pair in (*between, *within)]

    def dominates(self, other: _Site) -> bool:
        """Whether it could run every plan of `other` at least as fast."""
        if len(self.devices) < len(other.devices):
            return False
        for own, its in zip(self.devices, other.devices, strict=False):
            merits = zip(_merits(own, self.cluster), _merits(its, self.cluster), strict=True)
            if own.kind != its.kind or any(mine < theirs for mine, theirs in merits):
                return False
        if len(other.devices) == 1:
            return True
        is_wider = min(link.rate for link in self._links) >= max(link.rate for link in other._links)
        return is_wider and max(link.latency_s for link in self._links) <= min(link.latency_s for link in other._links)


def single_devices(problem: Problem) -> list[Cluster]:
    """A cluster for each device that no other surpasses, the fastest first."""
    return _leading(problem, [[device] for device in problem.cluster.devices])


def sites(problem: Problem) -> list[Cluster]:
    """The same for the hosts and islands that have several devices, but not all."""
    cluster = problem.cluster
    groups: dict[str | int, list[Device]] = {}
    for device in cluster.devices:
        groups.setdefault(device.host, []).append(device)
        groups.setdefault(cluster.island_of(device.name), []).append(device)
    return _leading(problem, [group for group in groups.values() if 1 < len(group) < len(cluster.devices)])


def least_step_s(problem: Problem, part: Cluster) -> float:
    """The step of a mean sample if all devices of `part` computed all the time, at the best speed of their layers."""
    chain = Chain(problem)
    speed = 0.0
    for device in part.devices:
        efficiencies = (chain.work(chain.over([k]), device.name).efficiency for k in range(chain.count))
        speed += device.flops * (max(efficiencies) if problem.efficiency or problem.durations else 1.0)
    return problem.fill * problem.batch * float(chain.flops[-1]) / speed


def _leading(problem: Problem, groups: Sequence[Sequence[Device]]) -> list[Cluster]:
    cluster = problem.cluster
    are_measured = bool(problem.efficiency or problem.durations)  # then their nominal speeds prove nothing
    kept: list[_Site] = []
    for group in sorted(groups, key=lambda group: -sum(device.flops for device in group)):
        site = _Site(sorted(group, key=lambda device: _merits(device, cluster), reverse=True), cluster)
        if are_measured or not any(each.dominates(site) for each in kept):
            kept.append(site)
    return [replace(cluster, devices=tuple(site.devices)) for site in kept]


def _merits(device: Device, cluster: Cluster) -> tuple[float, ...]:
    """The properties of which more is better."""
    return (
        device.flops,
        device.memory_bytes,
        device.memory_bandwidth_bytes_per_s,
        -device.pass_time_s,
        device.below_bytes,
        device.below_bandwidth_bytes_per_s,
        cluster.hosts[device.host].memory_bytes,
    )
