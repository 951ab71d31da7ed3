"""Single paths between the members of an elastic run that are cut or slow, and the notes that name them.

A member that reaches only some of the others is shut out. It waits instead of training alone, since it knows that the
run goes on. A slow path is priced by the decision like any other link.
"""

from __future__ import annotations

from typing import Any

from shoal.core.world import Peer, World
from shoal.elastic.clock import RegroupClock
from shoal.elastic.layout import MemberContext
from shoal.elastic.links import slow_paths
from shoal.elastic.reports import Reports
from shoal.utils.text import names

READMISSION_S = 3.0
"""How long a member that is no longer shut out waits to be taken in, before it goes on alone."""


class LastingCuts:
    """Tells cuts from the moments in which a newcomer is still connecting to the members.

    Args:
        lasting_s: the time after which a peer that is shut out counts as such.
    """

    def __init__(self, world: World, lasting_s: float) -> None:
        self._world = world
        self._lasting_s = lasting_s
        self._due: dict[Peer, float] = {}

    def poll(self) -> dict[Peer, tuple[Peer, ...]]:
        """The entries of `World.shut_out` that have lasted."""
        now = self._world.now()
        shut_out = self._world.shut_out
        self._due = {peer: self._due.get(peer, now + self._lasting_s) for peer in shut_out}
        return {peer: unreached for peer, unreached in shut_out.items() if now >= self._due[peer]}


class PathWatch:
    """One worker's notes on cut and slow paths, and its wait if it is shut out itself."""

    def __init__(self, member: MemberContext) -> None:
        self._member = member
        self._world = member.world
        self._cuts = LastingCuts(member.world, member.job.run.peer_deadline)
        self._noted = set[Peer]()
        self._slow = set[tuple[Peer, Peer]]()

    @property
    def must_wait(self) -> bool:
        """Whether this machine is shut out by itself, and would only repeat the steps of the others."""
        return self._world.me in self._world.shut_out and self._may_wait

    @property
    def _may_wait(self) -> bool:
        world = self._world
        run_options = self._member.run_options
        is_alone = {*world.peers} <= {world.me, *(run_options.local_workers or ())}
        is_over = self._member.history.has_final_model or run_options.is_kept
        return is_alone and not (is_over or run_options.should_stop() or run_options.ends_run())

    async def await_connection(self, clock: RegroupClock, within: float) -> bool:
        """Put off a meeting for as long as this machine `must_wait`, and then for the time that the others need to
        take it in. Returns whether its members have changed."""
        world = self._world
        if not self.must_wait:
            return False
        deadline = world.now() + within
        shut_out_at = world.now()
        self._member.show_wait(f"waiting for a connection to {names(world.shut_out[world.me])}")

        def is_over() -> bool:
            nonlocal shut_out_at
            self.poll()
            if self.must_wait:
                shut_out_at = world.now()
            return not self._may_wait or world.now() > min(deadline, shut_out_at + READMISSION_S)

        return await clock.await_change(is_over)

    def poll(self) -> bool:
        """Note each cut once. Returns whether there is a new one."""
        cuts = self._cuts.poll()
        new = sorted(cuts.keys() - self._noted)
        self._noted = {*cuts}
        for peer in new:
            self._member.note(f"{peer} cannot reach {names(cuts[peer])}, and takes no part until it can")
        return bool(new)

    def note_slow_paths(self, reports: Reports[Any], step: int) -> None:
        """Name the slowest of the paths that have become slow."""
        paths = slow_paths(reports) if self._member.monitor.links.measures else {}
        if new := [(bandwidth, ends) for ends, bandwidth in paths.items() if ends not in self._slow]:
            bandwidth, (one, other) = min(new)
            self._member.note(f"the path between {one} and {other} carries only {8e-6 * bandwidth:.2g} Mbit/s", step)
        self._slow = {*paths}
