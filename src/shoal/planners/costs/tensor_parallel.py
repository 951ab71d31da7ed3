"""The analytic cost of a tensor-parallel stage.

The group's first member, its leader, computes the operators that cannot be divided. Each member computes a share of
every region (`shoal.core.graph.Region`), in whole units and in proportion to its speed. The leader distributes the
inputs and combines the outputs; gradients take the reverse path. Regions run in sequence, so

    pass       the leader's undivided work + max(its shards, the slowest other member's shards + transfers both ways)
    transfer   one latency per region + the bytes of all shards / the bandwidth that they share
    memory     a member's share of parameters, state and saved activations, plus the whole of each shard's input

All costs are sums over layers, so `shoal.planners.costs.chain.runs` gives matrices over all layer ranges.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from functools import cache, reduce
from itertools import accumulate, pairwise, repeat
from operator import getitem
from typing import Any, NamedTuple

import numpy as np

from shoal.core.graph import OpGraph, Region
from shoal.core.graph.opgraph import ITEM_BYTES, Passes
from shoal.planners.costs.chain import Chain, Take, running, trainable_bytes
from shoal.planners.costs.links import LinkCost, LinkCosts, busy_seconds
from shoal.planners.costs.partition import apportion
from shoal.planners.memory.stage_memory import StageBytes

Team = tuple[str, ...]
"""A tensor-parallel group: device names, the leader first."""
TINY = 1e-12
"""Replaces a duration of zero seconds in divisions."""
_PASSES = tuple(each.name for each in fields(Passes))


@dataclass(frozen=True, slots=True, kw_only=True)
class Member:
    """One member's seconds per micro-batch and its memory."""

    device: str
    forward_s: float
    backward_s: float
    kept: StageBytes[float]


class GroupTransfer(NamedTuple):
    """A transfer within a group in one pass of a micro-batch; `out` is true if the leader sends it."""

    source: str
    nbytes: Any
    messages: Any
    way: LinkCost
    out: bool

    @property
    def seconds(self) -> Any:
        return self.messages * self.way.latency_s + self.nbytes / self.way.rate


