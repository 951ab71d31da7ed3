"""Members that are shut out of an elastic run because they reach only some of the others.

Such a member waits instead of training alone, since it knows that the run goes on. All that see it name the path.
"""

from __future__ import annotations

from shoal.core.world import Peer, World
from shoal.runtime.elastic.layout import MemberContext
from shoal.utils.text import names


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


class CutPaths:
    """One worker's notes on cut paths, and its wait if it is shut out itself."""

    def __init__(self, member: MemberContext) -> None:
        self._member = member
        self._world = member.world
        self._cuts = LastingCuts(member.world, member.job.run.peer_deadline)
        self._noted = set[Peer]()

    @property
    def must_wait(self) -> bool:
        """Whether this machine is shut out by itself, and would only repeat the steps of the others."""
        world = self._world
        run_options = self._member.run_options
        is_alone = {*world.peers} <= {world.me, *(run_options.local_workers or ())}
        is_over = self._member.history.has_final_model or run_options.is_kept
        if world.me not in world.shut_out or not is_alone or is_over:
            return False
        return not (run_options.should_stop() or run_options.ends_run())

    def poll(self) -> bool:
        """Note each cut once. Returns whether there is a new one."""
        cuts = self._cuts.poll()
        new = sorted(cuts.keys() - self._noted)
        self._noted = {*cuts}
        for peer in new:
            self._member.note(f"{peer} cannot reach {names(cuts[peer])}, and takes no part until it can")
        return bool(new)
