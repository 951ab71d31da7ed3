"""The time, memory and offloading choice of individual stages."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache, lru_cache
from typing import Any

from shoal.cluster import Device
from shoal.core.plan import Work
from shoal.core.state.block import UPDATE_BYTES_PER_ELEMENT
from shoal.core.streaming import parts_of
from shoal.memory import Part as Piece
from shoal.planners._protocol import Stage
from shoal.planners.costs.equivalence import Alike
from shoal.planners.costs.tensor_parallel import GroupTransfer, Member, Teams
from shoal.planners.costs.traffic import Traffic, traffic_of
from shoal.planners.memory.memory_limits import Memory
from shoal.planners.memory.offloading import AUTO, DeviceDemand, OffloadChoice, cheapest
from shoal.planners.memory.stage_memory import StageBytes
from shoal.schedule import Action, Stages
from shoal.utils import registry

KNOWN = 256
"""Cache size for the traffic and the schedules of pipelines, which recur among a search's candidates."""


@dataclass(frozen=True, slots=True)
class Part:
    """The cost of a stage: seconds per sample (`weight_s` is the weight-gradient part of `backward_s`) and memory.

    `again_s` is the part of `backward_s` that repeats the forward pass.
    With tensor parallelism, `members` has each device's cost per micro-batch and `inside` their transfers, forward and
    backward.
    """

    forward_s: float
    backward_s: float
    weight_s: float
    kept: StageBytes[float]
    members: tuple[Member, ...] = ()
    inside: tuple[tuple[GroupTransfer, ...], tuple[GroupTransfer, ...]] = ((), ())
    again_s: float = 0.0