class Teams:
    """Tensor-parallel costs for one problem. Arguments named `take` select layers; see `Chain`."""

    def __init__(self, chain: Chain, wires: LinkCosts) -> None:
        self.chain, self.wires, self.cluster = chain, wires, chain.problem.cluster
        self.regions = _divided(chain.graph)
        self._sums = {units: self._add_up(units) for units in sorted({region.units for region in self.regions})}
        self._shares, self._speeds = cache(self._make_shares), cache(self._make_speeds)
        self.sizes, self._ends = cache(self._sizes), cache(lambda *what: tuple(accumulate(self.sizes(*what))))

    def _sizes(self, team: Team, units: int) -> tuple[int, ...]:
        """Each member's number of `units`, possibly 0, balanced so that the leader also has time for undivided work."""
        return tuple(apportion(units, self._speeds(team), least=0))

    def _make_speeds(self, team: Team) -> list[float]:
        """Weights proportional to each member's share of the regions."""
        layers = sorted({region.layer for region in self.regions})
        if not layers:
            return [self.cluster.device(name).flops for name in team]
        take = self.chain.over(layers)

        def seconds(name: str, work: Mapping[str, Any]) -> float:
            return sum(float(self._lasting(name, take, work, 1.0, kind)) for kind in "FB")

        whole = {name: self._sum(name, take) for name in _PASSES}
        rest = {name: take(self.chain.sums[name]) - each for name, each in whole.items()}
        alone = [max(seconds(name, whole), TINY) for name in team]
        left = seconds(team[0], rest)
        together = (1.0 + left / alone[0]) / sum(1.0 / each for each in alone)
        return [max(0.0, together - left) / alone[0], *(together / each for each in alone[1:])]

    def seconds(self, team: Team, take: Take, samples: float, kind: str) -> Any:
        """The duration of one action (F, B, I or W) on a micro-batch, from first input to last output."""
        rest = self._computing(team, 0, take, samples, kind, rest=True)
        own, *others = [self._computing(team, at, take, samples, kind) for at in range(len(team))]
        if not others:
            return rest + own
        ways = 0.0 if kind == "W" else self._travelling(team, take, samples, back=kind != "F")
        return rest + np.maximum(own, np.maximum.reduce(others) + ways)

    def members(self, team: Team, layers: Sequence[int], samples: float) -> tuple[Member, ...]:
        """Each member's cost for a micro-batch of a stage of these `layers`."""
        take = self.chain.over(layers)

        def seconds(at: int, kind: str) -> float:
            rest = 0.0 if at else self._computing(team, 0, take, samples, kind, rest=True)
            return float(rest + self._computing(team, at, take, samples, kind))

        held = self.kept(team, take, self.chain.kept(layers))
        return tuple(
            Member(device=name, forward_s=seconds(at, "F"), backward_s=seconds(at, "B"), kept=held[at])
            for at, name in enumerate(team)
        )

    def kept[Bytes: (float, np.ndarray)](
        self, team: Team, take: Take, whole: StageBytes[Bytes]
    ) -> list[StageBytes[Bytes]]:
        """Each member's memory for layers that would take `whole` on a single device."""
        found, divided = [], {name: self._sum(name, take) for name in ("state", "saved", "fixed", "deferred")}
        for at, share in enumerate(self._shares(team)):
            holds = {name: self._sum(name, take, share) for name in divided}
            holds["saved"] = holds["saved"] + sum(
                (1.0 - part) * take(self._sums[units]["read_and_saved"]) for units, part in share.items() if part
            )
            made = sum(take(self._sums[units]["summed"]) for units, part in share.items() if part)
            holds["saved"] = holds["saved"] + made * (len(team) if at == 0 else 1)  # until their gradients arrive
            if at == 0:
                holds = {name: getattr(whole, name) - divided[name] + held for name, held in holds.items()}
            most = 1.0 if at == 0 else max(share.values(), default=0.0)
            passing = most * (whole.peak - whole.saved)
            found.append(replace(whole, **holds, largest=most * whole.largest, peak=holds["saved"] + passing))
        return found

    def owners(self, teams: Sequence[Team], layers: Sequence[int]) -> Iterator[tuple[tuple[str, ...], float]]:
        """Yield (devices, bytes) for each set of trainable parameters of `layers` with the same owners.

        If groups shard a region differently, each slice between their boundaries has its own owners (HexiScale's
        chunks).

        Args:
            teams: the group of each replica.
        """
        left = sum(self.chain.trained_bytes[layer] for layer in layers)
        for units, sums in self._sums.items():
            trained = self.chain.total(sums["trained"], layers)
            ends = [self._ends(team, units) for team in teams]
            for first, last in pairwise(sorted({0}.union(*ends))) if trained else ():
                holders = tuple(map(getitem, teams, map(bisect_right, ends, repeat(first)), strict=False))
                yield holders, trained * (last - first) / units
            left -= trained
        if left > 0.0:
            yield tuple(team[0] for team in teams), left

    def handed(self, team: Team, take: Take, samples: float, *, back: bool) -> list[GroupTransfer]:
        """The transfers within the group in a forward or backward pass."""
        found = []
        for at, share in enumerate(self._shares(team)):
            mine = {units: part for units, part in share.items() if part and at}
            if not mine:
                continue
            messages = sum(take(self._sums[units]["regions"]) for units in mine)
            read = sum(self._bytes("learned" if back else "read", take, units, samples) for units in mine)
            made = sum(
                self._bytes("summed", take, units, samples) + part * self._bytes("joined", take, units, samples)
                for units, part in mine.items()
            )
            there, here = (made, read) if back else (read, made)
            found.append(GroupTransfer(team[0], there, messages, self.wires.way(team[0], team[at]), True))
            found.append(GroupTransfer(team[at], here, messages, self.wires.way(team[at], team[0]), False))
        return found

    def _travelling(self, team: Team, take: Take, samples: float, *, back: bool) -> Any:
        """The time that the leader waits for transfers in one pass."""
        total: Any = 0.0
        handed = self.handed(team, take, samples, back=back)
        for out in (True, False):
            sent = [each for each in handed if each.out == out]
            late = reduce(np.maximum, [each.messages * each.way.latency_s for each in sent], 0.0)
            loads = busy_seconds((each.way, each.nbytes) for each in sent)
            total = total + late + np.maximum.reduce([0.0 * late, *loads.values()])
        return total

    def _computing(self, team: Team, at: int, take: Take, samples: float, kind: str, *, rest: bool = False) -> Any:
        """A member's compute time for its shards, or with `rest` for the undivided operators."""
        if rest:
            work = {name: take(self.chain.sums[name]) - self._sum(name, take) for name in _PASSES}
        else:
            work = {name: self._sum(name, take, self._shares(team)[at]) for name in _PASSES}
        return self._lasting(team[at], take, work, samples, kind)

    def _lasting(self, name: str, take: Take, work: Mapping[str, Any], samples: float, kind: str) -> Any:
        """The time of device `name` for `work`, at its efficiency on the selected layers."""
        flops, touched = Passes(**work).cost(kind, samples, self.chain.problem.recompute)
        device = self.cluster.device(name)
        seconds = np.maximum(flops / device.flops, touched / device.memory_bandwidth_bytes_per_s)
        passes = flops / (samples * self.chain.flops[-1] or 1.0)
        whole = device.pass_cost(0.0, 0.0, 1.0, self.chain.problem.nf4_weights)
        seconds = seconds / self.chain.work(take, name).efficiency + passes * whole.fixed_s
        return np.maximum(seconds, passes * whole.least_s)

    def _make_shares(self, team: Team) -> tuple[Mapping[int, float], ...]:
        """For each member: a region's number of units → the member's fraction of it."""
        sizes = {units: self.sizes(team, units) for units in self._sums}
        return tuple({units: own[at] / units for units, own in sizes.items()} for at in range(len(team)))

    def _sum(self, name: str, take: Take, share: Mapping[int, float] | None = None) -> Any:
        """The total of cost `name` over the regions of the selected layers, or a member's `share` of it."""
        total: Any = 0.0 * take(self.chain.flops)
        for units, sums in self._sums.items():
            total = total + (1.0 if share is None else share[units]) * take(sums[name])
        return total

    def _add_up(self, units: int) -> dict[str, np.ndarray]:
        """Prefix sums over layers for the regions that have this many units.

        In addition to costs: `regions` counts them; `read` is the bytes of their inputs, of which `learned` have a
        gradient and `read_and_saved` are saved by autograd; outputs are `summed` (per shard) or `joined` (in total).
        """
        found: dict[str, list[float]] = defaultdict(lambda: [0.0] * self.chain.count)
        for region in self.regions:
            if region.units == units:
                for name, amount in _told(self.chain, region).items():
                    found[name][region.layer] += amount
        return {name: running(amounts) for name, amounts in found.items()}

    def _bytes(self, name: str, take: Take, units: int, samples: float) -> Any:
        return samples * take(self._sums[units][name]) + take(self._sums[units][f"{name}_fixed"])


