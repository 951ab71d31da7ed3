"""The synchronisation methods that a policy or an elastic run chooses among, and what each costs in time and in loss.

`allowed_methods` lists them. `shoal.mixing.pricing.job_prices` applies their prices to jobs and plans.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import cache
from itertools import accumulate, product
from typing import Any

from shoal.core.world import Peer
from shoal.mixing._lookups import lookup_bytes, sends_head_early
from shoal.mixing._spares import window_of
from shoal.mixing.deltas.agreed import OVERLAP
from shoal.mixing.deltas.group_rule import SMALLEST_GROUP, outer_momentum
from shoal.mixing.deltas.messages import SIGNS
from shoal.mixing.deltas.orthogonalisation import FLOPS_SHARE
from shoal.mixing.deltas.owners import bundle_of, overlap_of
from shoal.mixing.pricing.group_links import Group, Hop, Network, Sizes
from shoal.mixing.pricing.loss_costs import CODECS, steps_per_exact_step
from shoal.utils.text import plural

ADAPTIVE = "adaptive"
POLICY_OPTIONS: Mapping[str | None, Mapping[str, Any]] = {"lossless": {"codec": "none", "late": False}, "fastest": {}}
"""``mixing.policy`` → the options that it fixes."""
PERIODS = (*range(1, 17), 18, 20, 22, 24, 28, 32)
LONG_PERIODS = (40, 48, 56, 64, 80, 96, 112, 128)
FEWEST_ROUNDS = 32
"""The periods that are tried, and those that a group with outer momentum also tries if they leave it so many rounds."""
LOSSY_MARGIN = 1.03
LOCAL_MARGIN = 1.1
"""The gains for which exact gradients, and equal replicas, are given up. The second is about the median error of
the prices in `shoal.mixing.pricing.loss_costs`."""
LONG_MARGIN = 1.1
"""The further gain for `LONG_PERIODS`, whose prices rest on few runs. One slow member does not justify them."""
LINK_LOAD = 0.9
"""The share of a link that deltas may fill; the rest is for headers, other messages and errors of measurement."""
LATE_UPDATES = 2
"""With late gradients a member applies the last sum, and then steps ahead with its own gradient."""
CODING_PASSES = 16
"""A round reads or writes its piece of the parameters about so many times, whatever the size of the group."""


class Method(ABC):
    """One way to keep replicas in agreement."""

    @property
    @abstractmethod
    def options(self) -> dict[str, Any]:
        """The options of `adaptive` that select it, or that select its equivalent if it is not `is_elastic`."""

    @property
    def table(self) -> dict[str, Any]:
        """The keys that select it in a job's ``[mixing]``."""
        return {"name": ADAPTIVE, **self.options}

    @property
    def is_elastic(self) -> bool:
        """Whether an elastic run can use it. Such a run changes only the options of `adaptive`."""
        return self.table["name"] == ADAPTIVE

    @property
    def is_exact(self) -> bool:
        """Whether it gives the gradients of a single process."""
        return self.margin == 1

    @property
    @abstractmethod
    def description(self) -> str: ...

    @property
    @abstractmethod
    def margin(self) -> float:
        """How many times faster than exact gradients it must be, because its cost in loss is uncertain.

        The margin only ranks methods. It is no part of a printed cost.
        """

    @abstractmethod
    def step_s(self, group: Group) -> float:
        """The time of a step, with its waits for the network."""

    @abstractmethod
    def busy_s(self, group: Group) -> float:
        """The time for which a step occupies the busiest link. It is a lower bound of `step_s`, and cheap."""

    @abstractmethod
    def sent_bytes(self, sizes: Sizes, workers: int) -> float:
        """What a worker sends to the others in a step, if their chunks are equal."""

    @abstractmethod
    def received_bytes(self, sizes: Sizes, workers: int) -> float:
        """About what a spare receives in a step."""

    @abstractmethod
    def state_bytes(self, sizes: Sizes) -> float:
        """What a member that lacks the model is sent while the others wait."""

    def steps_per_exact_step(self, *, workers: float, steps: float, all_weights: bool) -> float:
        """The steps that make the progress of one with exact gradients, for so many `effective_members` and `steps`.

        Args:
            all_weights: the run trains those, and no adapter.
        """
        return steps_per_exact_step(self.options, members=workers, steps=steps, all_weights=all_weights)

    def queued_bytes(self, sizes: Sizes, machines: int) -> float:
        """About what a worker's uplink may hold for the others, before a message to one of the `machines`."""
        return 0.0

    def flows(self, machines: int) -> int:
        """The most transfers that share a worker's uplink throughout a step, in a group of so many `machines`."""
        return 1

    def bundle(self, sizes: Sizes, machines: int) -> int:
        """The consecutive steps whose messages are sent together."""
        return 1

    def spare_window(self, sizes: Sizes, workers: int) -> int:
        """The steps by which a spare may lag before it is waited for."""
        return window_of(self.received_bytes(sizes, workers))


