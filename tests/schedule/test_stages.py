"""Stages that need not wait for the one before: towers side by side, and any graph without circles."""

from __future__ import annotations

import random
from collections.abc import Mapping, Sequence

import pytest

from schedule.test_orders import NAMES, UNITS, written
from shoal.schedule import Action, Replay, Stages, replay
from shoal.schedule._stages import After, waits
from shoal.utils import registry
from soak import some

TOWERS: After = ((1, 2, 3), (3,), (3,), ())
"""A stage that three others read, two towers side by side, and the one that joins them."""


def timed(name: str, stages: Stages, microbatches: int, given: Sequence[str] | None = None) -> Replay:
    actions = registry.strategy("schedule", name)(given or stages, microbatches)
    return replay(actions, stages, microbatches, seconds=lambda action: UNITS[action.kind])


def test_what_is_behind_a_stage_is_the_longest_way() -> None:
    found = waits(TOWERS)
    assert found.behind == (2, 1, 1, 0)
    assert found.after == ((1, 2), (3,), (3,), ())  # who waits for a tower waits for the first stage, too
    assert found.before == ((), (0,), (0,), (1, 2))
    assert waits(((1, 2), (2,), ())) == waits(Stages("abc").after)


def test_towers_work_side_by_side() -> None:
    """Four stages in three ranks: a step is as long, and a stage holds as much, as in a pipeline of three."""
    towers, three = Stages("abcd", TOWERS), Stages("abd")
    for name, held in (("1f1b", (3, 2, 2, 1)), ("zero-bubble", (3, 3, 3, 3)), ("gpipe", (6, 6, 6, 6))):
        result, short = timed(name, towers, 6), timed(name, three, 6)
        assert result.makespan == short.makespan
        assert result.in_flight == held == (*short.in_flight[:2], *short.in_flight[1:])


def test_1f1b_in_both_towers() -> None:
    own = written(registry.strategy("schedule", "1f1b")(Stages("abcd", TOWERS), 3))
    for device, stage in (("b", 1), ("c", 2)):
        order = ("F0", "F1", "B0", "F2", "B1", "B2")
        assert own[device] == [(kind, stage, int(m)) for kind, m in order]


def test_a_schedule_that_looks_at_devices_alone_is_right_and_holds_more() -> None:
    towers = Stages("abcd", TOWERS)
    assert timed("1f1b", towers, 6, given=list(towers)).in_flight == (4, 3, 2, 1)


@pytest.mark.system
@pytest.mark.parametrize("name", NAMES)
def test_every_graph_ends(name: str) -> None:
    """Random graphs on random devices; where each stage has its own, 1F1B holds one more than are behind."""
    for seed in some(range(100), 40):
        rng = random.Random(seed)
        count, m = rng.randint(1, 8), rng.randint(1, 9)
        after = tuple(tuple(k for k in range(s + 1, count) if rng.random() < 0.4) for s in range(count))
        alone = Stages((f"d{s}" for s in range(count)), after)
        shared = Stages((rng.choice("abc") for _ in range(count)), after)
        assert len(timed(name, shared, m).order) == len(timed(name, alone, m).order)
        if name == "1f1b":
            behind = waits(after).behind
            assert all(held <= least + 1 for held, least in zip(timed(name, alone, m).in_flight, behind, strict=True))


def test_a_replay_waits_for_everything_that_is_read() -> None:
    orders: Mapping[str, Sequence[Action]] = registry.strategy("schedule", "gpipe")(Stages("abc", ((2,), (2,), ())), 1)
    slow = {"a": 1.0, "b": 5.0, "c": 1.0}
    result = replay(
        orders,
        Stages("abc", ((2,), (2,), ())),
        1,
        seconds=lambda action: slow["abc"[action.stage]],
        transfer=lambda source, target: 10.0 if 0 in (source, target) else 1.0,
    )
    start = {(timed.action.kind, timed.device): timed.start for timed in result.order}
    assert start == {("F", "a"): 0, ("F", "b"): 0, ("F", "c"): 11, ("B", "c"): 12, ("B", "b"): 14, ("B", "a"): 23}
