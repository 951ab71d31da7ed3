"""The switch, a lab's only process: it creates the namespaces, moves their packets, and serves a control socket.

`shoal.simulation.lab.lab.up` starts it and writes the cluster to its standard input. Unless detached, it exits when
that input closes, and so never outlives its parent. Nothing here loads torch.
"""

from __future__ import annotations

import contextlib
import gc
import json
import os
import select
import signal
import socket
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from itertools import groupby, permutations
from pathlib import Path
from random import Random
from time import monotonic
from typing import Any

from shoal.cluster import Cluster, parse
from shoal.errors import UserError
from shoal.simulation.lab import clocks, namespaces
from shoal.simulation.lab.fault_injection import FaultInjector
from shoal.simulation.lab.layout import Settings, addresses, commands, packet_bytes, route, sysctls
from shoal.simulation.lab.namespaces import Namespace, kill_all
from shoal.simulation.lab.nat import Kind, Router, outside
from shoal.simulation.lab.script import Change
from shoal.simulation.lab.shaper import ShapedLink, Shaper

BURST = 32
"""Packets read from one host before other hosts and timers get a turn."""
LONGEST_WAIT = 1.0
LATE_S = 0.001
"""Events that are later than this, beyond the pause of a batch, are counted: they show that the machine is too busy
for accurate emulation."""
BUSY_EVENTS = 8
SHORTEST_BATCH_S = 0.000125
BATCH_S = 0.002
BATCH_LATENCIES = 0.1
"""While more than `BUSY_EVENTS` are pending, the switch handles them at intervals of `BATCH_S`, or of this share of
the lowest latency. Waking for each one would take much of a core from the hosts."""
TERM_GRACE = 1.0
CLOCKS = "clocks"
"""The file of clock offsets in a lab's folder."""
_TCP, _UDP = 6, 17

Train = list[bytes]
"""Consecutive packets of one flow, which the shaper treats as one."""


