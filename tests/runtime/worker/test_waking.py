"""A member that wakes from a suspension takes the others' state, as does the side behind after a long partition."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from runtime.worker import test_pooled_faults as pooled
from runtime.worker.test_elastic_run import MIXINGS, RUN, train
from runtime.worker.test_member_state import SIZES, at, halves
from shoal.data import Leases
from shoal.elastic.replicas import lineage
from shoal.elastic.replicas.member_state import MOST_UPDATES_APART, MemberState, plan_recovery
from shoal.job import Job
from shoal.simulation.virtual.faults import Fault, Freeze, Partition
from soak import some

pytestmark = pytest.mark.system

SLEEPER = "p0001"
LONG_RUN = (*RUN, "run.steps=24", 'run.precision="float64"')


def suspension(peer: str, start: float, seconds: float, redial_s: float) -> tuple[Fault, ...]:
    """After it wakes, `peer` is alone for `redial_s`."""
    return Freeze(peer, start, seconds), Partition(((peer,),), start, seconds + redial_s)


@pytest.fixture(scope="module")
def undisturbed_loss(make_job: Callable[..., Job]) -> float | None:
    return train(make_job(*LONG_RUN, MIXINGS["all-reduce"]), 1)[0]["p0000"].eval_loss


@pytest.mark.parametrize(("seconds", "redial_s"), [(1.0, 0.4), (1.2, 1.0)])
def test_a_woken_member_does_not_change_the_result(
    make_job: Callable[..., Job], undisturbed_loss: float, seconds: float, redial_s: float
) -> None:
    job = make_job(*LONG_RUN, MIXINGS["all-reduce"])
    outcomes, reports = train(job, 3, *suspension(SLEEPER, 0.3, seconds, redial_s))
    changes = [report.fields for peer, report in reports if peer == SLEEPER and report.kind == "members"]
    assert [len(change["peers"]) for change in changes] == [1, 3]
    assert len({outcome.digest for outcome in outcomes.values()}) == 1
    assert outcomes[SLEEPER].eval_loss == pytest.approx(undisturbed_loss, abs=1e-9)


def lapses(peer: str, start: float, count: int) -> list[Fault]:
    """`peer` is away just long enough to be dropped, and each time begins two epochs."""
    return [Freeze(peer, start + 0.45 * number, 0.25) for number in range(count)]


@pytest.mark.parametrize("recent", some([4, lineage.KEPT_LINEAGES], 1))
@pytest.mark.parametrize("redial_s", [0.0, 0.4])
def test_a_woken_member_does_not_change_the_result_after_many_epochs(
    make_job: Callable[..., Job], monkeypatch: pytest.MonkeyPatch, recent: int, redial_s: float
) -> None:
    """While it sleeps, there are more of them than a report lists."""
    monkeypatch.setattr(lineage, "KEPT_LINEAGES", recent)
    count = 2 * recent // 3 + 1
    seconds = 0.45 * count + 0.5
    job = make_job(*LONG_RUN, MIXINGS["all-reduce"], f"run.steps={24 + 7 * count}")
    outcomes, reports = train(job, 3, *lapses("p0002", 0.6, count), *suspension(SLEEPER, 0.3, seconds, redial_s))
    changes = [report.fields["peers"] for peer, report in reports if peer == "p0000" and report.kind == "members"]
    assert len(changes) > recent
    assert len(changes[-1]) == 3
    assert outcomes[SLEEPER].eval_loss == pytest.approx(train(job, 1)[0]["p0000"].eval_loss, abs=1e-9)


def test_a_short_partition_is_averaged(make_job: Callable[..., Job], undisturbed_loss: float) -> None:
    outcomes, _ = train(make_job(*LONG_RUN, MIXINGS["all-reduce"]), 3, Partition(((SLEEPER,),), 0.3, 1.5))
    assert len({outcome.digest for outcome in outcomes.values()}) == 1
    assert outcomes[SLEEPER].twice > 0
    assert outcomes[SLEEPER].eval_loss != pytest.approx(undisturbed_loss, abs=1e-6)


def test_a_long_partition_does_not_change_the_result(make_job: Callable[..., Job]) -> None:
    job = make_job(*LONG_RUN, MIXINGS["all-reduce"], "run.steps=48")
    outcomes, reports = train(job, 3, Partition(((SLEEPER,),), 0.3, 3.5))
    apart, together = (report.fields["step"] for peer, report in reports if (peer, report.kind) == (SLEEPER, "members"))
    assert apart + MOST_UPDATES_APART < together < 48
    assert len({outcome.digest for outcome in outcomes.values()}) == 1
    assert outcomes[SLEEPER].eval_loss == pytest.approx(train(job, 1)[0]["p0000"].eval_loss, abs=1e-9)


def test_a_woken_member_does_not_change_the_result_of_a_pool(make_job: Callable[..., Job], tmp_path: Path) -> None:
    job = make_job(*pooled.RUN, "run.steps=30")
    expected = pooled.train(job, tmp_path / "undisturbed")
    faults = suspension(pooled.B, 0.25 * expected.seconds, 0.4 * expected.seconds, 0.1 * expected.seconds)
    ran = pooled.train(job, tmp_path / "suspended", *faults)
    assert [len(plan["layers"]) + len(plan["spares"]) for plan in ran.fields(pooled.A, "plan")] == [3, 2, 3]
    pooled.check(ran, expected.outcomes[pooled.A].eval_loss or 0.0)


def receivers(reports: dict[str, MemberState]) -> set[str]:
    return {move.to for move in plan_recovery(reports, SIZES).transfers}


@pytest.mark.quick
@pytest.mark.parametrize(
    ("done", "seconds", "furthest", "expected"),
    [
        (13, 9.0, 19, {"a", "b", "c"}),
        (12, 9.0, 19, {"b", "c"}),
        (13, 5.0, 19, {"b", "c"}),
        (13, 9.0, 50, {"b", "c"}),
    ],
    ids=["partition", "few steps", "short time", "small share"],
)
def test_only_a_lineage_that_trained_little_is_abandoned(
    done: int, seconds: float, furthest: int, expected: set[str]
) -> None:
    reports = halves()
    reports["a"] = replace(reports["a"], done=furthest, durations={"y": 10.0})
    reports["b"] = reports["c"] = replace(reports["b"], done=done, durations={"z": seconds})
    assert receivers(reports) == expected


@pytest.mark.quick
@pytest.mark.parametrize(
    ("updates", "has_own_data", "expected"),
    [(16, False, {"a", "b", "c"}), (17, False, {"b", "c"}), (90, True, {"a", "b", "c"})],
)
def test_distant_models_are_averaged_only_for_private_data(
    updates: int, has_own_data: bool, expected: set[str]
) -> None:
    reports = halves()
    reports["a"] = replace(reports["a"], done=10 + updates, has_own_data=has_own_data)
    reports["b"] = reports["c"] = replace(reports["b"], done=9 + updates, has_own_data=has_own_data)
    assert receivers(reports) == expected


@pytest.mark.quick
@pytest.mark.parametrize(("line", "lines"), [("w", {"w": 0}), ("v", {"w": 0, "v": 12})], ids=["behind", "diverged"])
def test_a_returning_member_does_not_gossip_its_old_parameters(line: str, lines: dict[str, int]) -> None:
    current = at(14, met=(-1, -1, -1), lines={"w": 0, "x": 60}, trunk="w")
    assert current.drawn is not None
    drawn = replace(current.drawn, leases=Leases(12), since=2, shares=((2, {"d": 6}),))
    old = replace(current, line=line, lines=lines, done=2, drawn=drawn)
    moves = plan_recovery({"a": current, "b": current, "d": old}, SIZES).transfers
    assert [move.to for move in moves] == ["d"] * len(SIZES)
    assert not any("d" in move.senders for move in moves)
