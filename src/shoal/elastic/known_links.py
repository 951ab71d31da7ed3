"""One member's measurements of its links, over all epochs."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from shoal.core.world import Peer, World
from shoal.elastic.links import LinkMeter, Survey, Wanted, survey, suspected_links, wanted_links
from shoal.elastic.pings import Pings
from shoal.elastic.reports import MemberLinks, Reports

CONNECTING_S = 2.0
POLL_S = 0.02
"""The time that a joiner waits for connections to measure, and the interval at which it checks."""


class KnownLinks:
    """The measured links of one member, and its requests for new measurements.

    Args:
        local_workers: the workers on this member's machine.
        measures: whether decisions depend on the links.
    """

    def __init__(self, world: World, local_workers: Collection[Peer], *, measures: bool) -> None:
        self._world = world
        self._local_workers = local_workers
        self.measures = measures
        self._meter = LinkMeter(world)
        self._survey: Survey = {}
        self._distrusted: set[Peer] = set()
        self.suspects = set[Peer]()
        """The members whose links have answered a test late, and have not been measured since."""
        self.pings = Pings(world)
        self.is_outdated = False
        """Whether this member wants all links measured when the next epoch begins."""
        self.measured_at = 0.0
        self.measuring_s = 0.0
        """The time for which the last measurement has delayed training."""

    @property
    def machine(self) -> str:
        return min(self._local_workers)

    async def survey(self) -> None:
        """Before this member asks to join, so that nobody waits: measure its machine's links."""
        world = self._world
        if self.measures and world.me == self.machine:
            if not world.founder:
                await self._await_connections()
            others = [peer for peer in world.present if peer not in self._local_workers]
            self._survey = await survey(world, self.pings, others)

    async def _await_connections(self) -> None:
        """Wait briefly for the connections to the members, unless loading has left time for them."""
        world = self._world
        deadline = world.now() + CONNECTING_S
        if all(peer in self._local_workers for peer in world.present):
            present = world.present
            while world.now() < deadline and (present != world.present or {*present} <= {*self._local_workers}):
                present = world.present
                await world.sleep(POLL_S)

    def distrust(self, peer: Peer) -> None:
        """Take state from `peer` only if no other member has it. If it was late, its link may be the cause."""
        self._distrusted.add(peer)
        self.is_outdated = self.measures

    def latest(self) -> MemberLinks:
        """The current latencies and bandwidths, and the distrusted members."""
        near = {peer: (link.latency_s, link.bandwidth_bytes_per_s) for peer, link in self._meter.links().items()}
        return MemberLinks(near=near, distrusted=tuple(sorted(self._distrusted & near.keys())))

    def report(self) -> MemberLinks:
        """The `latest` links, with this member's survey and its requests for measurements."""
        unmeasured = tuple(self._meter.unmeasured()) if self.measures else ()
        known = self.latest()
        if self._world.members.bypassed:
            return known
        return MemberLinks(
            near=known.near,
            distrusted=known.distrusted,
            unmeasured=unmeasured,
            suspected=tuple(sorted((self.suspects | self._meter.slow()) & known.near.keys())),
            survey=self._survey,
            is_outdated=self.is_outdated,
        )

    async def measure(self, reports: Reports[Any]) -> bool:
        """With all members: measure the links that their `reports` ask for. Returns whether there were any."""
        self._survey = {}
        links = {peer: report.links for peer, report in reports.items()}
        again = any(each.is_outdated for each in links.values())
        machines = {peer: report.compute.machine for peer, report in reports.items()}
        wanted = wanted_links(links, machines, again=again)
        if again:
            await self._measure_again(wanted, suspected_links(links))
        elif any(wanted.values()):
            await self._meter.measure(self._meter.adopt(wanted, links, machines))
        return again or any(wanted.values())

    async def _measure_again(self, regular: Wanted, suspected: Wanted) -> None:
        me = self._world.me
        await self._meter.measure({peer: {*regular[peer], *suspected[peer]} for peer in regular}, again=True)
        self._meter.forget_unless_slow({*suspected[me]} - {*regular[me]})
        self.suspects.clear()

    def measured(self, began: float) -> None:
        """Record a measurement that has delayed training since the time `began`."""
        self.measured_at = self._world.now()
        self.measuring_s = self.measured_at - began
