"""The pretrained weights that a member of a pool downloads: those of its stages, and those that it may need later."""

from __future__ import annotations

from collections.abc import Collection
from functools import partial

from shoal.core import loading
from shoal.core.inputs import with_restored_model
from shoal.core.plan import Plan
from shoal.job import Job
from shoal.runtime.elastic.layout import MemberContext
from shoal.runtime.elastic.stages.messages import StageAssignment
from shoal.runtime.elastic.stages.placement import ANY, Placement, parameters_of
from shoal.runtime.elastic.stages.takeover import could_take_over
from shoal.runtime.loop.membership import LOAD
from shoal.runtime.loop.weights import LocalWeights, download
from shoal.utils.text import size
from shoal.utils.transfer_rate import DownloadStatus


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
