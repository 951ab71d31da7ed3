"""Leases blocks to workers and finds missing ones, as pure functions of the members' reports."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from itertools import chain
from typing import Any

from shoal.core.world import Peer
from shoal.data import Drawn, Leases
from shoal.data.block_leases import BlockOrder, Claim, balanced, blocks_for_step, with_block_leases
from shoal.data.leases import length_of
from shoal.elastic.decision import with_absent
from shoal.elastic.reports import Reports, Stock
from shoal.utils.text import names, size

BLOCKS_AHEAD = 3
"""The number of its next blocks that a worker fetches at once, including those that it trains on; more if it mixes
them."""


def stocks_of(reports: Reports[Any]) -> dict[Peer, Stock]:
    return {peer: report.stock for peer, report in reports.items()}


def obtainable(order: BlockOrder, stocks: Mapping[Peer, Stock]) -> Collection[int]:
    """The blocks that some member can supply."""
    if any(stock.is_origin for stock in stocks.values()):
        return range(len(order.index.blocks))
    return {block for stock in stocks.values() for block in stock.blocks}


def without_data(order: BlockOrder, leases: Leases, stocks: Mapping[Peer, Stock]) -> frozenset[Peer]:
    """The members that would have to wait for a block before their first step."""
    remaining = {*order.blocks_of(order.rest_of_pass(leases))}
    return frozenset(
        peer
        for peer, stock in stocks.items()
        if remaining.isdisjoint(stock.blocks) and (stock.has_waited or not stock.is_origin)
    )


def upload_rates(
    order: BlockOrder, leases: Leases, stocks: Mapping[Peer, Stock], speeds: Mapping[Peer, float]
) -> dict[Peer, float]:
    """Origin → the bytes per second of shards that it must upload, so that the others can train at their `speeds`."""
    origins = {peer for peer, stock in stocks.items() if stock.is_origin}
    others = [peer for peer in speeds if peer not in origins]
    held = {block for peer in others for block in stocks[peer].blocks}
    rest = order.rest_of_pass(leases)
    lacking_bytes = order.bytes_of(block for block in order.blocks_of(rest) if block not in held)
    samples = max(length_of(rest), order.batch * order.steps - leases.seen)
    rate = lacking_bytes / samples * sum(speeds[peer] for peer in others)
    return {origin: rate / len(origins) for origin in origins}


def leased(
    drawn: Drawn, order: BlockOrder, stocks: Mapping[Peer, Stock], earlier: Mapping[Peer, tuple[Drawn, int]]
) -> Drawn:
    """`drawn` with whole blocks for each worker, and with further samples for the work that was lost.

    Args:
        earlier: member → the samples of its last epoch, and the steps that it has done.
    """
    claims: dict[Peer, Claim] = {}
    for peer in sorted(stocks, key=lambda peer: -earlier[peer][1] if peer in earlier else 0):
        stock = stocks[peer]
        blocks = order.blocks_of(chain(*earlier[peer][0].leased(earlier[peer][1], peer))) if peer in earlier else []
        can_make_any = stock.is_origin and not stock.has_waited  # so it leaves the others the blocks that they have
        held = blocks[: max(BLOCKS_AHEAD, order.mixed_blocks)] if can_make_any else stock.blocks
        claims[peer] = Claim(leased=blocks, held={*held}, has_room=stock.keeps or stock.is_origin)
    return with_block_leases(balanced(drawn, order), order, claims, obtainable(order, stocks))


def in_fixed_order(order: BlockOrder, step: int, reader: Peer) -> Drawn:
    """The samples of a pool from `step` on, all of which `reader` needs."""
    leases = Leases((step + order.offset) * order.batch)
    return Drawn(leases=leases, since=step, shares=((step, {reader: order.batch}),))


def shortage(drawn: Drawn, order: BlockOrder, reports: Reports[Any], waiting: Collection[Peer]) -> str:
    """Why the first step of `drawn` cannot be taken yet; empty if it can.

    Giving up a wait may have undone some steps, and repeating them would only lead to the same wait.

    Args:
        waiting: the workers that lack their first block.
    """
    available = obtainable(order, stocks_of(reports))
    last = min(order.steps - 1, max(drawn.since, *(report.stock.waited_at or 0 for report in reports.values())))
    if any(block not in available for t in range(drawn.since, last + 1) for block in blocks_for_step(drawn, order, t)):
        missing = [block for block in order.blocks_of(order.rest_of_pass(drawn.leases)) if block not in available]
        missing = missing or [block for block in range(len(order.index.blocks)) if block not in available]
        hosts = {host for report in reports.values() for host in report.progress.attendance.hosts}
        lacking = f"none of those present has the remaining {size(order.bytes_of(missing))} of the corpus"
        return with_absent(lacking, hosts - reports.keys())
    return f"the next shards of the corpus have yet to reach {names(sorted(waiting))}" if waiting else ""
