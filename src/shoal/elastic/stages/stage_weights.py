"""The pretrained weights that a member of a pool downloads: those of its stages, and those that it may need later."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from functools import partial
from itertools import groupby, pairwise

from shoal.core import loading
from shoal.core.graph.spans import Span
from shoal.core.inputs import with_restored_model
from shoal.core.plan import Plan
from shoal.core.world import Peer
from shoal.elastic.layout import MemberContext
from shoal.elastic.stages.messages import StageAssignment
from shoal.elastic.stages.placement import ANY, Placement, parameters_of
from shoal.hub.transfer_rate import DownloadStatus
from shoal.job import Job
from shoal.runtime.loop.membership import LOAD
from shoal.runtime.loop.weights import LocalWeights, download
from shoal.utils.text import size


class StageWeights:
    """One member's downloads, over all epochs."""

    def __init__(self, member: MemberContext) -> None:
        self._member = member
        self._weights = member.run_options.weights
        self.sizes: dict[str, int] = {}
        """Parameter name → its number of elements; empty unless weights are downloaded."""
        self._upcoming: Collection[str] = ()
        """The parameters to download before asking for a new plan."""

    async def prepare(self) -> None:
        if not isinstance(self._weights, LocalWeights):
            self.sizes = await self._member.world.run(partial(parameter_sizes, self._member.job), LOAD)

    def missing(self) -> tuple[int, ...]:
        """The bytes that this member would have to download for each parameter, for `StageState.missing`."""
        return tuple(self._weights.missing_bytes([name]) for name in self.sizes)

    async def download(self, plan: Plan) -> str:
        """Get this member's weights for `plan`. Returns why that has failed, or nothing."""
        member = self._member

        def progress(status: DownloadStatus) -> None:
            member.show_wait(f"downloading this member's layers: {status}")

        parameters = self._expanded(parameters_of(plan, member.world.me))
        return await download(member.world, self._weights, parameters, progress, member.run_options.should_stop)

    def prefetch(self, placement: Placement, order: StageAssignment) -> None:
        """Download this member's layers of a better plan in the background, or else those that it could take over."""
        member = self._member
        me = member.world.me
        wanted = self._expanded((order.upcoming or {}).get(me, ()))
        self._upcoming = wanted if self._weights.missing_bytes(wanted) else ()
        purpose = "will take over"
        if not self._upcoming:
            wanted = could_take_over(placement, me, self.sizes) if member.job.run.prefetch else ()
            purpose = "could take over after a failure; `shoal join --no-prefetch` declines that"
        self._weights.prefetch(wanted)
        if nbytes := self._weights.missing_bytes(wanted):
            member.note(f"downloading {size(nbytes)} of layers that this member {purpose}")

    def poll(self) -> None:
        """Ask for the better plan once its weights are here."""
        if self._upcoming and not self._weights.missing_bytes(self._upcoming):
            self._upcoming = ()
            self._member.monitor.renew("this member has downloaded its layers of a better plan")

    def _expanded(self, parameters: Collection[str]) -> Collection[str]:
        return self.sizes if ANY in parameters else parameters


def parameter_sizes(job: Job) -> dict[str, int]:
    loaded = with_restored_model(job, partial(loading.skeleton, job))
    return {name: parameter.numel() for name, parameter in loaded.model.named_parameters()}


def could_take_over(placement: Placement, me: Peer, sizes: Mapping[str, int]) -> list[str]:
    """The parameters that `me` could take over if another member fails. For a stage, these are each neighbour's nearest
    layers that fit into its free memory; for a spare, those of the members that it could replace.

    A layer is assumed to take its parameters' share of its present holder's memory.

    Args:
        sizes: the elements of each parameter, in the model's order.
    """
    plan = placement.plan
    free_bytes = placement.free_bytes(me)
    if me not in plan.peers:
        replaceable = [peer for peer in plan.peers if plan.planned_bytes(peer) <= free_bytes]
        held = {name for peer in replaceable for name in parameters_of(plan, peer)}
        return [name for name in sizes if name in held or ANY in held]
    names: list[str] = []
    for neighbour, layers in _adjacent_layers(plan, me, sizes):
        elements = sum(sizes.get(name, 0) for name in parameters_of(plan, neighbour))
        free_elements = elements * free_bytes / max(1.0, plan.planned_bytes(neighbour))
        for layer in layers:
            free_elements -= sum(sizes[name] for name in layer)
            if free_elements >= 0:
                names += layer
    return names


def _adjacent_layers(plan: Plan, me: Peer, sizes: Mapping[str, int]) -> Iterator[tuple[Peer, list[list[str]]]]:
    """The holder of each stage next to one of `me`, and the parameters of its layers, the nearest first."""
    for route in plan.routes:
        for earlier, later in pairwise(route.segments):
            if earlier.device == me and later.span is not None:
                yield later.device, _layers(later.span, sizes)
            elif later.device == me and earlier.span is not None:
                yield earlier.device, _layers(earlier.span, sizes)[::-1]


def _layers(span: Span, sizes: Mapping[str, int]) -> list[list[str]]:
    def layer_of(name: str) -> str:
        return next((path for path in span.own if name.startswith(f"{path}.")), name)

    held = {*span.parameters}
    names = [name for name in sizes if name in held]
    names.sort(key=lambda name: name.startswith(tuple(f"{path}." for path in span.before)))  # a tied head comes last
    return [list(layer) for _, layer in groupby(names, layer_of)]
