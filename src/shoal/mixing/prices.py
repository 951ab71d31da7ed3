"""The methods of `adaptive`, as an elastic run chooses among them: what each costs in time and in loss."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate, permutations, product
from typing import Any

from shoal.compress import parse
from shoal.core.network.measured import MeasuredLinks, all_to_all_byte_s
from shoal.core.plan import BlockSpec
from shoal.core.state.layout import DTYPES, gradient_dtype
from shoal.core.world import Peer
from shoal.mixing._delta_messages import SIGNS
from shoal.mixing._lookups import lookup_bytes, sends_head_early
from shoal.mixing._spares import window_of
from shoal.mixing.agreed import OVERLAP
from shoal.mixing.loss_costs import CODECS, steps_per_exact_step
from shoal.utils.text import plural

PERIODS = (1, 2, 3, 4, 5, 6, 7, 8, 10, 12, 14, 16, 20, 24, 28, 32)
"""Those that are tried. The loss has not been measured with longer ones."""
LOSSY_MARGIN = 1.03
LOCAL_MARGIN = 1.1
"""The gains for which exact gradients, and equal replicas, are given up."""
LINK_LOAD = 0.9
"""The share of a link that deltas may fill; the rest is for headers, other messages and errors of measurement."""


class Sizes:
    """The bytes of the buckets `blocks` under each codec."""

    def __init__(self, blocks: Sequence[BlockSpec]) -> None:
        self.blocks = blocks
        self._known: dict[str, list[int]] = {}

    def of_blocks(self, codec: str) -> list[int]:
        if codec not in self._known:
            encoded = parse(codec).nbytes
            self._known[codec] = [
                encoded(sum(piece.numel for piece in spec.slices), gradient_dtype(DTYPES[spec.dtype]).itemsize)
                for spec in self.blocks
            ]
        return self._known[codec]

    def total(self, codec: str) -> int:
        return sum(self.of_blocks(codec))


@dataclass(frozen=True, kw_only=True)
class Group:
    """The members that take a step together.

    Args:
        machines: the workers of each machine. The first is its head, which exchanges messages with other machines.
        compute_s: the passes of the slowest worker.
        last_pass_s: the shortest of the workers' last passes, during which their sums begin.
        byte_s: worker → the computing time that it loses for each byte that it sends or receives.
    """

    sizes: Sizes
    links: MeasuredLinks
    machines: Sequence[Sequence[Peer]]
    spares: Sequence[Peer]
    compute_s: float
    last_pass_s: float
    byte_s: Mapping[Peer, float]

    @cached_property
    def workers(self) -> Hop:
        return Hop(self, [peer for devices in self.machines for peer in devices])

    @cached_property
    def heads(self) -> Hop:
        return Hop(self, [devices[0] for devices in self.machines])

    @cached_property
    def within_machines(self) -> list[Hop]:
        return [Hop(self, devices) for devices in self.machines if len(devices) > 1]


class Hop:
    """The links of a `group` over which each of `peers` sends a message to each other."""

    def __init__(self, group: Group, peers: Sequence[Peer]) -> None:
        links = group.links
        self.count = len(peers)
        self.latency_s = max((links[a][b][0] for a, b in permutations(peers, 2)), default=0.0)
        self.byte_s = all_to_all_byte_s(links, peers, peers)
        """The busiest link's time for messages of one byte."""
        self.spares_byte_s = all_to_all_byte_s(links, peers, group.spares)
        self.all_byte_s = all_to_all_byte_s(links, peers, [*peers, *group.spares]) if group.spares else self.byte_s
        """The same if they are sent to the spares instead, and as well."""
        self.handling_byte_s = 2 * (len(peers) - 1) * max(group.byte_s.get(peer, 0.0) for peer in peers)
        """The computing time that such messages take from a peer."""


class Method(ABC):
    """One way to keep replicas in agreement."""

    @property
    @abstractmethod
    def options(self) -> dict[str, Any]:
        """Those of `adaptive` that select it."""

    @property
    @abstractmethod
    def description(self) -> str: ...

    @property
    @abstractmethod
    def margin(self) -> float:
        """How many times faster than exact gradients it must be, because its cost in loss is uncertain."""

    @abstractmethod
    def step_s(self, group: Group) -> float:
        """The time of a step, with its waits for the network."""

    @abstractmethod
    def received_bytes(self, sizes: Sizes, workers: int) -> float:
        """About what a spare receives in a step."""

    @abstractmethod
    def state_bytes(self, sizes: Sizes) -> float:
        """What a member that lacks the model is sent while the others wait."""

    def steps_per_exact_step(self, *, workers: int, steps: float) -> float:
        """The steps that make the progress of one with exact gradients, in a run of `steps`."""
        return steps_per_exact_step(self.options, members=workers, steps=steps)

    def spare_window(self, sizes: Sizes, workers: int) -> int:
        """The steps by which a spare may lag before it is waited for."""
        return window_of(self.received_bytes(sizes, workers))