def _divided(graph: OpGraph) -> tuple[Region, ...]:
    """The regions worth sharding: those with FLOPs, and those that share their parameters, such as a tied embedding."""
    computed = {shared.name for region in graph.regions if region.flops for shared in region.parameters}
    return tuple(r for r in graph.regions if r.flops or any(shared.name in computed for shared in r.parameters))


def _told(chain: Chain, region: Region) -> dict[str, float]:
    ops = chain.graph.by_name
    trained = sum(trainable_bytes(ops[name]) for name in region.ops)
    state = region.trainable_numel * chain.problem.state_bytes_per_element
    told = {name: getattr(region, name) for name in _PASSES} | {
        "regions": 1.0,
        "state": state + region.parameter_bytes + region.buffer_bytes - trained,
        "saved": region.saved_bytes,
        "fixed": region.saved_fixed_bytes,
        "deferred": region.deferred_bytes,
        "trained": trained,
    }
    told |= dict.fromkeys(("read", "learned", "summed", "joined", "read_and_saved"), 0.0)
    told |= dict.fromkeys(("read_fixed", "learned_fixed", "summed_fixed", "joined_fixed"), 0.0)
    for name in region.reads:
        value, saved = ops[name].value, ops[name].saved_at in region.ops
        size = ITEM_BYTES.get(value.dtype, 4)
        told["read_and_saved"] += saved * size * value.per_sample
        for kind in ("read", "learned") if value.gradient else ("read",):
            told[kind] += size * value.per_sample
            told[f"{kind}_fixed"] += size * value.fixed
    made, size = region.given, ITEM_BYTES.get(region.given.dtype, 4)
    kind = "joined" if region.join == "concatenate" else "summed"
    told[kind], told[f"{kind}_fixed"] = size * made.per_sample, size * made.fixed
    return told
