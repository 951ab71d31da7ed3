"""Leases of whole blocks, under seeded changes of the members, their shares and the stride."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from itertools import chain
from random import Random

import pytest

from shoal.data import Drawn, Leases
from shoal.data.block_leases import BlockOrder, Claim, balanced, blocks_for_step, uses_of, with_block_leases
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
    drawn = balanced(Drawn(shares=((fields["since"], shares),), **fields), order)
    blocks = range(len(order.index.blocks)) if obtainable is None else obtainable
    return with_block_leases(drawn, order, claims or {}, blocks)


def blocks_by_step(drawn: Drawn, order: BlockOrder, member: str) -> list[set[int]]:
    return [{*order.blocks_of(drawn.spans(t, member))} for t in range(drawn.since, order.steps)]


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
    step = 0
    while step < order.steps:
        stride = random.choice([1, 1, 1.5, 3])
        shares = random_shares(random, stride)
        drawn = leased(order, shares, claims, leases=leases, since=step, stride=stride)
        uses = uses_of(drawn, order)
        upto = drawn.step(min(drawn.turn(order.steps), step + random.randint(1, 25)))
        failed = random.choice([*shares]) if has_failures else ""
        done = {member: (step, random.randint(step, upto) if member == failed else upto) for member in shares}
        lost = 0
        for t in turns(drawn, upto):
            for member in shares:
                taken = positions(drawn.spans(t, member))
                assert len(taken) in (shares[member], 2 * shares[member]) or drawn.after_turn(t) == order.steps
                assert len(taken) <= (2 if has_failures else 1) * shares[member]
                in_use = {use.block for use in uses if use.worker in (member, None) and use.first <= t <= use.last}
                assert {*order.blocks_of(drawn.spans(t, member))} <= in_use
                assert {*order.blocks_of(drawn.spans(t, member))} <= {*blocks_for_step(drawn, order, t, member)}
                trained += taken if t < done[member][1] else []
                lost += 0 if t < done[member][1] else len(taken)
        leases = drawn.closed(upto, done)
        upcoming = {member: order.blocks_of(chain(*drawn.leased(upto, member))) for member in shares}
        claims = {member: Claim(leased=blocks, held=blocks[:2]) for member, blocks in upcoming.items()}
        step = upto
        assert sorted(trained) == sorted({*range(leases.next)} - {*positions(leases.back)})
    can_make_up = drawn.owed <= BATCH * (order.steps - drawn.since)
    assert len(trained) + lost <= order.steps * BATCH
    assert len(trained) + lost == order.steps * BATCH or not can_make_up
    if not has_failures:
        whole_passes = len(trained) // windows * windows
        assert sorted(trained)[:whole_passes] == list(range(whole_passes))


@pytest.mark.parametrize("seed", range(20))
def test_few_blocks_are_shared_and_a_begun_one_is_kept(seed: int) -> None:
    random = Random(seed)
    order = order_of(40, 50, 1, seed)
    first = leased(order, random_shares(random, 1))
    step = random.randint(1, 100)
    upcoming = {member: order.blocks_of(chain(*first.leased(step, member))) for member in first.queues}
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
            assert upcoming[member][0] in order.blocks_of(second.queues[member][0])


def test_uses_name_the_steps_in_which_blocks_are_read() -> None:
    order = order_of(6, 21, 1.5)
    leases = Leases(40, ((3, 30),))
    drawn = leased(order, {"a": 5, "b": 3}, dict.fromkeys("ab", Claim(has_room=False)), leases=leases, since=5)
    expected = {
        (block, member, t)
        for member in "ab"
        for t, blocks in enumerate(blocks_by_step(drawn, order, member), 5)
        for block in blocks
    }
    uses = uses_of(drawn, order)
    assert {(use.block, use.worker, t) for use in uses for t in range(use.first, use.last + 1)} == expected


@pytest.mark.parametrize(("members", "width"), [(1, 8), (2, 4), (4, 2)])
def test_a_step_mixes_eight_blocks_and_a_newcomer_begins_with_one(members: int, width: int) -> None:
    order = order_of(44, 40, 1)
    drawn = leased(order, dict.fromkeys(NAMES[:members], BATCH // members))
    by_member = [blocks_by_step(drawn, order, member) for member in NAMES[:members]]

    assert all(len(steps[0]) == 1 for steps in by_member)
    assert all(len(blocks) <= width for steps in by_member for blocks in steps)
    assert len(set().union(*(steps[-2] for steps in by_member))) == 8


def test_a_short_run_mixes_fewer_blocks() -> None:
    assert [order_of(40, 40, passes).mixed_blocks for passes in (0.1, 0.6, 1, 3)] == [4, 6, 8, 8]


def test_a_worker_begins_with_a_mix_of_the_blocks_that_it_holds() -> None:
    order = order_of(12, 40, 1)
    drawn = leased(order, {"a": BATCH}, {"a": Claim(held={3, 5, 8})})
    assert blocks_by_step(drawn, order, "a")[0] == {3, 5, 8}


def test_lost_work_is_made_up_for_in_evenly_spaced_steps() -> None:
    order = order_of(10, 24, 1)
    lost = Leases(80, ((10, 30),))
    drawn = leased(order, {"a": 5, "b": 3}, leases=lost, since=10)
    steps = [positions(drawn.spans(t, "a") + drawn.spans(t, "b")) for t in range(10, order.steps)]

    assert sorted(chain(*steps)) == [*range(10, 30), *range(80, 240)]
    assert {t: len(each) for t, each in enumerate(steps, 10) if len(each) != BATCH} == {16: 16, 23: 16, 29: 12}


def test_a_pass_ends_exactly_after_a_stride_has_begun_a_step() -> None:
    order = order_of(10, 24, 1)
    drawn = leased(order, {"a": 5, "b": 3}, leases=Leases(83), since=10)
    assert drawn.remaining(order.steps) == Leases(240)


def test_workers_get_the_blocks_that_they_hold() -> None:
    order = order_of(8, 16, 1)
    drawn = leased(order, {"a": 4, "b": 4}, {"a": Claim(held={1, 3, 5, 7}), "b": Claim(held={2})})
    assert sorted(order.blocks_of(chain(*drawn.queues["a"]))) == [1, 3, 5, 7]
    assert order.blocks_of(chain(*drawn.queues["b"]))[0] == 2


def test_no_second_pass_begins_while_a_block_of_the_first_is_missing() -> None:
    order = order_of(4, 16, 3)
    drawn = leased(order, {"a": 5, "b": 3}, obtainable={0, 1, 3})
    assert drawn.shared_from == 6
    assert {*order.blocks_of(chain(*drawn.queues["a"], *drawn.queues["b"]))} == {0, 1, 3}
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
    assert sum(len(mix) for queue in drawn.queues.values() for mix in queue) < 600
    last = order.steps - 1
    assert [each for member in "abc" for each in positions(drawn.spans(last, member))] == [
        *range(last * BATCH, order.steps * BATCH)
    ]
