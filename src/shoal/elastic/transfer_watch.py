"""Gives up a transfer of state that all members wait for, if its link is much slower than their decision has assumed.

The members then measure their links and decide again. The receiver judges by what arrives, and then tests the links,
since a slow disk or processor would be no reason to decide otherwise. After it has given up one transfer, it gives up
no other until one has been completed, so a transfer without an alternative is repeated only once.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager

from shoal.core.world import Peer, Task, World
from shoal.elastic.link_tests import LinkTests
from shoal.elastic.links import SLOW_PATH
from shoal.elastic.pings import PING
from shoal.elastic.stalls import LONGEST_STALL_S, StallWatch
from shoal.runtime.step.state_transfer import Move

INTERVAL_S = 5.0
SLOW_INTERVALS = 3
"""A transfer is slow after so many slow intervals in a row. Each lasts at least `INTERVAL_S` and ends when bytes
arrive, so a pause of any length is only one."""


class TransferPace:
    """Decides whether a transfer of about `total` bytes stays below `least_bytes_per_s`, from its first bytes on."""

    def __init__(self, total: int, least_bytes_per_s: float) -> None:
        self._total = total
        self._least_bytes_per_s = least_bytes_per_s
        self._marks: list[tuple[float, int]] = []
        """The time and the bytes received at the beginning of each interval."""

    def is_slow(self, now: float, nbytes: int) -> bool:
        """Record that `nbytes` have arrived. Returns whether the transfer has been slow, both lately and on average,
        and has most of its bytes still to come."""
        marks = self._marks
        if marks and now - marks[-1][0] < INTERVAL_S:
            return False
        marks.append((now, nbytes))
        if len(marks) <= SLOW_INTERVALS or 2 * nbytes > self._total:
            return False
        spans = [(marks[0], marks[-1]), *((marks[-k - 2], marks[-k - 1]) for k in range(SLOW_INTERVALS))]
        return all(
            after - before < self._least_bytes_per_s * (until - since) for (since, before), (until, after) in spans
        )


class TransferWatch:
    """Watches the transfers to one member, over all epochs."""

    def __init__(self, world: World, tests: LinkTests, stalls: StallWatch) -> None:
        self._world = world
        self._tests = tests
        self._stalls = stalls
        self._has_given_up = False

    @contextmanager
    def receiving(self, moves: Sequence[Move]) -> Generator[Callable[[int], None]]:
        """A context in which this member receives its part of `moves`. Yields a function to call with the bytes that
        have arrived."""
        world = self._world
        states = [(peer, move.nbytes) for move in moves if move.to == world.me for peer in {*move.senders} - {move.to}]
        senders = sorted({peer for peer, _ in states})
        if not senders:
            yield lambda nbytes: None
            return
        flows = len({move.to for move in moves})
        bytes_per_s = min(self._tests.inbound[peer][1] for peer in senders) / flows
        pace = TransferPace(sum(nbytes for _, nbytes in states), bytes_per_s / SLOW_PATH)
        test: Task[None] | None = None

        def record(nbytes: int) -> None:
            nonlocal test
            if pace.is_slow(world.now(), nbytes) and not self._has_given_up and (test is None or test.done()):
                test = world.spawn(self._give_up_if_slow(senders, flows), PING)

        try:
            yield record
        finally:
            if test is not None:
                test.cancel()
        self._has_given_up = False

    async def _give_up_if_slow(self, senders: Sequence[Peer], flows: int) -> None:
        peer = await self._tests.first_slow(senders, within=LONGEST_STALL_S, flows=flows, is_inbound=True)
        if peer is not None:
            self._has_given_up = True
            self._stalls.abort(peer)