class Switch:
    """A running lab."""

    def __init__(self, cluster: Cluster, settings: Settings, folder: Path) -> None:
        self.cluster, self.settings = cluster, settings
        self.names, at = list(cluster.hosts), addresses(cluster)
        self.in_user_namespace = namespaces.become_able()
        self.notes: list[str] = []
        self.hosts: list[Namespace] = []
        behind = dict(settings.routers)
        for host in self.names:
            made, failed = namespaces.make(
                commands(cluster, host, settings.congestion, routed=behind), sysctls(cluster, host, settings)
            )
            self.hosts.append(made)
            self.notes += [f"{host}: cannot set net.{path.replace('/', '.')}" for path in failed]
        self.addresses: list[tuple[str, ...]] = [at[host] for host in self.names]
        self._number = {socket.inet_pton(socket.AF_INET, v4): n for n, (v4, _) in enumerate(at.values())}
        self._number |= {socket.inet_pton(socket.AF_INET6, v6): n for n, (_, v6) in enumerate(at.values())}
        self._routers: dict[int, Router] = {}
        self._address_changes = Counter[int]()
        for host, kind in behind.items():
            self._put_behind(self.names.index(host), kind)
        links = {(a, b): cluster.links[self.names[a], self.names[b]] for a, b in permutations(range(len(at)), 2)}
        self.shaper = Shaper(
            self._deliver,
            up={n: host.up_bytes_per_s for n, host in enumerate(cluster.hosts.values())},
            down={n: host.down_bytes_per_s for n, host in enumerate(cluster.hosts.values())},
            ways={
                pair: ShapedLink(link.pipe, link.latency_s, link.jitter_s, link.loss) for pair, link in links.items()
            },
            pipes={link.pipe: link.bandwidth_bytes_per_s for link in links.values()},
            depth_s=settings.queue_s,
            seed=settings.seed,
            spoil=lambda train, random: [spoil(packet, random) for packet in train],
        )
        clocks.make(folder / CLOCKS, len(self.names))
        self._injector = FaultInjector(
            cluster,
            self.shaper,
            self.hosts,
            self.addresses,
            congestion=settings.congestion,
            clocks=folder / CLOCKS,
        )
        self.began, self.turns, self.late, self.latest_s = monotonic(), 0, 0, 0.0
        self._over = False
        self._batch_s = self._batch_interval()
        self._train_bytes = self._train_limits()
        self._behind = False
        """Whether a host had more packets than one turn reads."""
        self._tuns = {host.tun: n for n, host in enumerate(self.hosts)}
        self._readers: dict[int, Callable[[int], None]] = dict.fromkeys(self._tuns, self._take)

    def _put_behind(self, n: int, kind: Kind) -> None:
        """Put host `n` behind a new NAT router."""
        v4, v6, *earlier = self.addresses[n]
        public = outside(v4, self._address_changes[n])
        self.addresses[n] = (v4, v6, public)
        del self._number[socket.inet_aton(earlier[0] if earlier else v4)]
        self._number[socket.inet_aton(public)] = n
        self._routers[n] = Router(kind, socket.inet_aton(v4), socket.inet_aton(public))

    def _readdress(self, host: str) -> str:
        """See `Lab.readdress`."""
        kinds: dict[str, Kind] = dict(self.settings.routers)
        if host not in kinds:
            raise UserError("this host has no router", value=host, hint=f"start the lab with --router {host}")
        n = self.names.index(host)
        self._address_changes[n] += 1
        self._put_behind(n, kinds[host])
        public = self.addresses[n][-1]
        for other, namespace in enumerate(self.hosts):
            if other != n:
                mtu = packet_bytes(min(self.shaper.rate(n, other), self.shaper.rate(other, n)))
                namespaces.change(namespace, [route(public, mtu, self.settings.congestion)])
        return public

    # ----------------------------------------------------------------------------------------------- packets

    def serve(self, listener: socket.socket, lifeline: int | None) -> None:
        """Move packets and serve requests until a stop request, or until `lifeline` is closed."""
        listener.setblocking(False)
        self._readers[listener.fileno()] = lambda _: self._accept(listener)
        if lifeline is not None:
            self._readers[lifeline] = self._feel
        agenda = self.shaper.agenda
        while not self._over:
            pause_s = self._batch_s if agenda.pending > BUSY_EVENTS and not self._behind else 0.0
            if pause_s:
                select.select((), (), (), pause_s)
            self._behind = False
            wait = min(max(agenda.next_time() - monotonic(), 0.0), LONGEST_WAIT)
            ready, _, _ = select.select(list(self._readers), (), (), wait)
            late = agenda.advance(monotonic()) - pause_s
            self.turns += 1
            if late > LATE_S:
                self.late += 1
                self.latest_s = max(self.latest_s, late)
            for descriptor in ready:
                if read := self._readers.get(descriptor):  # or it was closed in this very turn
                    read(descriptor)

    def _batch_interval(self) -> float:
        """0.0 if the links are so short that batches would save nothing."""
        lowest_s = min((way.latency_s for way in self.shaper.ways.values()), default=0.0)
        interval_s = min(BATCH_S, BATCH_LATENCIES * lowest_s)
        return interval_s if interval_s > SHORTEST_BATCH_S else 0.0

    def _train_limits(self) -> dict[tuple[int, int], int]:
        """The longest train on each link: its MTU, or 0 where packets are lost or damaged one by one."""
        shaper = self.shaper
        return {
            pair: 0 if way.loss or way.corrupt else packet_bytes(shaper.rate(*pair))
            for pair, way in shaper.ways.items()
        }

    def _take(self, tun: int) -> None:
        """Pass a host's outgoing packets to the shaper, in trains. QUIC's packets are short whatever the MTU, and
        shaping each of them would take much of a core from the hosts."""
        src = self._tuns[tun]
        now = monotonic()
        for found, packets in groupby(self._read(tun, now), key=sort):
            dst = self._number.get(found[0]) if found else None
            if found is not None and dst is not None and dst != src:
                for train in trains(packets, self._train_bytes[src, dst]):
                    self.shaper.offer(now, src, dst, found[1], train, sum(map(len, train)))

    def _read(self, tun: int, now: float) -> list[bytes]:
        """Outgoing packets of a host, after its router. One that the router has dropped is empty."""
        router = self._routers.get(self._tuns[tun])
        packets: list[bytes] = []
        try:
            for _ in range(BURST):
                packet = os.read(tun, 1 << 16)
                packets.append(packet if router is None else router.leave(packet, now) or b"")
            self._behind = True
        except BlockingIOError:
            pass
        except OSError:  # the interface was taken down on the host
            del self._readers[tun]
            self.shaper.agenda.at(now + LONGEST_WAIT, self._listen_again, tun)
        return packets

    def _listen_again(self, _: float, tun: int) -> None:
        self._readers[tun] = self._take

    def _deliver(self, dst: int, train: Train) -> None:
        router = self._routers.get(dst)
        for packet in train:
            if router is not None and not (packet := router.enter(packet, monotonic()) or b""):
                continue
            try:
                os.write(self.hosts[dst].tun, packet)
            except OSError:
                continue  # the host's own queue is full: lost, as in a real one

    def _feel(self, lifeline: int) -> None:
        if not os.read(lifeline, 1 << 12):
            self._over = True

    # ---------------------------------------------------------------------------------------------- requests

    def _accept(self, listener: socket.socket) -> None:
        connection, _ = listener.accept()
        connection.setblocking(False)
        heard = bytearray()

        def read(descriptor: int) -> None:
            with contextlib.suppress(BlockingIOError):
                try:
                    chunk = connection.recv(1 << 16)
                except ConnectionError:
                    chunk = b""
                heard.extend(chunk)
                if chunk and not heard.endswith(b"\n"):
                    return
                del self._readers[descriptor]
                with contextlib.suppress(OSError):
                    connection.settimeout(LONGEST_WAIT)
                    if heard:
                        connection.sendall(json.dumps(self._answer(bytes(heard))).encode() + b"\n")
                connection.close()

        self._readers[connection.fileno()] = read

    def _answer(self, order: bytes) -> dict[str, Any]:
        try:
            asked = json.loads(order)
            return {"ok": self._obey(asked.pop("do"), asked)}
        except UserError as error:
            return _refusal(error)
        except Exception as error:  # a bad request must not end the lab
            return {"error": {"problem": f"{type(error).__name__}: {error}"}}

    def _obey(self, what: str, asked: dict[str, Any]) -> Any:
        match what:
            case "status":
                return self.status()
            case "play":
                start = monotonic()
                for change in asked["changes"]:
                    self.shaper.agenda.at(start + change["at"], self._change, change)
                return len(asked["changes"])
            case "readdress":
                return self._readdress(asked["host"])
            case "down":
                self._over = True
                return None
            case "change":
                self._change(monotonic(), asked["change"])
                return None
            case _:
                raise UserError("no such order", value=what)

    def _change(self, _: float, told: dict[str, Any]) -> None:
        print(f"{monotonic() - self.began:.3f} s: {json.dumps(told)}", file=sys.stderr, flush=True)  # noqa: T201
        self._injector.happen(Change(**told))
        self._batch_s = self._batch_interval()
        self._train_bytes = self._train_limits()

    def status(self) -> dict[str, Any]:
        """The lab's configuration and counters, as JSON."""
        shaper = self.shaper
        return {
            "cluster": self.cluster.name,
            "pid": os.getpid(),
            "seconds": monotonic() - self.began,
            "user_namespace": self.in_user_namespace,
            "notes": self.notes,
            "turns": self.turns,
            "late_turns": self.late,
            "latest_s": self.latest_s,
            "lost_packets": shaper.lost,
            "hosts": [
                {
                    "name": name,
                    "addresses": both,
                    "processes": len(namespaces.processes_in({space.inode})),
                    "sent_bytes": shaper.up[n].count.bytes,
                    "received_bytes": shaper.down[n].count.bytes,
                    "dropped_packets": shaper.up[n].count.dropped + shaper.down[n].count.dropped,
                }
                for n, (name, both, space) in enumerate(zip(self.names, self.addresses, self.hosts, strict=True))
            ],
            "ways": [
                {
                    "from": self.names[src],
                    "to": self.names[dst],
                    "up": way.up,
                    "latency_s": way.latency_s,
                    "jitter_s": way.jitter_s,
                    "loss": way.loss,
                    "bandwidth_bytes_per_s": shaper.pipes[way.pipe].rate,
                    "queued_bytes": shaper.pipes[way.pipe].backlog_bytes,
                    "dropped_packets": shaper.pipes[way.pipe].count.dropped,
                }
                for (src, dst), way in shaper.ways.items()
            ],
        }

    def close(self) -> None:
        """Stop the hosts' processes and release the namespaces.

        The descriptors are closed first, so a program that is just entering either notices that or is found here.
        """
        inodes = {host.inode for host in self.hosts}
        kept = [os.dup(host.net) for host in self.hosts]  # or another lab's host could get the inode
        for host in self.hosts:
            host.close()
        if kill_all(inodes, signal.SIGTERM):
            kill_all(inodes, signal.SIGCONT)
            until = monotonic() + TERM_GRACE
            while monotonic() < until and namespaces.processes_in(inodes):
                select.select((), (), (), 0.02)
            kill_all(inodes, signal.SIGKILL)
        for net in kept:
            os.close(net)


