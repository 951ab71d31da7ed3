"""MetaInf: a planner chosen by experience, and how sure that is."""

from __future__ import annotations

from dataclasses import replace
from statistics import fmean

import pytest
from pydantic import ValidationError

from planners.graphs import chain, cluster
from shoal.errors import UserError
from shoal.planners import Estimator, Problem, tried
from shoal.planners._cases import Case
from shoal.planners.costs.experience import case_of, guesses, logs, simulated
from shoal.systems.metainf.metainf import Options, metainf
from systems.hexiscale.test_hexiscale import boxes, problem

pytestmark = pytest.mark.system

MADE = problem(boxes((2, 40, 8), (1, 20, 8)), blocks=2)
NAMES = tried(3)[0]


@pytest.mark.quick
def test_there_is_experience_of_every_planner_that_is_tried() -> None:
    assert all(sorted(case.slower) == NAMES for case in simulated().cases)


@pytest.mark.parametrize("best", ["megatron", "zorse"])
def test_what_has_been_seen_is_known(best: str) -> None:
    steps = {name: 1.0 if name == best else 1.2 for name in NAMES}
    made = replace(MADE, experience=(case_of(MADE, steps),))
    found, before = guesses(made, NAMES), guesses(MADE, NAMES)
    assert {name: each.step_s for name, each in found.items()} == pytest.approx(steps, rel=0.02)
    assert found[best].high_s / found[best].low_s < 1.05 < before[best].high_s / before[best].low_s
    assert metainf(made, Options(asked=1), Estimator(made)).found_by == best


def test_a_run_counts_more_than_a_simulation() -> None:
    cases = case_of(MADE, {"tag": 2.0}, measured=True), case_of(MADE, {"tag": 1.0})
    assert guesses(replace(MADE, experience=cases), NAMES)["tag"].step_s == pytest.approx(2.0, rel=0.02)


def test_the_order_of_planners_does_not_matter() -> None:
    assert [*guesses(MADE, NAMES).items()] == [*guesses(MADE, NAMES[::-1]).items()]


def test_of_cases_that_it_has_not_seen_it_chooses_better_than_by_lot() -> None:
    cases = simulated().cases
    known, lost, by_lot = simulated().model_copy(update={"cases": cases[20:140]}), [], []
    for case in cases[:20]:
        found, true = known.guess(case.situation, NAMES), logs(case)
        lost.append(true[min(found, key=lambda name: found[name].step_s)] - min(true.values()))
        by_lot.append(fmean(true.values()) - min(true.values()))
    assert fmean(lost) < fmean(by_lot) / 2


def test_what_fits_nowhere_is_refused() -> None:
    made = Problem(graph=chain([1.0] * 4, parameters=1000), cluster=cluster([1.0] * 3, memory=20e3), batch=4, micro=1)
    with pytest.raises(UserError, match="would hold"):
        metainf(made, Options(), Estimator(made))


@pytest.mark.parametrize("wrong", [{"slower": {"tag": None}}, {"slower": {"tag": -1.0}}, {"situation": (1.0,)}])
def test_a_damaged_case_is_refused(wrong: dict) -> None:
    with pytest.raises(ValidationError):
        Case(**simulated().cases[0].model_dump() | wrong)
