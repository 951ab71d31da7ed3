"""Decides which member of an elastic run fetches which block of the corpus, and from whom.

A worker fetches its next blocks first. In the background, the *friends*, who are all members but the host, keep the
rest of what the run needs. Each block has three *keepers* among them: the friend that will train on it, if any, and
others in rotation. Only the first keeper asks the host, which therefore uploads a block once, and two friends that
leave together take no last copy with them.

A block's only copy may leave with its friend, so the friends keep no more of those than the run has trained on so far.
That hardly delays a group. A single friend has all that it needs from about the middle of the run on.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Sequence
from itertools import groupby
from typing import Any

from shoal.core.world import Peer
from shoal.data import Drawn
from shoal.data.block_leases import BlockOrder, Use, uses_of
from shoal.elastic.reports import Reports, Stock
from shoal.elastic.shards.leasing import BLOCKS_AHEAD, stocks_of

COPIES = 3


class Distribution:
    """One member's view of the blocks during a membership epoch.

    Args:
        newcomers: the members that get no samples until they have a block. Each is given one that is needed late.
    """

    def __init__(self, order: BlockOrder, drawn: Drawn, reports: Reports[Any], newcomers: Collection[Peer]) -> None:
        self._uses = uses_of(drawn, order)
        self._blocks_per_step = order.batch * len(order.index.blocks) / order.index.windows
        self._workers = {peer for peer, share in drawn.shares[0][1].items() if share}
        self._machines = {peer: report.compute.machine or peer for peer, report in reports.items()}
        self._hosts = {peer for peer, report in reports.items() if report.wishes.is_host}
        self.friends = [peer for peer in reports if peer not in self._hosts]
        self._stocks: dict[Peer, Stock] = {}
        self._holders: list[set[Peer]] = [set() for _ in order.index.blocks]
        for peer, stock in stocks_of(reports).items():
            self.update(peer, stock)
        remaining = {*order.blocks_of(order.rest_of_pass(drawn.leases))}
        candidates = [block for block in self.needed(drawn.since) if block in remaining and self.sources(block)]
        beginners = [stock for stock in self._stocks.values() if len(stock.blocks) <= BLOCKS_AHEAD]
        reserved = {block for stock in beginners for block in stock.blocks}
        candidates = [block for block in candidates if block not in reserved] or candidates
        waiting = sorted(newcomers) if candidates else []
        self.first_blocks = {peer: candidates[-1 - k % len(candidates)] for k, peer in enumerate(waiting)}
        """Newcomer → the block with which it will begin."""

    def update(self, peer: Peer, stock: Stock) -> None:
        self._stocks[peer] = stock
        held = {*stock.blocks}
        for block, holders in enumerate(self._holders):
            (holders.add if block in held else holders.discard)(peer)

    def needed(self, step: int) -> list[int]:
        """The blocks that the run needs from `step` on, in the order of their next use."""
        return [*dict.fromkeys(use.block for use in self._uses_from(step))]

    def upcoming(self, peer: Peer, step: int) -> list[int]:
        """The next blocks that `peer` trains on: at least those that it mixes now, and those that it mixes next."""
        if peer not in self._workers:
            return []
        blocks: dict[int, None] = {}
        own = (use for use in self._uses_from(step) if use.worker in (peer, None))
        for count, (_, mix) in enumerate(groupby(own, key=lambda use: (use.first, use.last))):
            if count >= 2 and len(blocks) >= BLOCKS_AHEAD:
                break
            blocks |= dict.fromkeys(use.block for use in mix)
        return [*blocks]

    def _uses_from(self, step: int) -> Iterator[Use]:
        return (use for use in self._uses if use.last >= step)

    def sources(self, block: int) -> list[Peer]:
        """The preferred suppliers of `block`: friends before the host, and among either, those that have it before
        those that would have to make it."""
        origins = {peer for peer, stock in self._stocks.items() if stock.is_origin}
        holders = self._holders[block]
        return sorted(holders - self._hosts or origins - self._hosts or holders or origins)

    def fallbacks(self, block: int) -> list[Peer]:
        """All members that can supply `block`."""
        return [peer for peer, stock in self._stocks.items() if stock.is_origin or peer in self._holders[block]]

    def replaceable(self, peer: Peer, blocks: Sequence[int]) -> list[int]:
        """Those of `blocks` that `peer` may delete. Without an origin, the first machine by name keeps its copy, so
        that two do not rely on each other."""
        if any(stock.is_origin for stock in self._stocks.values()):
            return [*blocks]
        earlier = {other for other, machine in self._machines.items() if machine < self._machines[peer]}
        return [block for block in blocks if not earlier.isdisjoint(self._holders[block])]

    @property
    def _has_second_origin(self) -> bool:
        return any(self._stocks[friend].is_origin for friend in self.friends)

    def lacking(self, step: int) -> list[int]:
        """The blocks without which the friends could not finish the run from `step` on."""
        if self._has_second_origin:
            return []
        return [block for block in self.needed(step) if self._holders[block] <= self._hosts]

    def to_keep(self, peer: Peer, step: int) -> list[int]:
        """The blocks that `peer` should fetch in the background.

        Second copies come first, since the host would have to upload a block again if its only holder left. Of the
        first copies, those of the host's own blocks come last and in reverse: it may finish them before they are sent.
        """
        willing = [friend for friend in self.friends if self._stocks[friend].keeps]
        if peer not in willing or self._has_second_origin:
            return []
        users = {block: newcomer for newcomer, block in self.first_blocks.items() if newcomer in self.friends}
        for use in self._uses_from(step):
            if use.worker is not None and use.worker in willing:
                users.setdefault(use.block, use.worker)
        by_copies: list[list[int]] = [[] for _ in range(COPIES)]
        single_copies_left = max(1, math.ceil(step * self._blocks_per_step))
        for block in self.needed(step):
            machines = {self._machines[holder] for holder in self._holders[block] - self._hosts}
            single_copies_left -= len(machines) == 1
            if len(machines) >= COPIES or self._machines[peer] in machines:
                continue
            start = block % len(willing)
            ranking = [*filter(None, [users.get(block)]), *willing[start:], *willing[:start]]
            if peer == next(keeper for keeper in ranking if self._machines[keeper] not in machines):
                by_copies[len(machines)].append(block)
        first, second, third = by_copies
        of_friends = {use.block for use in self._uses_from(step) if use.worker not in self._hosts}
        of_hosts = [block for block in reversed(first) if block not in of_friends]
        first = [block for block in first if block in of_friends] + of_hosts
        return second + first[: max(0, single_copies_left)] + third
