"""The state machine of a worker's run: its paths, and properties of every state that can be reached."""

from __future__ import annotations

import ast
from contextlib import suppress
from itertools import pairwise, product
from pathlib import Path

import pytest

import shoal.runtime
from shoal.runtime.loop.lifecycle import (
    BudgetChecked,
    Duties,
    EpochBegun,
    Event,
    FinalModelShared,
    ImpossibleEvent,
    Lifecycle,
    Model,
    Phase,
    Signal,
    transition,
)

COMPLETED = Signal.COMPLETED
BEGUN = EpochBegun()
FINALISED = Signal.MODEL_FINALISED
WITH_STANDBY = EpochBegun(duties=Duties(hands_over=True))
WITH_CHAT = EpochBegun(duties=Duties(answers_prompts=True))
WITH_SERVE = EpochBegun(duties=Duties(awaits_latecomers=True))
SHARED = FinalModelShared(premature=False)
BOOLEANS = (False, True)
EVENTS: list[Event] = [
    *Signal,
    *(FinalModelShared(premature=value) for value in BOOLEANS),
    *(BudgetChecked(exhausted=value) for value in BOOLEANS),
    *(
        EpochBegun(
            duties=Duties(hands_over=hands_over, answers_prompts=answers, awaits_latecomers=awaits),
            is_blocked=blocked,
            is_settled=settled,
        )
        for hands_over, answers, awaits, blocked, settled in product(BOOLEANS, repeat=5)
    ),
]
PATHS: dict[str, tuple[list[Event], str]] = {
    "plain run": ([BEGUN, *[COMPLETED] * 4], "training ending reporting exchanging finished"),
    "change of members": ([BEGUN, Signal.MEMBERS_CHANGED, BEGUN], "training entering training"),
    "departure": ([BEGUN, Signal.DEPARTED], "training left"),
    "spare until the end": ([Signal.STOPPED], "stopped"),
    "dropped step": ([BEGUN, COMPLETED, Signal.STOPPED], "training ending stopped"),
    "too few members": ([EpochBegun(is_blocked=True), Signal.MEMBERS_CHANGED, BEGUN], "waiting entering training"),
    "chat after the end": ([WITH_CHAT, *[COMPLETED] * 3], "training ending serving reporting"),
    "handover": (
        [WITH_STANDBY, COMPLETED, FINALISED, COMPLETED, Signal.MEMBERS_CHANGED],
        "training ending handing_over entering",
    ),
    "handover given up": (
        [WITH_STANDBY, COMPLETED, FINALISED, COMPLETED, COMPLETED],
        "training ending handing_over reporting",
    ),
    "no handover after a stop": ([WITH_STANDBY, COMPLETED, COMPLETED], "training ending reporting"),
    "staying for latecomers": (
        [WITH_SERVE, COMPLETED, FINALISED, COMPLETED, COMPLETED, Signal.STOPPED],
        "training ending exchanging staying stopped",
    ),
    "no staying after a stop": ([WITH_SERVE, *[COMPLETED] * 4], "training ending reporting exchanging finished"),
    "latecomer has left": ([SHARED, EpochBegun(is_settled=True)], "staying"),
    "return to a pool that serves": ([EpochBegun(duties=WITH_CHAT.duties, is_settled=True)], "serving"),
    "failure in the last evaluation": ([BEGUN, COMPLETED, Signal.FAILED], "training ending entering"),
    "failure before the report": ([BEGUN, COMPLETED, COMPLETED, Signal.FAILED], "training ending reporting entering"),
    "failure after the report": (
        [BEGUN, *[COMPLETED] * 3, Signal.FAILED],
        "training ending reporting exchanging finished",
    ),
    "failure before staying": (
        [WITH_SERVE, COMPLETED, FINALISED, COMPLETED, Signal.FAILED],
        "training ending exchanging entering",
    ),
}


def after(*events: Event) -> Lifecycle:
    state = Lifecycle()
    for event in events:
        state = transition(state, event)
    return state


