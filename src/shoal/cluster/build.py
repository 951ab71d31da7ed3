"""Resolves a cluster file into a `Cluster`: expands counts, looks up names, fills in defaults and reports errors."""

from __future__ import annotations

from pathlib import Path

from shoal.cluster.cluster import Cluster, Device, Host, Island
from shoal.cluster.file import ClusterFile, DeviceTable, HostTable
from shoal.cluster.links import fastest, resolve_links
from shoal.errors import UserError
from shoal.utils import limits, schema
from shoal.utils.files import Source, check
from shoal.utils.toml import KeyPath

MEMORY_BANDWIDTH = {"cpu": 20e9}
OTHER_MEMORY_BANDWIDTH = 400e9
"""Default memory bandwidths in bytes/s: two channels of DDR4, and a mid-range GPU."""

ONLY_ISLAND = "main"
"""Name of the implicit island in a file that declares none."""


def load(path: str | Path) -> Cluster:
    """Load the cluster file at `path`.

    Raises:
        UserError: lists every problem with its file, line, key, value and hint.
    """
    return _build(Source.read(path), name=Path(path).stem)


def parse(text: str, *, file: str = "cluster.toml") -> Cluster:
    """Parse the text of a cluster file; `file` is the name used in errors."""
    return _build(Source.parse(text, file=file), name=Path(file).stem)


def _build(source: Source, *, name: str) -> Cluster:
    spec = source.validate(ClusterFile)
    _check_size(source, spec)
    places = _Places(source, spec)
    places.islands_and_hosts()
    places.devices()
    check(places.problems, file=source.file)
    links = resolve_links(source, spec, places.island, places.members)
    bandwidths = fastest(links)
    memory = dict.fromkeys(places.island, 0.0)
    for device in places.made:
        memory[device.host] += device.memory_bytes
    return Cluster(
        name=spec.name or name,
        devices=tuple(places.made),
        hosts={host: _host(host, places, bandwidths[host], memory[host]) for host in places.island},
        islands={island: Island(name=island, number=n) for n, island in enumerate(places.islands)},
        links=links,
    )


def _check_size(source: Source, spec: ClusterFile) -> None:
    """Refuse too many hosts or devices, before any of their names is made."""
    hosts = {table.name: table.count for table in spec.host}
    devices = [max(table.count or 0, (table.per_host or 1) * hosts.get(table.host or "", 1)) for table in spec.device]
    for kind, counts in (("host", [table.count for table in spec.host]), ("device", devices)):
        if sum(counts) > limits.DEVICES:
            largest = (kind, counts.index(max(counts)))
            key = "count" if source.value((*largest, "count")) == max(counts) else "per_host"
            problem = f"the cluster would have {sum(counts):,} {kind}s, and the limit is {limits.DEVICES:,}"
            raise source.error((*largest, key), problem, hint="write fewer")


def expand(name: str, count: int) -> list[str]:
    """``gpu`` × 12 → ``gpu-00`` … ``gpu-11``; a single one keeps the plain name."""
    width = len(str(count - 1))
    return [name] if count == 1 else [f"{name}-{n:0{width}d}" for n in range(count)]