@dataclass(frozen=True, slots=True)
class Gradients(Method):
    """Summed gradients.

    Args:
        algorithm: its ``mixing.name``. The formulas treat all others as `adaptive` in two hops, so only a simulation
            tells them apart.
    """

    codec: str = "none"
    hops: int = 1
    late: bool = False
    algorithm: str = ADAPTIVE

    @property
    def options(self) -> dict[str, Any]:
        return {"codec": self.codec, "hops": self.hops, "late": self.late}

    @property
    def table(self) -> dict[str, Any]:
        if self.algorithm == ADAPTIVE:
            return {"name": ADAPTIVE, **self.options}
        return {"name": self.algorithm} | ({} if self.codec == "none" else {"codec": self.codec})

    @property
    def description(self) -> str:
        name = "exact gradients" if self.codec == "none" else f"gradients in {self.codec}"
        if not self.is_elastic:
            return f"{name} ({self.algorithm})"
        return f"{name}, applied one step late" if self.late else name

    @property
    def margin(self) -> float:
        return 1.0 if self.codec == "none" and not self.late else LOSSY_MARGIN

    def step_s(self, group: Group) -> float:
        network = group.network
        is_one_machine = len(network.machines) == 1
        hop = _summing_hop(network)
        chunks = 1 if self.hops == 1 else hop.count
        byte_s = hop.all_reduce_s(1.0, self.hops)
        total = group.sizes.total(self.codec)
        transfers = sorted(self._transfers(group), key=lambda each: each[0])[::-1]
        queued = accumulate(nbytes for _, nbytes in transfers)  # a bucket, and all that become ready after it
        hidden = ((1 - ready) * group.last_pass_s for ready, _ in transfers)
        exposed_s = max(0.0, *(nbytes * byte_s - early for nbytes, early in zip(queued, hidden, strict=True)))
        sum_s = self.hops * hop.latency_s + exposed_s + (0.0 if is_one_machine else _collecting_s(network, group.sizes))
        busy_s = self.busy_s(group)
        slowed_s = group.compute_s + total * hop.handling_byte_s * self.hops / chunks
        if self.late:
            return max(
                slowed_s + (LATE_UPDATES - 1) * group.update_s, sum_s, busy_s, LATE_UPDATES * group.spares_update_s
            )
        return max(slowed_s + sum_s, busy_s, group.spares_update_s)

    def busy_s(self, group: Group) -> float:
        hop = _summing_hop(group.network)
        chunks = 1 if self.hops == 1 else hop.count
        return group.sizes.total(self.codec) * (hop.all_reduce_s(1.0, self.hops) + hop.spares_byte_s / chunks)

    def sent_bytes(self, sizes: Sizes, workers: int) -> float:
        return sizes.total(self.codec) * (workers - 1) * (1 if self.hops == 1 else 2 / workers)

    def received_bytes(self, sizes: Sizes, workers: int) -> float:
        return sizes.total(self.codec) * (workers if self.hops == 1 else 1)

    def state_bytes(self, sizes: Sizes) -> float:
        """The parameters and the optimizer's two moments, which are rounded under a lossy codec."""
        return (3 if self.codec == "none" else 2) * sizes.total("none")

    def _transfers(self, group: Group) -> Iterator[tuple[float, int]]:
        """When in the last pass each part of the gradient is ready, and its bytes."""
        workers = len(group.shares)
        for spec, nbytes in zip(group.sizes.blocks, group.sizes.of_blocks(self.codec), strict=True):
            if spec.head is None or self.late or not sends_head_early(spec, nbytes, workers):
                yield spec.ready, nbytes
            else:
                yield spec.head.ready, nbytes
                yield spec.ready, lookup_bytes(spec)


