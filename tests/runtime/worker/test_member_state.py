"""Who sends what to whom follows from what all say."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, replace
from typing import Any

from shoal.data import Drawn, Leases
from shoal.runtime.elastic.member_state import NEW, BucketMove, MemberState, RecoveryPlan, owed, plan_recovery
from shoal.utils.deserialize import rebuilt

SIZES = [100, 100, 100]
SHARES = ((10, {"a": 2, "b": 2, "c": 2}),)


def at(done: int, met: Sequence[int] | None = None, **more: Any) -> MemberState:
    """One that trains on the line "x" since step 10, with 60 samples seen by then; by all-reduce, unless told `met`."""
    given: dict[str, Any] = {
        "line": "x",
        "lines": {"x": 60},
        "trunk": "x",
        "done": done,
        "merged": done,
        "met": (done,) * 3 if met is None else met,
        "drawn": Drawn(leases=Leases(60), since=10, shares=SHARES),
    }
    given |= more
    return MemberState(**given | {"merged": dict.fromkeys("abc", given["merged"])})


def test_who_begins_together_needs_nothing() -> None:
    new = MemberState(met=(0, 0, 0))
    nothing = RecoveryPlan(
        transfers=(), leases=Leases(), lines={}, trunk=None, alone={}, kept={}, again=0, twice=0, late=()
    )
    assert plan_recovery({"a": new, "b": new}, SIZES) == nothing


def test_a_newcomer_gets_everything_from_all_at_once() -> None:
    """The nearest gives most; what is small comes from whoever is free."""
    near = {"a": (0.01, 100.0), "b": (0.01, 200.0), "c": (0.5, 1.0)}
    found = plan_recovery({"a": at(12), "b": at(12), "c": at(12), "n": MemberState(met=(0, 0, 0), near=near)}, SIZES)
    assert found.transfers == (
        BucketMove(to="n", block=0, senders={"b": 1.0}, whole=True),
        BucketMove(to="n", block=1, senders={"a": 1.0}, whole=True),
        BucketMove(to="n", block=2, senders={"b": 1.0}, whole=True),
        BucketMove(to="n", block=None, senders={"c": 1.0}, whole=True),
    )
    assert found.late == ("n",)
    assert (found.leases, found.again, found.twice) == (Leases(72), 0, 0)
    assert found.lines == {"x": 60}


def test_who_missed_the_last_update_gets_what_differs() -> None:
    """Worker c is lost, whose part in step 12 was in the sum that only a has got."""
    found = plan_recovery({"a": at(13), "b": at(12)}, SIZES)
    assert found.transfers == tuple(BucketMove(to="b", block=k, senders={"a": 1.0}, whole=False) for k in range(3))
    assert (found.leases, found.again) == (Leases(78), 0)


def test_after_an_outer_step_that_only_some_blocks_took() -> None:
    found = plan_recovery({"a": at(14, merged=10, met=(4, 3, 3)), "b": at(14, merged=10, met=(3, 4, 3))}, SIZES)
    assert found.transfers == (
        BucketMove(to="a", block=1, senders={"b": 1.0}, whole=False),
        BucketMove(to="b", block=0, senders={"a": 1.0}, whole=False),
    )


def test_what_was_lost_with_a_worker_is_drawn_again() -> None:
    """Nobody has heard of c since step 11, and b is a step behind a."""
    found = plan_recovery({"a": at(14, merged=11, met=(-1, -1, -1)), "b": at(13, merged=11, met=(-1, -1, -1))}, SIZES)
    assert found.transfers == ()
    assert found.again == 3 * 2 + 2
    assert found.leases == Leases(84, ((70, 72), (76, 78), (80, 84)))


def test_what_only_one_has_learnt_is_remembered_until_others_have_it() -> None:
    """The others have all of a's steps, and of b's those before the 11th. Then d comes, and b is lost before, or after
    others have had more of it."""
    merged = {"a": 12, "b": 11, "c": 12}
    one = replace(at(12), merged=merged)
    found = plan_recovery({"a": one, "b": one, "c": one, "d": MemberState(met=(0, 0, 0))}, SIZES)
    assert (found.alone, found.kept, found.leases) == ({"b": ((11, 68, 70),)}, {}, Leases(72))
    drawn = Drawn(leases=found.leases, since=12, shares=((12, {"a": 2, "b": 2, "c": 1, "d": 1}),))
    for of_b, left, kept in (11, Leases(78, ((68, 70), (74, 76))), 11), (12, Leases(78, ((74, 76),)), 12):
        told = dict.fromkeys("acd", 13) | {"b": of_b}
        later = replace(one, done=13, merged=told, met=(13,) * 3, drawn=drawn, alone=found.alone)
        after = plan_recovery(dict.fromkeys("acd", later), SIZES)
        assert (after.leases, after.kept, after.alone) == (left, {"b": kept}, {})


def test_who_began_later_has_done_less() -> None:
    found = plan_recovery({"a": at(14, merged=12, first={"c": 12}), "b": at(14, merged=12)}, SIZES)
    assert found.again == 4 * 2
    found = plan_recovery({"a": at(14, merged=14, first={"c": 12}), "b": at(14, merged=14)}, SIZES)
    assert found.leases == Leases(84, ((64, 66), (70, 72)))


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


def test_two_halves_are_averaged_by_what_each_has_seen() -> None:
    found = plan_recovery(halves(), SIZES)
    assert found.transfers[:3] == tuple(
        BucketMove(to="a", block=k, senders={"a": 0.75, g: 0.25}, whole=False) for k, g in enumerate("bcb")
    )
    assert {take.to: take.senders for take in found.transfers[3:]} == {
        "b": {"a": 0.75, "b": 0.25},
        "c": {"a": 0.75, "c": 0.25},
    }
    assert found.leases == Leases(114)
    assert (found.again, found.twice) == (0, 18)
    assert (found.lines, found.trunk) == ({"x": 0, "y": 60, "z": 60}, None)


def test_who_missed_that_average_takes_it_as_it_is() -> None:
    """c was lost to the others before it had all of it, and has trained nothing since."""
    both = halves()
    drawn = Drawn(leases=Leases(114), since=19, shares=((19, {"a": 2, "b": 2, "c": 2}),))
    merged = at(19, line="w", lines={"x": 0, "y": 60, "z": 60, "w": 114}, trunk="w", drawn=drawn)
    found = plan_recovery({"a": merged, "b": merged, "c": both["c"]}, SIZES)
    assert [(take.to, take.block, take.whole) for take in found.transfers] == [
        ("c", 0, False),
        ("c", 1, False),
        ("c", 2, False),
    ]
    assert all(sum(take.senders.values()) == 1.0 for take in found.transfers)
    assert (found.leases, found.again, found.twice) == (Leases(114), 0, 0)


def test_who_did_not_hear_how_the_others_go_on_is_where_it_was() -> None:
    """The first of them was lost when it had told only b, which has begun a line of its own since, but no step."""
    drawn = Drawn(leases=Leases(72), since=12, shares=((12, {"b": 3, "c": 3}),))
    heard = at(12, line="y", lines={"x": 60, "y": 72}, drawn=drawn)
    found = plan_recovery({"b": heard, "c": at(12)}, SIZES)
    assert (found.transfers, found.leases, found.trunk) == ((), Leases(72), "x")
    found = plan_recovery(
        {"b": replace(heard, done=13, merged=dict.fromkeys("bc", 13), met=(13, 13, 13)), "c": at(12)}, SIZES
    )
    assert [(take.to, take.senders) for take in found.transfers] == [("c", {"b": 1.0})] * 3


def test_a_half_that_has_seen_nothing_new_counts_nothing() -> None:
    both = halves()
    both["a"] = replace(both["a"], done=10, met=(10, 10, 10))
    found = plan_recovery(both, SIZES)
    assert {take.to for take in found.transfers} == {"a"}
    assert all(take.senders in ({"b": 1.0}, {"c": 1.0}) for take in found.transfers)


def test_it_travels_as_json() -> None:
    for one in (*halves().values(), MemberState(line=NEW), at(14, near={"b": (0.1, 5.0)})):
        assert rebuilt(MemberState, json.loads(json.dumps(asdict(one)))) == one


def test_what_was_broken_off_is_made_up_for_unless_a_half_has_it() -> None:
    """Whoever belongs to that half came without a break, and would not take part."""
    assert not owed([])
    assert owed([[False, True]])
    assert owed([[False, True], [True]])
    assert not owed([[False, False], [True]])
