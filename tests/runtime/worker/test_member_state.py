"""The recovery plan that follows from the members' reports."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, replace
from typing import Any

from shoal.data import Drawn, Leases
from shoal.elastic.replicas.member_state import (
    NEW,
    BucketMove,
    Discarded,
    MemberState,
    RecoveryPlan,
    must_repeat,
    plan_recovery,
)
from shoal.elastic.reports import MemberLinks
from shoal.utils.deserialize import rebuilt

SIZES = [100, 100, 100]
SHARES = ((10, {"a": 2, "b": 2, "c": 2}),)


def at(done: int, met: Sequence[int] | None = None, **more: Any) -> MemberState:
    """A member of lineage "x", which began at step 10 after 60 samples. Without `met`, it trains by all-reduce."""
    fields: dict[str, Any] = {
        "line": "x",
        "lines": {"x": 60},
        "trunk": "x",
        "done": done,
        "merged": done,
        "met": (done,) * 3 if met is None else met,
        "drawn": Drawn(leases=Leases(60), since=10, shares=SHARES),
    }
    fields |= more
    return MemberState(**fields | {"merged": dict.fromkeys("abc", fields["merged"])})


def test_founders_need_no_transfers() -> None:
    new = MemberState(met=(0, 0, 0))
    nothing = RecoveryPlan(
        transfers=(), leases=Leases(), lines={}, trunk=None, alone={}, kept={}, again=0, twice=0, late=()
    )
    assert plan_recovery({"a": new, "b": new}, SIZES) == nothing


def test_a_joiner_receives_its_buckets_from_several_members() -> None:
    """The fastest link carries the most buckets; the buffers come from the idle member."""
    near = {"a": (0.01, 100.0), "b": (0.01, 200.0), "c": (0.5, 1.0)}
    states = {"a": at(12), "b": at(12), "c": at(12), "n": MemberState(met=(0, 0, 0))}
    plan = plan_recovery(states, SIZES, {"n": MemberLinks(near=near)})
    assert plan.transfers == (
        BucketMove(to="n", block=0, senders={"b": 1.0}, whole=True),
        BucketMove(to="n", block=1, senders={"a": 1.0}, whole=True),
        BucketMove(to="n", block=2, senders={"b": 1.0}, whole=True),
        BucketMove(to="n", block=None, senders={"c": 1.0}, whole=True),
    )
    assert plan.late == ("n",)
    assert (plan.leases, plan.again, plan.twice) == (Leases(72), 0, 0)
    assert plan.lines == {"x": 60}


def test_a_member_that_missed_the_last_update_receives_it() -> None:
    """Worker c has failed. Its gradients of step 12 are in the sum that only a has received."""
    plan = plan_recovery({"a": at(13), "b": at(12)}, SIZES)
    assert plan.transfers == tuple(BucketMove(to="b", block=k, senders={"a": 1.0}, whole=False) for k in range(3))
    assert (plan.leases, plan.again) == (Leases(78), 0)


def test_each_bucket_comes_from_the_member_with_its_newest_version() -> None:
    plan = plan_recovery({"a": at(14, merged=10, met=(4, 3, 3)), "b": at(14, merged=10, met=(3, 4, 3))}, SIZES)
    assert plan.transfers == (
        BucketMove(to="a", block=1, senders={"b": 1.0}, whole=False),
        BucketMove(to="b", block=0, senders={"a": 1.0}, whole=False),
    )


def test_equal_versions_count_only_until_the_others_have_trained_without_a_member() -> None:
    """Member c completes step 12 and is dropped. The others go on from there, or give that step up and repeat it."""
    for since, receivers in (13, set()), (12, {"c"}):
        seen = 6 * since
        drawn = Drawn(leases=Leases(seen), since=since, shares=((since, {"a": 3, "b": 3}),))
        others = at(13, line="y", lines={"x": 60, "y": seen}, drawn=drawn)
        plan = plan_recovery({"a": others, "b": others, "c": at(13)}, SIZES)
        assert {move.to for move in plan.transfers} == receivers


def test_unsynchronised_samples_of_a_failed_worker_are_drawn_again() -> None:
    """The work of c since step 11 has reached no other member, and b is a step behind a."""
    plan = plan_recovery({"a": at(14, merged=11, met=(-1, -1, -1)), "b": at(13, merged=11, met=(-1, -1, -1))}, SIZES)
    assert plan.transfers == ()
    assert plan.again == 3 * 2 + 2
    assert plan.leases == Leases(84, ((70, 72), (76, 78), (80, 84)))


def test_unsynchronised_samples_are_tracked_across_membership_changes() -> None:
    """The others have all of a's steps, and of b's those before the 11th. Then d comes, and b is lost before, or after
    others have had more of it."""
    merged = {"a": 12, "b": 11, "c": 12}
    one = replace(at(12), merged=merged)
    plan = plan_recovery({"a": one, "b": one, "c": one, "d": MemberState(met=(0, 0, 0))}, SIZES)
    assert (plan.alone, plan.kept, plan.leases) == ({"b": ((11, 68, 70),)}, {}, Leases(72))
    drawn = Drawn(leases=plan.leases, since=12, shares=((12, {"a": 2, "b": 2, "c": 1, "d": 1}),))
    for of_b, left, kept in (11, Leases(78, ((68, 70), (74, 76))), 11), (12, Leases(78, ((74, 76),)), 12):
        merged_later = dict.fromkeys("acd", 13) | {"b": of_b}
        later = replace(one, done=13, merged=merged_later, met=(13,) * 3, drawn=drawn, alone=plan.alone)
        after = plan_recovery(dict.fromkeys("acd", later), SIZES)
        assert (after.leases, after.kept, after.alone) == (left, {"b": kept}, {})


def test_samples_before_a_late_joiners_first_step_are_drawn_again() -> None:
    plan = plan_recovery({"a": at(14, merged=12, first={"c": 12}), "b": at(14, merged=12)}, SIZES)
    assert plan.again == 4 * 2
    plan = plan_recovery({"a": at(14, merged=14, first={"c": 12}), "b": at(14, merged=14)}, SIZES)
    assert plan.leases == Leases(84, ((64, 66), (70, 72)))


def test_first_steps_of_an_earlier_lineage_are_ignored() -> None:
    """Member c returns with the checkpoint of a time when b had just joined."""
    current = at(12, merged=0, lines={"w": 0, "x": 60}, trunk="w")
    returning = replace(current, line="w", lines={"w": 0}, done=4, met=(4, 4, 4))
    expected = plan_recovery({"b": current, "c": returning}, SIZES)
    assert plan_recovery({"b": current, "c": replace(returning, first={"b": 3})}, SIZES) == expected


def halves() -> dict[str, MemberState]:
    """Three were together until step 10. Then a went on alone for 9 steps of 6 samples, b and c for 3."""
    one = Drawn(leases=Leases(60), since=10, shares=((10, {"a": 6}),))
    two = Drawn(leases=Leases(60), since=10, shares=((10, {"b": 3, "c": 3}),))
    alone = at(19, line="y", lines={"x": 0, "y": 60}, drawn=one)
    pair = at(13, line="z", lines={"x": 0, "z": 60}, drawn=two)
    return {"a": alone, "b": pair, "c": pair}


def test_partitions_are_averaged_weighted_by_their_samples() -> None:
    plan = plan_recovery(halves(), SIZES)
    assert plan.transfers[:3] == tuple(
        BucketMove(to="a", block=k, senders={"a": 0.75, g: 0.25}, whole=False) for k, g in enumerate("bcb")
    )
    assert {move.to: move.senders for move in plan.transfers[3:]} == {
        "b": {"a": 0.75, "b": 0.25},
        "c": {"a": 0.75, "c": 0.25},
    }
    assert plan.leases == Leases(114)
    assert (plan.again, plan.twice) == (0, 18)
    assert (plan.lines, plan.trunk) == ({"x": 0, "y": 60, "z": 60}, None)


def test_a_member_that_missed_a_merge_copies_the_merged_state() -> None:
    """Member c was cut off before it had received the merged state, and has not trained since."""
    both = halves()
    drawn = Drawn(leases=Leases(114), since=19, shares=((19, {"a": 2, "b": 2, "c": 2}),))
    merged = at(19, line="w", lines={"x": 0, "y": 60, "z": 60, "w": 114}, trunk="w", drawn=drawn)
    plan = plan_recovery({"a": merged, "b": merged, "c": both["c"]}, SIZES)
    assert [(move.to, move.block, move.whole) for move in plan.transfers] == [
        ("c", 0, False),
        ("c", 1, False),
        ("c", 2, False),
    ]
    assert all(sum(move.senders.values()) == 1.0 for move in plan.transfers)
    assert (plan.leases, plan.again, plan.twice) == (Leases(114), 0, 0)


def test_a_member_that_missed_a_new_lineage_needs_state_only_after_a_step() -> None:
    """The leader failed after its broadcast had reached only b, which has begun a new lineage but no step."""
    drawn = Drawn(leases=Leases(72), since=12, shares=((12, {"b": 3, "c": 3}),))
    informed = at(12, line="y", lines={"x": 60, "y": 72}, drawn=drawn)
    plan = plan_recovery({"b": informed, "c": at(12)}, SIZES)
    assert (plan.transfers, plan.leases, plan.trunk) == ((), Leases(72), "x")
    plan = plan_recovery(
        {"b": replace(informed, done=13, merged=dict.fromkeys("bc", 13), met=(13, 13, 13)), "c": at(12)}, SIZES
    )
    assert [(move.to, move.senders) for move in plan.transfers] == [("c", {"b": 1.0})] * 3


def test_a_partition_without_new_samples_has_no_weight() -> None:
    both = halves()
    both["a"] = replace(both["a"], done=10, met=(10, 10, 10))
    plan = plan_recovery(both, SIZES)
    assert {move.to for move in plan.transfers} == {"a"}
    assert all(move.senders in ({"b": 1.0}, {"c": 1.0}) for move in plan.transfers)


def test_member_state_round_trips_through_json() -> None:
    for one in (*halves().values(), MemberState(line=NEW), at(14, digests={"data": "d"})):
        assert rebuilt(MemberState, json.loads(json.dumps(asdict(one)))) == one


def test_interrupted_periodic_work_is_repeated_unless_a_partition_completed_it() -> None:
    """The members of that partition were not interrupted, so they would not take part."""
    assert not must_repeat([])
    assert must_repeat([[False, True]])
    assert must_repeat([[False, True], [True]])
    assert not must_repeat([[False, False], [True]])


def test_skipped_samples_are_not_drawn_with_or_without_a_trained_member() -> None:
    new = MemberState(met=(0, 0, 0), skipped=Leases(90, ((0, 80),)))
    assert plan_recovery({"n": new}, SIZES).leases == new.skipped
    plan = plan_recovery({"a": at(12), "b": at(12), "c": at(12), "n": new}, SIZES)
    assert (plan.leases, plan.again, plan.twice) == (Leases(90, ((72, 80),)), 0, 0)


def test_skipped_samples_give_a_partition_no_weight() -> None:
    """Member a has taken its 9 steps after a return that passed over 300 samples, with which b and c have trained."""
    both = halves()
    drawn = Drawn(leases=Leases(360), since=10, shares=((10, {"a": 6}),))
    lines = {"x": 0, "y": 60, "w": 360}
    both["a"] = at(19, line="w", lines=lines, drawn=drawn, skipped=Leases(360, ((0, 60),)))
    plan = plan_recovery(both, SIZES)
    assert plan.transfers[0].senders == {"a": 0.75, "b": 0.25}
    assert (plan.leases, plan.again, plan.twice) == (Leases(414), 0, 0)


def test_a_side_that_stands_by_is_counted_once_and_again_for_its_further_steps() -> None:
    both = halves()
    first = plan_recovery({"a": both["a"]}, SIZES, everyone=both)
    assert (first.twice, first.discarded) == (18, (Discarded(members=("b", "c"), step=13, samples=18),))
    ahead = replace(both["a"], twice=first.twice, dropped=first.dropped)
    assert plan_recovery({"a": ahead}, SIZES, everyone=both | {"a": ahead}).twice == 18
    drawn = Drawn(leases=Leases(78), since=13, shares=((13, {"b": 6}),))
    later = at(15, line="w", lines={"x": 0, "z": 60, "w": 78}, drawn=drawn)
    assert plan_recovery({"a": ahead}, SIZES, everyone={"a": ahead, "b": later}).twice == 18 + 12