def trains(packets: Iterable[bytes], most_bytes: int) -> Iterator[Train]:
    """`packets` in their order, in trains of one packet or at most `most_bytes`."""
    train: Train = []
    nbytes = 0
    for packet in packets:
        if train and nbytes + len(packet) > most_bytes:
            yield train
            train = []
            nbytes = 0
        train.append(packet)
        nbytes += len(packet)
    if train:
        yield train


def spoil(packet: bytes, random: Random) -> bytes:
    """`packet` with one bit changed."""
    changed = bytearray(packet)
    changed[random.randrange(len(changed))] ^= 1 << random.randrange(8)
    return bytes(changed)


def sort(packet: bytes) -> tuple[bytes, bytes] | None:
    """The destination and the flow of an IP packet; None for anything else."""
    version = packet[0] >> 4 if packet else 0
    if version == 4 and len(packet) >= 20:
        whole = packet[0] == 0x45 and not (packet[6] & 0x3F or packet[7])  # no options, no fragment
        ports = packet[20:24] if whole and packet[9] in (_TCP, _UDP) else b""
        return packet[16:20], packet[9:10] + packet[12:20] + ports
    if version == 6 and len(packet) >= 40:
        ports = packet[40:44] if packet[6] in (_TCP, _UDP) else b""
        return packet[24:40], packet[6:7] + packet[8:40] + ports
    return None


