"""Ends a wait for a link that has stalled.

A step that is overdue may be waiting for a link or for a member, so a short burst tests the links. If it stalls, the
step is given up at once: a transfer that was planned for a link fifty times as fast must not be waited for.

A link may even be too slow for the members to agree on that. The first worker that still answers then *bypasses* the
members behind it, with the votes of the other workers, and those members stand by until their links have recovered.
Members without samples are bypassed in the same way if they hold up the beginning of an epoch. Those that keep copies
of checkpoints are tested all the time, so that they are bypassed before a checkpoint waits for them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import NoReturn

from shoal.core.world import Peer, Task, World
from shoal.elastic.known_links import KnownLinks
from shoal.elastic.link_tests import LinkTests
from shoal.elastic.pings import PING
from shoal.errors import PeerLost

STALL_S = 2.0
LONGEST_STALL_S = 30.0
"""The usual bounds of the time after which a link has stalled."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StallLimits:
    """The links that a member tests once it has waited for `overdue_s`, and their deadlines.

    Args:
        workers: the workers of the last decision, in the order in which they may bypass others.
        bursts: the members whose links carry this member's steps.
        burst_s, queued_bytes, flows: as for `LinkTests.first_stalled`.
        echoes: the members that may be bypassed → the deadline of their echo.
        bypass_s: for how long this member waits for a bypass before it asks all for a ballot.
        reserves: those of `echoes` that are tested even if nothing is overdue.
        settling_s: by when all workers have ended a step that this member has ended.
    """

    overdue_s: float
    workers: tuple[Peer, ...]
    bursts: tuple[Peer, ...] = ()
    burst_s: float = LONGEST_STALL_S
    queued_bytes: float = 0.0
    flows: int = 1
    echoes: Mapping[Peer, float] = field(default_factory=dict[Peer, float])
    bypass_s: float = STALL_S
    reserves: tuple[Peer, ...] = ()
    settling_s: float = 0.0


class StallWatch:
    """Tests one member's links whenever a wait is overdue."""

    def __init__(self, world: World, links: KnownLinks, tests: LinkTests) -> None:
        self._world = world
        self._links = links
        self._tests = tests
        self._tasks: list[Task[None]] = []
        self.progress_at = 0.0
        """The time at which the current wait began."""

    def watch(self, limits: Callable[[], StallLimits]) -> None:
        """Start watching with these `limits`, and cancel any earlier watch."""
        self.stop()
        self.progress_at = self._world.now()
        first = limits()
        if first.bursts or first.echoes:
            self._tasks.append(self._world.spawn(self._watch(limits), PING))
        if first.reserves and self._world.me == first.workers[0]:
            self._tasks.append(self._world.spawn(self._watch_reserves(limits), PING))

    def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        self._tasks.clear()

    async def _watch_reserves(self, limits: Callable[[], StallLimits]) -> None:
        """Ping the reserves regularly, and bypass those that are silent. A bypass aborts the step in progress, so it
        waits until the next has just begun."""
        world = self._world
        while True:
            await world.sleep(STALL_S)
            current = limits()
            silent = await self._links.pings.unresponsive({peer: current.echoes[peer] for peer in current.reserves})
            began = self.progress_at
            until = world.now() + current.overdue_s
            while silent and self.progress_at == began and world.now() < until:
                await world.sleep(current.settling_s)
            await world.sleep(current.settling_s)
            if silent and world.bypass(silent, current.workers):
                self._record_stall(silent[0])

    async def _watch(self, limits: Callable[[], StallLimits]) -> None:
        world = self._world
        while True:
            began = self.progress_at
            overdue_s = limits().overdue_s
            await world.sleep(max(0.0, began + overdue_s - world.now()))
            while self.progress_at == began:
                current = limits()
                await self._test(current)
                waited_s = world.now() - began
                until = world.now() + (waited_s if current.bursts else min(waited_s, LONGEST_STALL_S))
                while self.progress_at == began and world.now() < until:
                    await world.sleep(overdue_s)

    async def _test(self, limits: StallLimits) -> None:
        """If a link has stalled, end the attempt of all members: by a bypass, or by `PeerLost` of this member."""
        world = self._world
        echoes = world.spawn(self._unresponsive(limits), PING)
        try:
            stalled = await self._tests.first_stalled(
                limits.bursts, within=limits.burst_s, queued_bytes=limits.queued_bytes, flows=limits.flows
            )
            unresponsive = await echoes
        finally:
            echoes.cancel()
        stalled = next((peer for peer in unresponsive if peer in (*limits.bursts, *limits.workers)), stalled)
        if stalled is not None:
            self.abort(stalled)

    def abort(self, stalled: Peer) -> NoReturn:
        """From a background task, end the attempt of all members, which then measure their links."""
        self._record_stall(stalled)
        raise PeerLost(self._world.me, 0, f"has a stalled link to {stalled}")

    async def _unresponsive(self, limits: StallLimits) -> list[Peer]:
        """The members that do not answer, if no bypass of them has ended the attempt."""
        world = self._world
        unresponsive = self._links.pings.unresponsive
        silent = await unresponsive(limits.echoes)
        if not silent:
            return []
        if world.me == next(peer for peer in limits.workers if peer not in silent):
            if world.bypass(silent, limits.workers):
                self._record_stall(silent[0])
            elif world.me == limits.workers[0] and len(silent) == 1:  # no other member will try
                return silent
        return await unresponsive(dict.fromkeys(silent, limits.bypass_s))

    def _record_stall(self, stalled: Peer) -> None:
        self._links.is_outdated = True
        self._links.suspects.add(stalled)
        self._world.event("link-stalled", to=stalled)
