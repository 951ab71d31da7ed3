from __future__ import annotations

from shoal.analysis.steps import StepTable
from shoal.utils.trace import Event


def test_a_step_that_was_rolled_back_is_replaced() -> None:
    logged = [(step, step + 1.0) for step in range(8)] + [(5, 20.0), (6, 22.0)]
    events = [Event("a", "step", at, {"step": step}) for step, at in logged]
    table = StepTable({"a": events[:8]})
    table.add(events[8:])
    assert table.ended == {0: 1.0, 1: 2.0, 2: 3.0, 3: 4.0, 4: 5.0, 5: 20.0, 6: 22.0}
    assert table.windows("a") == {3: (3.0, 4.0), 4: (4.0, 5.0), 6: (20.0, 22.0)} and table.timed == [3, 4, 6]