@pytest.fixture(scope="module")
def graph() -> dict[Lifecycle, dict[Event, Lifecycle]]:
    """Each reachable state → its possible events → the next state."""
    successors: dict[Lifecycle, dict[Event, Lifecycle]] = {}
    frontier = {Lifecycle()}
    while frontier:
        state = frontier.pop()
        successors[state] = {}
        for event in EVENTS:
            with suppress(ImpossibleEvent):
                successors[state][event] = transition(state, event)
        frontier |= {*successors[state].values()} - successors.keys()
    return successors


@pytest.mark.parametrize("name", PATHS)
def test_phases_follow_the_events(name: str) -> None:
    events, expected = PATHS[name]
    phases = [after(*events[:count]).phase for count in range(len(events) + 1)]
    changes = [phase.name.lower() for previous, phase in pairwise(phases) if phase is not previous]
    assert changes == expected.split()


@pytest.mark.parametrize("events", [[COMPLETED], [BEGUN, BEGUN], [BEGUN, FINALISED], [Signal.STOPPED, BEGUN]])
def test_impossible_events_are_refused(events: list[Event]) -> None:
    state = after(*events[:-1])
    with pytest.raises(ImpossibleEvent):
        transition(state, events[-1])


def test_superseded_model_is_trained_on_if_the_final_one_is_lost() -> None:
    assert after(Signal.MODEL_SUPERSEDED, Signal.FAILED).model is Model.SUPERSEDED
    assert after(Signal.MODEL_SUPERSEDED, Signal.FAILED, BEGUN).model is Model.IN_TRAINING
    assert after(Signal.MODEL_SUPERSEDED, SHARED, BEGUN).model is Model.FINAL


def test_budget_checks_do_not_reopen_a_finished_run() -> None:
    assert after(BEGUN, BudgetChecked(exhausted=True)).budget_exhausted
    assert not after(BEGUN, BudgetChecked(exhausted=True), BudgetChecked(exhausted=False)).budget_exhausted
    assert after(FinalModelShared(premature=True), BEGUN, BudgetChecked(exhausted=False)).budget_exhausted


def test_every_phase_is_reached_and_every_state_can_end(graph: dict[Lifecycle, dict[Event, Lifecycle]]) -> None:
    assert {state.phase for state in graph} == set(Phase)
    ending = {state for state in graph if state.phase.is_final}
    for _ in Phase:
        for state, successors in graph.items():
            if any(successor in ending for event, successor in successors.items() if event is not Signal.FAILED):
                ending.add(state)
    assert ending == graph.keys()


def test_nothing_follows_the_report_but_the_end(graph: dict[Lifecycle, dict[Event, Lifecycle]]) -> None:
    exchanging = {graph[state][COMPLETED] for state in graph if state.phase is Phase.REPORTING}
    finished = {successor for state in exchanging for successor in graph[state].values()}
    assert {state.phase for state in finished} == {Phase.FINISHED}
    assert all({*graph[state].values()} == {state} for state in finished)


def test_final_model_gives_way_only_to_another_or_to_further_steps(
    graph: dict[Lifecycle, dict[Event, Lifecycle]],
) -> None:
    causes = {
        event
        for state, successors in graph.items()
        for event, successor in successors.items()
        if state.model is Model.FINAL and successor.model is not Model.FINAL
    }
    assert causes == {Signal.MODEL_SUPERSEDED, Signal.RUN_EXTENDED}
    assert {state.model for state in graph if state.phase is Phase.HANDING_OVER} == {Model.FINAL}


def test_only_history_assigns_its_attributes() -> None:
    assignments = []
    for path in Path(shoal.runtime.__file__).parent.rglob("*.py"):
        text = path.read_text(encoding="utf-8")
        if "history." not in text:
            continue
        attributes = [node for node in ast.walk(ast.parse(text)) if isinstance(node, ast.Attribute)]
        targets = [node for node in attributes if isinstance(node.ctx, ast.Store)]
        assignments += [f"{path.name}:{node.lineno}" for node in targets if "history." in ast.unparse(node)]
    assert assignments == []