@dataclass(frozen=True, slots=True)
class Gradients(Method):
    """Summed gradients."""

    codec: str = "none"
    hops: int = 1
    late: bool = False

    @property
    def options(self) -> dict[str, Any]:
        return {"codec": self.codec, "hops": self.hops, "late": self.late}

    @property
    def description(self) -> str:
        name = "exact gradients" if self.codec == "none" else f"gradients in {self.codec}"
        return f"{name}, applied one step late" if self.late else name

    @property
    def margin(self) -> float:
        return 1.0 if self.codec == "none" and not self.late else LOSSY_MARGIN

    def step_s(self, group: Group) -> float:
        is_one_machine = len(group.machines) == 1
        hop = group.workers if is_one_machine else group.heads
        chunks = 1 if self.hops == 1 else hop.count
        byte_s = self.hops * hop.byte_s / chunks
        total = group.sizes.total(self.codec)
        transfers = sorted(self._transfers(group), key=lambda each: each[0])[::-1]
        queued = accumulate(nbytes for _, nbytes in transfers)  # a bucket, and all that become ready after it
        hidden = ((1 - ready) * group.last_pass_s for ready, _ in transfers)
        exposed_s = max(0.0, *(nbytes * byte_s - early for nbytes, early in zip(queued, hidden, strict=True)))
        sum_s = self.hops * hop.latency_s + exposed_s + (0.0 if is_one_machine else _collecting_s(group))
        busy_s = total * (byte_s + hop.spares_byte_s / chunks)
        slowed_s = group.compute_s + total * hop.handling_byte_s * self.hops / chunks
        return max(slowed_s, sum_s, busy_s) if self.late else max(slowed_s + sum_s, busy_s)

    def received_bytes(self, sizes: Sizes, workers: int) -> float:
        return sizes.total(self.codec) * (workers if self.hops == 1 else 1)

    def state_bytes(self, sizes: Sizes) -> float:
        """The parameters and the optimizer's two moments, which are rounded under a lossy codec."""
        return (3 if self.codec == "none" else 2) * sizes.total("none")

    def _transfers(self, group: Group) -> Iterator[tuple[float, int]]:
        """When in the last pass each part of the gradient is ready, and its bytes."""
        workers = sum(map(len, group.machines))
        for spec, nbytes in zip(group.sizes.blocks, group.sizes.of_blocks(self.codec), strict=True):
            if spec.head is None or self.late or not sends_head_early(spec, nbytes, workers):
                yield spec.ready, nbytes
            else:
                yield spec.head.ready, nbytes
                yield spec.ready, lookup_bytes(spec)


def _collecting_s(group: Group) -> float:
    """The time in which each head collects the gradients of its machine and returns the sum."""
    nbytes = group.sizes.total("none")
    links = ([group.links[head][peer] for peer in followers] for head, *followers in group.machines)
    return 2 * max(sum(latency_s + nbytes / bandwidth for latency_s, bandwidth in each) for each in links)


@dataclass(frozen=True, slots=True)
class Deltas(Method):
    """Local steps with streamed deltas."""

    period: int

    @property
    def options(self) -> dict[str, Any]:
        return {"period": self.period}

    @property
    def description(self) -> str:
        return f"local steps, with one bit per parameter every {plural(self.period, 'step').removeprefix('1 ')}"

    @property
    def margin(self) -> float:
        return LOCAL_MARGIN

    def step_s(self, group: Group) -> float:
        nbytes = group.sizes.total(SIGNS.name) / self.period
        dense_bytes = group.sizes.total("none") / self.period
        busy_s = nbytes * group.heads.all_byte_s / LINK_LOAD
        averaging_s = max(
            (2 * (hop.latency_s + dense_bytes * hop.byte_s / hop.count) for hop in group.within_machines), default=0.0
        )
        slowed_s = group.compute_s + averaging_s + nbytes * group.heads.handling_byte_s
        return max(slowed_s, busy_s, (group.heads.latency_s + busy_s) / OVERLAP)

    def received_bytes(self, sizes: Sizes, workers: int) -> float:
        return workers * sizes.total(SIGNS.name) / self.period

    def state_bytes(self, sizes: Sizes) -> float:
        """It catches up beforehand."""
        return 0.0


def method_of(options: Mapping[str, Any]) -> Method:
    """The method that these `Method.options` select."""
    if options.get("period"):
        return Deltas(options["period"])
    return Gradients(options["codec"], options["hops"], options["late"])


def allowed_methods(fixed: Mapping[str, Any], group: Group, *, can_stream: bool) -> Iterator[Method]:
    """The methods that `group` may use if the job has `fixed` these options, the more exact ones of each kind first."""
    period = fixed.get("period")
    if can_stream and (period or not fixed):
        yield from map(Deltas, [period] if period else PERIODS)
    if period and len(group.machines) > 1:
        return
    allowed: dict[str, Iterable[Any]] = {"codec": CODECS, "hops": (1, 2), "late": (False, True)}
    allowed |= {key: [value] for key, value in fixed.items()}
    for codec, hops, late in product(allowed["codec"], allowed["hops"], allowed["late"]):
        yield Gradients(codec, hops, late)