def _summing_hop(network: Network) -> Hop:
    return network.workers if len(network.machines) == 1 else network.heads


def _collecting_s(network: Network, sizes: Sizes) -> float:
    """The time in which each head collects the gradients of its machine and returns the sum."""
    nbytes = sizes.total("none")
    links = ([network.links[head][peer] for peer in followers] for head, *followers in network.machines)
    return 2 * max(sum(latency_s + nbytes / bandwidth for latency_s, bandwidth in each) for each in links)


@dataclass(frozen=True, slots=True)
class Deltas(Method):
    """Local steps with streamed deltas. The fields are options of `adaptive`, but for one:

    Args:
        stride: the job's steps that a local step covers.
    """

    period: int
    stride: float = 1
    momentum: float = 0.0
    owners: Mapping[Peer, int] = field(default_factory=dict[Peer, int], hash=False)
    hops: int = 2

    @property
    def options(self) -> dict[str, Any]:
        options: dict[str, Any] = {"period": self.period}
        if self.momentum:
            options["momentum"] = self.momentum
        if self.owners:
            options["owners"] = dict(self.owners)
        if self.hops == 1:
            options["hops"] = 1
        return options

    @property
    def description(self) -> str:
        text = f"local steps, with one bit per parameter every {plural(self.period, 'step').removeprefix('1 ')}"
        return f"{text} and an outer momentum of {self.momentum:g}" if self.momentum else text

    @property
    def overlap(self) -> int:
        """The most local steps from sending a delta to applying its update."""
        return overlap_of(self.period)

    @property
    def margin(self) -> float:
        return LOCAL_MARGIN * (LONG_MARGIN if self.period > PERIODS[-1] else 1.0)

    def step_s(self, group: Group) -> float:
        network = group.network
        heads = network.heads
        nbytes = group.sizes.total(SIGNS.name) / self.period
        dense_bytes = group.sizes.total("none") / self.period
        averaging_s = max(
            (2 * hop.latency_s + hop.all_reduce_s(dense_bytes) for hop in network.within_machines), default=0.0
        )
        slowed_s = group.compute_s + averaging_s + CODING_PASSES * dense_bytes * network.memory_byte_s
        busy_s = self.busy_s(group)
        if not self._is_chunked(heads.count):
            return max(slowed_s + nbytes * heads.handling_byte_s, busy_s, (heads.latency_s + busy_s) / OVERLAP)
        bundle = self.bundle(group.sizes, heads.count)
        outer_s = self._outer_step_s(group)
        slowed_s += outer_s
        load = busy_s / max(busy_s, slowed_s)  # on a full link, each hop gets only half of it
        under_way_s = 2 * heads.latency_s + bundle * outer_s + busy_s * (1 + bundle) / (2 - load)
        shortest_overlap = overlap_of(self.period, is_urgent=self.momentum > 0)  # adapters may have a step more
        return max(
            slowed_s + 2 * nbytes * heads.handling_byte_s / heads.count,
            busy_s,
            under_way_s / shortest_overlap,
        )

    def busy_s(self, group: Group) -> float:
        heads = group.network.heads
        byte_s = heads.chunked_byte_s(self.owners) if self._is_chunked(heads.count) else heads.all_byte_s
        return group.sizes.total(SIGNS.name) / self.period * byte_s / LINK_LOAD

    def steps_per_exact_step(self, *, workers: float, steps: float, all_weights: bool) -> float:
        options = self.options
        return steps_per_exact_step(options, members=workers, steps=steps, stride=self.stride, all_weights=all_weights)

    def sent_bytes(self, sizes: Sizes, workers: int) -> float:
        return sizes.total(SIGNS.name) / self.period * (workers - 1) * (2 / workers if self._is_chunked(workers) else 1)

    def received_bytes(self, sizes: Sizes, workers: int) -> float:
        return (1 if self._is_chunked(workers) else workers) * sizes.total(SIGNS.name) / self.period

    def queued_bytes(self, sizes: Sizes, machines: int) -> float:
        pieces = 2 if self._is_chunked(machines) else max(0, machines - 2)
        return OVERLAP * pieces * sizes.total(SIGNS.name) / self.period

    def flows(self, machines: int) -> int:
        """In two hops, each other machine may be sent a delta and an update at once."""
        return self.hops * (machines - 1) if machines >= SMALLEST_GROUP else 1

    def bundle(self, sizes: Sizes, machines: int) -> int:
        return bundle_of(sizes.numel, self.period, len(self.owners) or machines) if self._is_chunked(machines) else 1

    def state_bytes(self, sizes: Sizes) -> float:
        """It catches up beforehand."""
        return 0.0

    def _outer_step_s(self, group: Group) -> float:
        """The time in which an owner orthogonalises its chunk of a round. It shares its device with the passes."""
        if not self.momentum:
            return 0.0
        share = max(self.owners.values()) / sum(self.owners.values()) if self.owners else 1 / group.network.heads.count
        largest_tiles_s = group.sizes.orthogonalisation_flops / self.period * group.network.flop_s
        return share * min(largest_tiles_s, FLOPS_SHARE * group.compute_s * group.network.heads.count)

    def _is_chunked(self, machines: int) -> bool:
        return self.hops == 2 and (machines >= SMALLEST_GROUP or self.momentum > 0)


