"""How a member leaves an elastic run when its user stops it.

A replica departs at once. A member with a shard first asks for an epoch in which the others get what they need of it.
The last member stops the run instead.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager

from shoal.elastic.clock import POLL_S
from shoal.elastic.layout import MemberContext
from shoal.errors import PeerLost

GRACE_SHARE = 1 / 3
"""The share of ``run.stop_grace`` for which a member that is stopped waits for the others to let it go."""
NEWCOMER_GRACE_S = 1.0
"""The same time for a member that has not been given a role yet, and so has nothing that the others need."""


class Departure:
    """One member's departure from the run. `is_sharded` is as in `ElasticLayout`."""

    def __init__(self, member: MemberContext, *, is_sharded: bool) -> None:
        self._member = member
        self._world = member.world
        self._should_stop = member.run_options.should_stop
        self._is_sharded = is_sharded
        self._is_leaving = False
        """Whether this member has asked for an epoch in which it hands its state over, or was told to leave."""
        self._has_departed = False
        self._has_role = False

    def wishes_to_leave(self) -> bool:
        """Whether this member's report should say that it is leaving."""
        if self._is_sharded and self._should_stop():
            self._is_leaving = True
        return self._is_leaving

    def record_role(self) -> None:
        """Record that a decision has given this member a role."""
        self._has_role = True

    def dismiss(self) -> None:
        """Record that the epoch's decision tells this member to leave."""
        self._is_leaving = True

    def hand_over_if_asked(self) -> None:
        """Ask for an epoch that saves this member's shard, after which it can depart."""
        if self._should_stop() and not self._is_leaving:
            self._is_leaving = True
            self._member.monitor.renew("this member leaves, and hands its state over")

    def depart_if_asked(self) -> None:
        if (self._is_leaving or self._should_stop()) and len(self._world.peers) > 1:
            self._depart()

    def dropped(self) -> None:
        """As `Membership.dropped`. A replica that has been asked to stop departs now."""
        if self._should_stop() and not self._is_sharded:
            self._depart()

    def _depart(self) -> None:
        if not self._has_departed:
            self._has_departed = True
            self._world.depart()

    @property
    def _may_leave_unannounced(self) -> bool:
        return self._member.run_options.local_workers is not None and not (self._is_sharded and self._has_role)

    def end_wait_if_asked(self) -> None:
        """Called while this member waits to be admitted, or for the members to agree after a failure. That takes as
        long as the slowest one's computation."""
        if self._should_stop() and self._may_leave_unannounced:
            self._depart()

    @contextmanager
    def watching(self) -> Generator[None]:
        """A context for each attempt, which is aborted if a stopped member cannot leave in time."""
        task = self._world.spawn(self._leave_in_time(), "leaving") if self._may_leave_unannounced else None
        try:
            yield
        finally:
            if task is not None:
                task.cancel()

    async def _leave_in_time(self) -> None:
        """Abort the attempt if this member was asked to stop but is kept from leaving, by a member that stalls, is in
        a long step or is receiving the model."""
        world = self._world
        while not self._should_stop():
            await world.sleep(POLL_S)
        grace_s = GRACE_SHARE * self._member.job.run.stop_grace
        await world.sleep(min(grace_s, NEWCOMER_GRACE_S))
        if self._has_role:
            await world.sleep(grace_s - NEWCOMER_GRACE_S)
        if len(world.peers) > 1 and world.me in world.peers and self._may_leave_unannounced:
            self._depart()
            raise PeerLost(world.me, self._member.history.done, "was stopped")
