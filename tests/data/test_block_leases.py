"""Leases of whole blocks, under seeded changes of the members, their shares and the stride."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from random import Random

import pytest

from shoal.data import Drawn, Leases
from shoal.data.block_leases import BlockOrder, Claim, blocks_for_step, uses_of, with_block_leases
from shoal.data.leases import Span
from shoal.data.shards import Index

BATCH = 8
NAMES = "abcdefgh"


def order_of(blocks: int, windows: int, passes: float, seed: int = 0) -> BlockOrder:
    index = Index.synthetic(blocks=blocks, shards=1, windows=windows, sequence=4)
    return BlockOrder(index, seed, BATCH, max(1, int(passes * index.windows / BATCH)))


def positions(spans: list[Span] | tuple[Span, ...]) -> list[int]:
    return [position for start, stop in spans for position in range(start, stop)]


def leased(order: BlockOrder, shares: dict[str, int], claims=None, obtainable=None, **fields) -> Drawn:
    fields = {"leases": Leases(), "since": 0} | fields
    drawn = Drawn(shares=((fields["since"], shares),), **fields)
    blocks = range(len(order.index.blocks)) if obtainable is None else obtainable
    return with_block_leases(drawn, order, claims or {}, blocks)


def turns(drawn: Drawn, upto: int) -> list[int]:
    """The first step of each turn before step `upto`."""
    return [drawn.step(turn) for turn in range(drawn.since, drawn.turn(upto))]


def random_shares(random: Random, stride: float) -> dict[str, int]:
    members = sorted(random.sample(NAMES, random.randint(1, len(NAMES))))
    counts = Counter(random.choices(members, k=round(stride * BATCH)))
    return {member: counts[member] for member in members}  # some are spares


@pytest.mark.parametrize("seed", range(60))
def test_every_position_counts_once_and_passes_end_in_order(seed: int) -> None:
    """The oracle is the list of the positions whose work has survived."""
    random = Random(seed)
    order = order_of(random.choice([1, 3, 20]), random.choice([5, 37, 60]), random.choice([0.4, 1, 2.5]), seed)
    windows = order.index.windows
    has_failures = seed % 2
    leases = Leases()
    claims: dict[str, Claim] = {}
    trained: list[int] = []
    step = lost = 0
    while step < order.steps:
        stride = random.choice([1, 1, 1.5, 3])
        shares = random_shares(random, stride)
        strided = {"stride": stride, "until": order.steps, "ahead": (leases.seen + lost) % BATCH} if stride > 1 else {}
        if stride == 1 and (leases.seen + lost) % BATCH:
            continue  # a group without a stride would take the first samples of this step again
        drawn = leased(order, shares, claims, leases=leases, since=step, **strided)
        upto = drawn.step(min(drawn.turn(order.steps), step + random.randint(1, 25)))
        failed = random.choice([*shares]) if has_failures else ""
        done = {member: (step, random.randint(step, upto) if member == failed else upto) for member in shares}
        for t in turns(drawn, upto):
            for member in shares:
                taken = positions(drawn.spans(t, member))
                assert len(taken) == shares[member] or drawn.after_turn(t) == order.steps
                assert {*order.blocks_of(drawn.spans(t, member))} <= {*blocks_for_step(drawn, order, t, member)}
                trained += taken if t < done[member][1] else []
                lost += 0 if t < done[member][1] else len(taken)
        leases = drawn.closed(upto, done)
        upcoming = {member: order.blocks_of(drawn.leased(upto, member)) for member in shares}
        claims = {member: Claim(leased=blocks, held=blocks[:2]) for member, blocks in upcoming.items()}
        step = upto
        assert sorted(trained) == sorted({*range(leases.next)} - {*positions(leases.back)})
    assert len(trained) + lost == order.steps * BATCH
    if not has_failures:
        whole_passes = len(trained) // windows * windows
        assert sorted(trained)[:whole_passes] == list(range(whole_passes))


@pytest.mark.parametrize("seed", range(20))
def test_few_blocks_are_shared_and_a_begun_one_is_kept(seed: int) -> None:
    random = Random(seed)
    order = order_of(40, 50, 1, seed)
    first = leased(order, random_shares(random, 1))
    step = random.randint(1, 100)
    upcoming = {member: order.blocks_of(first.leased(step, member)) for member in first.queues}
    claims = {member: Claim(leased=blocks, held=blocks[:3]) for member, blocks in upcoming.items()}
    leases = first.remaining(step)
    second = leased(order, random_shares(random, 1), claims, leases=leases, since=step)

    for drawn in (first, second):
        uses = uses_of(drawn, order)
        assert {use.worker for use in uses} == drawn.queues.keys()
        pairs = {(use.block, use.worker) for use in uses}
        assert len(pairs) < len({use.block for use in uses}) + len(drawn.queues)
    fronts = Counter(blocks[0] for blocks in upcoming.values())
    for member in first.queues.keys() & second.queues.keys():
        if fronts[upcoming[member][0]] == 1:
            assert order.blocks_of(second.spans(step, member))[0] == upcoming[member][0]


def test_uses_name_the_steps_in_which_blocks_are_read() -> None:
    order = order_of(6, 21, 1.5)
    drawn = leased(order, {"a": 5, "b": 3})
    expected = {
        (block, member, t)
        for t in range(order.steps)
        for member in "ab"
        for block in order.blocks_of(drawn.spans(t, member))
    }
    uses = uses_of(drawn, order)
    assert {(use.block, use.worker, t) for use in uses for t in range(use.first, use.last + 1)} == expected


def test_a_single_worker_keeps_the_order_of_a_fixed_run() -> None:
    order = order_of(5, 30, 3)
    drawn = leased(order, {"a": BATCH})
    assert drawn.queues == {"a": ((0, order.steps * BATCH),)}


def test_workers_get_the_blocks_that_they_hold() -> None:
    order = order_of(8, 16, 1)
    drawn = leased(order, {"a": 4, "b": 4}, {"a": Claim(held={1, 3, 5, 7}), "b": Claim(held={2})})
    assert sorted(order.blocks_of(drawn.queues["a"])) == [1, 3, 5, 7]
    assert order.blocks_of(drawn.queues["b"])[0] == 2


def test_no_second_pass_begins_while_a_block_of_the_first_is_missing() -> None:
    order = order_of(4, 16, 3)
    drawn = leased(order, {"a": 5, "b": 3}, obtainable={0, 1, 3})
    assert drawn.shared_from == 6
    assert {*order.blocks_of(span for queue in drawn.queues.values() for span in queue)} == {0, 1, 3}
    assert blocks_for_step(drawn, order, 6, "b") == [2]


def test_shares_that_change_within_an_epoch_repeat_nothing() -> None:
    order = order_of(10, 24, 1)
    drawn = leased(order, {"a": 4, "b": 4})
    drawn = replace(drawn, shares=(*drawn.shares, (5, {"a": 7, "b": 1}), (9, {"a": 6, "b": 2})))
    trained = [each for t in range(order.steps) for member in "ab" for each in positions(drawn.spans(t, member))]
    assert sorted(trained) == list(range(240))
    assert drawn.remaining(order.steps) == Leases(240)


def test_a_long_run_has_a_lease_of_bounded_size() -> None:
    order = order_of(3, 11, 100_000)
    drawn = leased(order, {"a": 3, "b": 3, "c": 2})
    assert sum(map(len, drawn.queues.values())) < 600
    last = order.steps - 1
    assert [each for member in "abc" for each in positions(drawn.spans(last, member))] == [
        *range(last * BATCH, order.steps * BATCH)
    ]
