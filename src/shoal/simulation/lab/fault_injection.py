"""Applies faults to a running lab: to its links, and to the processes, disks and clocks of its hosts."""

from __future__ import annotations

import resource
import signal
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from shoal.cluster import Cluster
from shoal.simulation.lab import clocks, namespaces
from shoal.simulation.lab.layout import packet_bytes, route
from shoal.simulation.lab.namespaces import Namespace, kill_all, processes_in
from shoal.simulation.lab.script import Change
from shoal.simulation.lab.shaper import Shaper

SIGNALS = {
    "pause": signal.SIGSTOP,
    "resume": signal.SIGCONT,
    "kill": signal.SIGKILL,
    "crash": signal.SIGKILL,
    "leave": signal.SIGTERM,  # background programs may ignore SIGINT
}


class FaultInjector:
    """Applies faults to the hosts and links of one lab.

    Args:
        hosts, addresses: each host's namespace and IP addresses, in the cluster's order.
        clocks: the file of clock offsets.
    """

    def __init__(
        self,
        cluster: Cluster,
        shaper: Shaper,
        hosts: Sequence[Namespace],
        addresses: Sequence[Sequence[str]],
        *,
        congestion: str | None,
        clocks: Path,
    ) -> None:
        self._cluster, self._shaper, self._hosts, self._addresses = cluster, shaper, hosts, addresses
        self._names, self._congestion, self._clocks = list(cluster.hosts), congestion, clocks

    def happen(self, change: Change) -> None:
        """Apply `change` now."""
        ways = [pair for pair in self._shaper.ways if change.crosses(self._names[pair[0]], self._names[pair[1]])]
        match change.do:
            case "cut" | "heal":
                self._connect(ways, change.do == "heal")
            case "set":
                for pair in ways:
                    self._set(pair, change)
            case "restore":
                for pair in ways:
                    self._set(pair, self._as_it_was(pair))
            case "join":  # the machine is on again; the caller starts its processes
                self._connect(ways, True)
            case "jump-clock":
                clocks.jump(self._clocks, self._number(change), change.by or 0.0)
            case "fill-disk" | "free-disk":
                self._limit_files(self._number(change), full=change.do == "fill-disk")
            case _:
                if change.do == "kill":  # a power failure: not even a TCP reset gets out
                    self._connect(ways, False)
                kill_all({self._hosts[self._number(change)].inode}, SIGNALS[change.do])

    def _number(self, change: Change) -> int:
        assert change.host is not None
        return self._names.index(change.host)

    def _connect(self, ways: Sequence[tuple[int, int]], up: bool) -> None:
        for pair in ways:
            self._shaper.ways[pair].up = up

    def _as_it_was(self, pair: tuple[int, int]) -> Change:
        link = self._cluster.links[self._names[pair[0]], self._names[pair[1]]]
        return Change(
            do="set",
            bandwidth=link.bandwidth_bytes_per_s,
            latency=link.latency_s,
            jitter=link.jitter_s,
            loss=link.loss,
            corrupt=0.0,
        )

    def _set(self, pair: tuple[int, int], change: Change) -> None:
        way = self._shaper.ways[pair]
        way.latency_s = way.latency_s if change.latency is None else change.latency
        way.jitter_s = way.jitter_s if change.jitter is None else change.jitter
        way.loss = way.loss if change.loss is None else change.loss
        way.corrupt = way.corrupt if change.corrupt is None else change.corrupt
        if change.bandwidth is not None:
            self._shaper.pipes[way.pipe].rate = change.bandwidth
            back = (pair[1], pair[0])
            mtu = packet_bytes(min(self._shaper.rate(*pair), self._shaper.rate(*back)))
            for here, there in (pair, back):
                routes = [route(address, mtu, self._congestion) for address in self._addresses[there]]
                namespaces.change(self._hosts[here], routes)

    def _limit_files(self, host: int, *, full: bool) -> None:
        """Emulate a full disk, or end that, through the file size limit of the host's processes."""
        for pid in processes_in({self._hosts[host].inode}):
            with suppress(OSError):
                _, most = resource.prlimit(pid, resource.RLIMIT_FSIZE)
                resource.prlimit(pid, resource.RLIMIT_FSIZE, (0 if full else most, most))
