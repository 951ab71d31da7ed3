"""Translates a fault script, which the lab also plays, into the faults of a simulation."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from itertools import permutations

from shoal.cluster import Cluster
from shoal.simulation.lab import Change
from shoal.simulation.virtual.faults import Arrive, Crash, Fault, Freeze, FullDisk, Part, Partition, Strain

_ENDS = {"pause": "resume", "fill-disk": "free-disk"}
Link = tuple[str, str]


def planned(changes: Sequence[Change], cluster: Cluster) -> list[Fault]:
    """The faults that `changes`, sorted by time, cause on `cluster`. A fault of a host affects each of its devices.
    Clock jumps are ignored, since a simulation has no wall clock.
    """
    devices = {host: [d.name for d in cluster.devices if d.host == host] for host in cluster.hosts}
    found: list[Fault] = [*_cuts(changes, cluster, devices), *_strains(changes, cluster, devices)]
    for n, change in enumerate(changes):
        for peer in devices.get(change.host or "", ()):
            match change.do:
                case "kill" | "crash":
                    found.append(Crash(peer, at=change.at, silent=change.do == "kill"))
                case "leave":
                    found.append(Part(peer, change.at))
                case "join":
                    found.append(Arrive(peer, change.at))
                case "pause":
                    seconds = _lasts(changes, n)
                    gone = Crash(peer, at=change.at, silent=True)  # a pause that never ends is a silent crash
                    found.append(gone if seconds == math.inf else Freeze(peer, change.at, seconds))
                case "fill-disk":
                    found.append(FullDisk(peer, change.at, _lasts(changes, n)))
                case _:
                    pass
    return found


def _lasts(changes: Sequence[Change], n: int) -> float:
    """Seconds until change number `n` is undone, or its host is killed or crashes."""
    change = changes[n]
    ends = _ENDS[change.do], "kill", "crash"
    return next((c.at - change.at for c in changes[n + 1 :] if c.host == change.host and c.do in ends), math.inf)


def _cuts(changes: Iterable[Change], cluster: Cluster, devices: dict[str, list[str]]) -> Iterator[Partition]:
    """One partition for each set of links that are cut together and healed together."""
    since: dict[Link, float] = {}
    spans: dict[tuple[float, float], set[Link]] = {}
    for change in changes:
        if change.do in ("cut", "heal", "join"):
            for link in permutations(cluster.hosts, 2):
                if not change.crosses(*link):
                    continue
                if change.do == "cut":
                    since.setdefault(link, change.at)
                elif link in since:
                    spans.setdefault((since.pop(link), change.at), set()).add(link)
    for link, at in since.items():
        spans.setdefault((at, math.inf), set()).add(link)
    for (at, until), links in sorted(spans.items()):
        if until > at:
            yield Partition((), at, until - at, links=_between(links, devices))


def _strains(changes: Sequence[Change], cluster: Cluster, devices: dict[str, list[str]]) -> Iterator[Strain]:
    """One degradation for each link and each period in which its properties are constant."""
    for link in permutations(cluster.hosts, 2):
        mine = [change for change in changes if change.do in ("set", "restore") and change.crosses(*link)]
        now: dict[str, float] = {}
        for n, change in enumerate(mine):
            told = {key: getattr(change, key) for key in ("bandwidth", "latency", "jitter", "loss", "corrupt")}
            now = {} if change.do == "restore" else now | {key: v for key, v in told.items() if v is not None}
            if now:
                yield Strain(
                    links=_between({link}, devices),
                    at=change.at,
                    seconds=(mine[n + 1].at if n + 1 < len(mine) else math.inf) - change.at,
                    bandwidth=now.get("bandwidth"),
                    latency=now.get("latency"),
                    jitter=now.get("jitter"),
                    loss=1.0 - (1.0 - now.get("loss", 0.0)) * (1.0 - now.get("corrupt", 0.0)),
                )


def _between(links: Iterable[Link], devices: dict[str, list[str]]) -> frozenset[Link]:
    return frozenset((a, b) for src, dst in links for a in devices[src] for b in devices[dst])
