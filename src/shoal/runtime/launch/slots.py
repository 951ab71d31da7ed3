"""What a worker finds where it runs: a machine, processors and GPUs. From all seats of a run follow its cluster, where
nobody has written one, and the threads of each worker."""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace

from shoal.cluster import Cluster
from shoal.cluster.local import gathered
from shoal.runtime.launch.devices import Card, cpu_has_bfloat16, gpus
from shoal.runtime.worlds.process_addresses import machine_name
from shoal.utils import cgroups

DEFAULT_WORKERS = 2
"""Workers on a machine without GPUs. A fixed number: what a job computes must not depend on its processors."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Seat:
    """Args:
    machine: equal for workers on one machine, and only for them.
    local: the worker's number among those of its machine.
    processors: numbers of those that it may run on.
    quota: processors' worth of time that its control groups grant to all in them; None without a limit.
    gpus: those that it sees.
    memory_bytes: main memory of the machine; 0 if nobody says.
        bfloat16: its CPU computes in that natively.
    """

    machine: str
    local: int
    processors: tuple[int, ...]
    quota: float | None = None
    gpus: tuple[Card, ...] = ()
    memory_bytes: float = 0.0
    bfloat16: bool = False

    @classmethod
    def here(cls, local: int = 0) -> Seat:
        """That of a worker of this process."""
        memory = cgroups.memory_bytes()
        return cls(
            machine=machine_name(),
            local=local,
            processors=cgroups.processors(),
            quota=cgroups.grant().processors,
            gpus=gpus(),
            memory_bytes=memory if math.isfinite(memory) else 0.0,
            bfloat16=cpu_has_bfloat16(),
        )

    @classmethod
    def from_json(cls, text: str) -> Seat:
        """What `to_json` wrote."""
        raw = json.loads(text)
        return cls(**{**raw, "processors": tuple(raw["processors"]), "gpus": tuple(Card(**gpu) for gpu in raw["gpus"])})

    def to_json(self) -> str:
        return json.dumps(asdict(self))

    @property
    def gpu(self) -> Card | None:
        """Each takes the one with its number; where there are fewer (or it sees only its own), they begin anew."""
        return self.gpus[self.local % len(self.gpus)] if self.gpus else None


def on_this_machine(workers: int | None = None) -> list[Seat]:
    """Seats of `workers` on this machine: by default one for each GPU, or `DEFAULT_WORKERS`."""
    here = Seat.here()
    count = workers or len(here.gpus) or DEFAULT_WORKERS
    return [replace(here, local=n) for n in range(count)]


def numbered(seats: Sequence[Seat], kinds: Sequence[str]) -> list[Seat]:
    """The same seats, `local` counting the workers on each kind of device: the order in which they take their GPUs."""
    seen: Counter[tuple[str, str]] = Counter()
    out = []
    for seat, kind in zip(seats, kinds, strict=True):
        out.append(replace(seat, local=seen[seat.machine, kind]))
        seen[seat.machine, kind] += 1
    return out


def cluster_for(seats: Sequence[Seat]) -> Cluster:
    """A worker for each seat, on its GPU where it has one. All have as much main memory as there is for each."""
    seats = numbered(seats, [""] * len(seats))
    machines = list(dict.fromkeys(seat.machine for seat in seats))
    sharing = sharers(seats)
    memory = [seat.gpu.memory_bytes / sharing[seat.machine, seat.gpu.name] if seat.gpu else None for seat in seats]
    workers = Counter(seat.machine for seat in seats)
    least = min(seat.memory_bytes / workers[seat.machine] for seat in seats)
    return gathered([machines.index(seat.machine) for seat in seats], memory, main_bytes=least)


def sharers(seats: Sequence[Seat]) -> Counter[tuple[str, str]]:
    """Machine and GPU → how many workers use it."""
    return Counter((seat.machine, seat.gpu.name) for seat in seats if seat.gpu)


def threads_each(seats: Sequence[Seat]) -> int:
    """How many each worker can have without taking another one's processors; one number, for the bits depend on it."""
    workers = Counter(seat.machine for seat in seats)
    users = Counter((seat.machine, processor) for seat in seats for processor in seat.processors)
    shares = [sum(1 / users[seat.machine, processor] for processor in seat.processors) for seat in seats]
    granted = [seat.quota / workers[seat.machine] for seat in seats if seat.quota is not None]
    return max(1, int(min([*shares, *granted]) + 1e-9))