RING = Gradients(hops=2, algorithm="all-reduce")
FACTORS = Gradients(hops=2, algorithm="poseidon")
GRADIENTS = (
    RING,
    Gradients(hops=2, algorithm="direct-all-reduce"),
    FACTORS,
    Gradients(hops=2, algorithm="caramel"),
    *(replace(RING, codec=codec) for codec in CODECS if codec != "none"),
    *(Gradients(codec, hops, late) for codec, hops, late in product(CODECS, (1, 2), (False, True))),
)
"""All ways to sum gradients that are tried. The other methods are `Deltas`, with each of `PERIODS`."""


def method_of(options: Mapping[str, Any], stride: float = 1) -> Method:
    """The method that these `Method.options` select."""
    if options.get("period"):
        return Deltas(stride=stride, **options)
    return Gradients(options["codec"], options["hops"], options["late"])


def allowed_methods(
    fixed: Mapping[str, Any], group: Group, *, can_stream: bool, steps: float | None = None, elastic: bool = True
) -> Iterator[Method]:
    """The methods that `group` may use if the job has `fixed` these options, the more exact ones of each kind first.

    Args:
        steps: the length of the run, if `shoal.mixing.deltas.group_rule` applies to its optimizer.
        elastic: list only the methods that an elastic run can use.
    """
    period = fixed.get("period")
    if can_stream and (period or not fixed):
        yield from _streamed(fixed, group, steps)
    if group.stride > 1 or (period and len(group.network.machines) > 1):
        return
    yield from _summed(elastic, **{key: fixed[key] for key in ("codec", "hops", "late") if key in fixed})


@cache
def _summed(elastic: bool, **fixed: Any) -> tuple[Gradients, ...]:
    """Those of `GRADIENTS` with the `fixed` options. `adaptive` also takes a codec that is not among them."""
    others = [each for each in GRADIENTS if not each.is_elastic and fixed.items() <= each.options.items()]
    adaptive = dict.fromkeys(replace(each, **fixed) for each in GRADIENTS if each.is_elastic)
    return (*adaptive,) if elastic else (*others, *adaptive)


def _streamed(fixed: Mapping[str, Any], group: Group, steps: float | None) -> Iterator[Deltas]:
    heads = group.network.heads
    hops = fixed.get("hops", 2)
    is_large = heads.count >= SMALLEST_GROUP and hops == 2
    owners = fixed.get("owners", heads.owners if is_large else {})
    members = len(group.shares)
    periods = [*PERIODS]
    if is_large and steps is not None:
        periods += [period for period in LONG_PERIODS if steps / group.stride / period >= FEWEST_ROUNDS]
    for period in [fixed["period"]] if fixed.get("period") else periods:
        momentum = 0.0
        if is_large and steps is not None:
            momentum = outer_momentum(members=members, period=period, rounds=steps / group.stride / period)
        yield Deltas(period, group.stride, fixed.get("momentum", momentum), owners, hops)