class _Places:
    """Places devices on hosts and hosts on islands, collecting errors in `problems`.

    Attributes:
        islands: names, in the order of the file.
        island: host → its island.
        tables: host → its ``[[host]]``, where it has one.
        members: name that the file uses for hosts → the hosts it stands for.
        made: the devices.
    """

    def __init__(self, source: Source, spec: ClusterFile) -> None:
        self.source, self.spec = source, spec
        self.problems: list[UserError] = []
        self.islands = list(dict.fromkeys(table.name for table in spec.island)) or [ONLY_ISLAND]
        self.island: dict[str, str] = {}
        self.tables: dict[str, HostTable] = {}
        self.members: dict[str, list[str]] = {}
        self.made: list[Device] = []
        self._places: dict[str, KeyPath] = {}  # island or host name → where it is declared
        self._devices: dict[str, KeyPath] = {}

    def islands_and_hosts(self) -> None:
        for n, table in enumerate(self.spec.island):
            self._claim(self._places, table.name, ("island", n, "name"))
        for n, table in enumerate(self.spec.host):
            island = self._island(table.island, ("host", n))
            hosts = expand(table.name, table.count)
            for host in hosts:
                self._add_host(host, island, ("host", n, "name"))
                self.tables[host] = table
            self.members.setdefault(table.name, hosts)

    def devices(self) -> None:
        for n, table in enumerate(self.spec.device):
            placed = self._on_hosts(table, n) if table.host else self._own_hosts(table, n)
            for device, host in placed:
                if self._claim(self._devices, device, ("device", n, "name")):
                    self.made.append(_device(device, host, table))
        if not self.problems:
            self._find_unused()

    def _find_unused(self) -> None:
        used = {device.host for device in self.made}
        for n, table in enumerate(self.spec.host):
            for host in [host for host in expand(table.name, table.count) if host not in used][:1]:
                hint = f'write a [[device]] with host = "{table.name}"'
                self._problem(("host", n), f"no device is on host {host!r}", hint)
        for n, table in enumerate(self.spec.island):
            if table.name not in self.island.values():
                hint = f'write a [[device]] or [[host]] with island = "{table.name}"'
                self._problem(("island", n), f"no host is on island {table.name!r}", hint)

    def _on_hosts(self, table: DeviceTable, n: int) -> list[tuple[str, str]]:
        """(device, host) for a ``[[device]]`` that names its host or group of hosts."""
        if table.island is not None:
            self._problem(("device", n, "island"), "a device with a host is on its host's island", "leave it out")
        hosts = self.members.get(table.host or "")
        if hosts is None:
            hint = schema.nearest(table.host, list(self.members)) or "write a [[host]], or leave it out"
            self._problem(("device", n, "host"), "no such host", hint)
            return []
        per_host = table.per_host or max(1, (table.count or 0) // len(hosts))
        if table.count is not None and table.count != per_host * len(hosts):
            hint = f"write {per_host * len(hosts)} ({per_host} on each of {len(hosts)} hosts), or leave it out"
            self._problem(("device", n, "count"), "does not fit the hosts", hint)
        names = expand(table.name, per_host * len(hosts))
        return [(device, hosts[k // per_host]) for k, device in enumerate(names)]

    def _own_hosts(self, table: DeviceTable, n: int) -> list[tuple[str, str]]:
        """(device, host) for a ``[[device]]`` without a host, which implies hosts of its own."""
        per_host = table.per_host or 1
        count = table.count or per_host
        if count % per_host:
            self._problem(("device", n, "count"), f"does not fill hosts of {per_host}", "write a multiple of per_host")
            return []
        island = self._island(table.island, ("device", n))
        devices = expand(table.name, count)
        hosts = devices if per_host == 1 else expand(f"{table.name}-host", count // per_host)
        for host in hosts:
            self._add_host(host, island, ("device", n, "name"))
        if table.name not in self.islands:  # a link from this name would mean the island
            self.members.setdefault(table.name, hosts)
        return [(device, hosts[k // per_host]) for k, device in enumerate(devices)]

    def _island(self, said: str | None, path: KeyPath) -> str:
        """The island that a table names, or else the cluster's only island."""
        if said is None and len(self.islands) > 1:
            hint = f"write island = {schema.one_of([repr(name) for name in self.islands])}"
            self._problem((*path, "island"), "the island is missing", hint)
        elif said is not None and said not in self.islands:
            hint = schema.nearest(said, self.islands) if self.spec.island else f'add [[island]] with name = "{said}"'
            self._problem((*path, "island"), "no such island", hint)
        return said or self.islands[0]

    def _add_host(self, host: str, island: str, path: KeyPath) -> None:
        if self._claim(self._places, host, path):
            self.island[host] = island
            self.members[host] = [host]

    def _claim(self, taken: dict[str, KeyPath], name: str, path: KeyPath) -> bool:
        """Register `name` at `path`. A duplicate is reported with both line numbers."""
        if name not in taken:
            taken[name] = path
            return True
        first = taken[name]
        line = self.source.line(first)
        where = f"the [[{first[0]}]]" + (f" on line {line}" if line else "")
        self._problem(path, f"{name!r} is already the name of {where}", "every name must be unique")
        return False

    def _problem(self, path: KeyPath, problem: str, hint: str) -> None:
        told = self.source.error(path, problem, hint=hint)
        if str(told) not in map(str, self.problems):  # a device that is its own host has one name for both
            self.problems.append(told)


def _device(name: str, host: str, table: DeviceTable) -> Device:
    assumed = MEMORY_BANDWIDTH.get(table.kind, OTHER_MEMORY_BANDWIDTH)
    return Device(
        name=name,
        host=host,
        kind=table.kind,
        flops=table.speed,
        memory_bytes=float(table.memory),
        memory_bandwidth_bytes_per_s=table.memory_bandwidth or assumed,
        price_per_hour=table.price_per_hour,
        below_bytes=float(table.below or 0),
        below_bandwidth_bytes_per_s=table.below_bandwidth or 0.0,
        pass_time_s=table.pass_time,
        gpu=table.gpu or "",
    )


def _host(name: str, places: _Places, fastest: tuple[float, float], memory: float) -> Host:
    """Build a host. Its bandwidths default to its `fastest` links (out, in), and its memory to its devices' total."""
    table = places.tables.get(name)
    return Host(
        name=name,
        island=places.island[name],
        up_bytes_per_s=(table and table.up) or fastest[0],
        down_bytes_per_s=(table and table.down) or fastest[1],
        memory_bytes=float((table and table.memory) or memory),
        memory_assumed=not (table and table.memory),
        price_per_hour=table.price_per_hour if table else 0.0,
    )