def hurry() -> str:
    """Request real-time or raised scheduling priority, and return which one was granted."""
    with contextlib.suppress(OSError):
        os.sched_setscheduler(0, os.SCHED_RR | os.SCHED_RESET_ON_FORK, os.sched_param(1))
        return "real-time"
    with contextlib.suppress(OSError):
        os.nice(-10)
        return "raised"
    return "normal"


def _refusal(error: UserError) -> dict[str, Any]:
    """Serialise `error` as the arguments that rebuild it in the client."""
    return {"error": {"problem": error.problem, "hint": error.hint, "key": error.key, "value": error.value}}


def main(folder: Path, *, detached: bool) -> int:
    """Read cluster and settings, start the lab, report it in one line of JSON, and serve."""
    cluster, settings = json.loads(sys.stdin.buffer.readline())
    for number in (signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)  # a terminal's Ctrl-C is meant for the parent
    signal.signal(signal.SIGTERM, _stop)
    try:
        switch = Switch(parse(cluster), Settings(**settings), folder)
    except UserError as error:
        print(json.dumps(_refusal(error)), flush=True)  # noqa: T201
        return error.exit_status
    try:
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(str(folder / "orders"))
            listener.listen(16)
            priority = hurry()
            nets = {name: f"/proc/{os.getpid()}/fd/{host.net}" for name, host in zip(switch.names, switch.hosts)}  # noqa: B905
            print(  # noqa: T201
                json.dumps(
                    {
                        "pid": os.getpid(),
                        "user": f"/proc/{os.getpid()}/ns/user" if switch.in_user_namespace else None,
                        "nets": nets,
                        "inodes": [host.inode for host in switch.hosts],
                        "priority": priority,
                        "notes": switch.notes,
                    }
                ),
                flush=True,
            )
            gc.disable()  # it makes no cycles, and a pause would delay packets
            switch.serve(listener, None if detached else sys.stdin.fileno())
    finally:
        switch.close()
    return 0


def _stop(number: int, frame: object) -> None:
    raise SystemExit(128 + number)


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), detached="--detached" in sys.argv[2:]))