class Parts:
    """Computes and caches stage costs, traffic and schedules for one problem."""

    def __init__(self, teams: Teams, alike: Alike, memory: Memory) -> None:
        self.teams, self.alike, self.memory = teams, alike, memory
        self.chain, self.problem = teams.chain, teams.chain.problem
        devices = self.problem.cluster.devices
        self._has_fixed_costs = bool(self.problem.nf4_weights) or any(device.pass_time_s for device in devices)
        self._part, self._team = cache(self._make_part), cache(self._make_team)
        self.traffic, self._orders = lru_cache(KNOWN)(self._make_traffic), lru_cache(KNOWN)(_orders)

    def part(self, stage: Stage, micro: int = 1, *, filled: float = 1.0) -> Part:
        """The cost of `stage` in micro-batches of `micro`, whose samples share its fixed costs and its exchanges.

        Args:
            filled: the share of `micro` that an average micro-batch has.
        """
        if not stage.others:
            return self._part(stage, filled * micro if self._has_fixed_costs else 1)
        first = self.alike.team(stage.devices)
        part = self._team(Stage(first[0], stage.layers, first[1:]), micro)
        return part if first == stage.devices else _renamed(part, self.alike.names(stage.devices))

    def work(self, stage: Stage) -> Work:
        """The FLOPs, bytes and state of `stage`."""
        return self.chain.work(self.chain.over(stage.layers), stage.device)

    def orders(self, schedule: str, devices: Sequence[str], microbatches: int) -> Mapping[str, Sequence[Action]]:
        """Each device's actions under the named schedule, cached."""
        stages = Stages.of(devices)
        return self._orders(schedule, tuple(stages), stages.after, stages.returning, stages.teams, count=microbatches)

    def _make_traffic(self, stages: tuple[Stage, ...], micro: int) -> Traffic:
        return traffic_of(self.chain, self.teams.wires, stages, micro, self.problem.codecs)

    def _make_part(self, stage: Stage, micro: float) -> Part:
        work, device, recompute = self.work(stage), self.problem.cluster.device(stage.device), self.problem.recompute
        forward, backward, weight = (self._seconds(device, work, kind, micro, recompute) / micro for kind in "FBW")
        again = backward - self._seconds(device, work, "B", micro, False) / micro
        return Part(forward, backward, min(weight, backward), self.chain.kept(stage.layers), again_s=again)

    def _seconds(self, device: Device, work: Work, kind: str, samples: float, recompute: bool) -> float:
        """The time of one action."""
        passes = work.passes(kind, self.chain.flops[-1], recompute)
        cost = device.pass_cost(*work.cost(kind, samples, recompute), float(passes), self.problem.nf4_weights)
        return cost.seconds(1)

    def _make_team(self, stage: Stage, micro: int) -> Part:
        team, take = stage.devices, self.chain.over(stage.layers)
        forward, backward, weight = (float(self.teams.seconds(team, take, micro, kind)) / micro for kind in "FBW")
        members = self.teams.members(team, stage.layers, micro)
        there, back = (tuple(self.teams.handed(team, take, micro, back=back)) for back in (False, True))
        return Part(forward, backward, min(weight, backward), members[0].kept, members, (there, back))

    @property
    def recomputing(self) -> tuple[bool, ...]:
        """The activation checkpointing settings that a device may choose from."""
        problem = self.problem
        is_open = problem.memory == AUTO and problem.may_recompute and not problem.recompute
        return (False, True) if is_open else (problem.recompute,)

    def stay(
        self,
        own: Sequence[Stage],
        held: Mapping[bool, float],
        *,
        micro: int,
        count: float,
        flying: int,
        arriving: float,
        copies: float,
    ) -> OffloadChoice:
        """The offloading choice of a device that computes the stages `own` without tensor parallelism.

        Args:
            held: for each setting in `recomputing`, peak bytes without offloading, excluding `arriving`.
            count, flying: its micro-batches per step, and the maximum number in flight.
            copies: bytes of parameters borrowed from other stages.
        """
        problem, name = self.problem, own[0].device
        holds = [
            DeviceDemand(
                parts=tuple(self._pieces(stage, micro, recompute=recompute) for stage in own),
                held=nbytes + arriving,
                arriving=arriving,
                flying=1 if recompute and problem.blocks is None else flying,
                updated=UPDATE_BYTES_PER_ELEMENT * sum(map(self.elements, own)),
                recompute=recompute,
                pinned=copies + self._working(own, micro, recompute=recompute),
            )
            for recompute, nbytes in held.items()
        ]
        device = replace(problem.cluster.device(name), below_bytes=self.memory.room_below(name))
        stay = cheapest(device, self.memory.room(name), holds, count, problem.memory, problem.refuses)
        return replace(stay, held=stay.held - (0.0 if stay.blocks_below else arriving))

    def _working(self, own: Sequence[Stage], micro: int, *, recompute: bool) -> float:
        """The most that one layer of these stages needs while it runs, in addition to what it keeps."""
        held = (self.chain.checkpointed if recompute else None) or self.chain.plain
        at = [k for stage in own for k in stage.layers]
        return float(self.chain.padded(micro * (held.peak - held.saved)[at].max()) + held.largest[at].max())

    def _pieces(self, stage: Stage, micro: int, *, recompute: bool) -> tuple[Piece, ...]:
        """The layers of `stage`, or the pages of the whole model, with their seconds for a micro-batch."""
        device, work = self.problem.cluster.device(stage.device), self.work(stage)
        forward, backward = (self._seconds(device, work, kind, micro, recompute) for kind in "FB")
        if self.problem.lean is not None:
            (layer,) = self.problem.graph.layers
            saved = self.chain.padded(layer.saved_fixed_bytes - self.problem.forgotten_bytes)
            sizes = {"parameters": layer.parameter_bytes, "gradients": self.chain.trained_bytes[0], "saved": saved}
            times = {"forward_s": forward, "backward_s": backward}
            return (Piece(**sizes, **times, state=work.state_bytes, unit=None, lean=self.problem.lean),)
        if self.problem.pages:
            kept = self.problem.recomputed_share if recompute else 1.0
            return tuple(
                replace(
                    part,
                    saved=self.chain.padded(part.saved * kept),
                    forward_s=part.forward_s * forward,
                    backward_s=part.backward_s * backward,
                )
                for part in parts_of(self.problem.pages, micro, recompute=recompute, state_bytes=work.state_bytes)
            )
        layers = [self.problem.graph.layers[k] for k in stage.layers]
        total = sum(layer.flops for layer in layers) or 1.0
        by_block = self.chain.checkpointed if recompute else None
        held = by_block or self.chain.plain
        return tuple(
            Piece(
                parameters=layer.parameter_bytes,
                gradients=self.chain.trained_bytes[k],
                state=layer.trainable_numel * self.problem.state_bytes_per_element
                + layer.parameter_bytes
                - self.chain.trained_bytes[k],
                saved=self.chain.padded(float(micro * held.saved[k] + held.fixed[k])),
                forward_s=forward * layer.flops / total,
                backward_s=backward * layer.flops / total,
                unit=k if by_block else 0 if recompute else None,
            )
            for k, layer in zip(stage.layers, layers, strict=True)
        )

    def elements(self, stage: Stage) -> float:
        """The number of trainable elements."""
        return self.chain.total(self.chain.trainable, stage.layers)


def _orders(schedule: str, *stages: Any, count: int) -> Mapping[str, Sequence[Action]]:
    """`Stages` compare by their devices only, so a cache needs their fields as separate arguments."""
    return registry.strategy("schedule", schedule)(Stages(*stages), count)


def _renamed(part: Part, new: Mapping[str, str]) -> Part:
    """`part` with the device and link names of an equivalent group."""

    def named(handed: GroupTransfer) -> GroupTransfer:
        crosses = tuple((new[name], capacity) for name, capacity in handed.way.crosses)
        return handed._replace(source=new[handed.source], way=replace(handed.way, crosses=crosses))

    there, back = (tuple(map(named, inside)) for inside in part.inside)
    members = tuple(replace(member, device=new[member.device]) for member in part.members)
    return replace(part, members=members, inside=(there, back))
