"""The pictures and the table of docs/schedules.md are what the code computes."""

from __future__ import annotations

from pathlib import Path

import pytest

from shoal.schedule import Action, draw, from_torch_csv, replay, to_torch_csv
from shoal.utils import registry

DOC = (Path(__file__).parents[2] / "docs" / "schedules.md").read_text(encoding="utf-8")
NAMES = ["gpipe", "1f1b", "interleaved", "ministages", "zero-bubble"]
TURNS = ("interleaved", "ministages")
"""With two stages for each device."""


def unit(action: Action) -> float:
    return 2.0 if action.kind == "B" else 1.0


def route(name: str) -> tuple[list[str], float]:
    """Four devices, and how much of a device's work one stage is."""
    return (list("abcd") * 2, 0.5) if name in TURNS else (list("abcd"), 1.0)


def idle(name: str, microbatches: int) -> str:
    devices, _ = route(name)
    actions = registry.strategy("schedule", name)(devices, microbatches)
    return f"{100 * replay(actions, devices, microbatches, seconds=unit).bubble('a'):.1f} %"


def held(name: str, device: str, microbatches: int = 16) -> str:
    """The most micro-batches between F and B, or F and W, on all stages of `device` together."""
    devices, share = route(name)
    now, most = 0, 0
    for action in registry.strategy("schedule", name)(devices, microbatches)[device]:
        now += {"F": 1, "B": -1, "I": 0, "W": -1}[action.kind]
        most = max(most, now)
    return f"{most * share:g}"


@pytest.mark.parametrize("name", NAMES)
def test_the_pictures_are_drawn(name: str) -> None:
    devices = list("abab") if name in TURNS else list("abcd")
    result = replay(registry.strategy("schedule", name)(devices, 6), devices, 6, seconds=unit)
    section = DOC.partition(f"\n## `{name}`\n")[2].partition("\n## ")[0]
    assert f"```\n{draw(result, columns=2 * int(result.makespan))}\n```" in section


@pytest.mark.parametrize("name", NAMES)
def test_the_table_is_computed(name: str) -> None:
    row = [idle(name, m) for m in (4, 6, 16, 64)] + [held(name, device) for device in "ad"]
    assert any(
        line.startswith(f"| `{name}` |") and line.endswith(f"| {' | '.join(row)} |") for line in DOC.splitlines()
    )


def test_every_schedule_has_its_section() -> None:
    assert sorted(NAMES) == registry.names("schedule")
    assert all(f"\n## `{name}`\n" in DOC for name in NAMES)


def test_the_csv_of_the_page_is_what_is_written() -> None:
    text = DOC.partition("```csv\n")[2].partition("```")[0]
    actions = registry.strategy("schedule", "1f1b")(["a", "b"], 2)
    assert to_torch_csv(actions, ["a", "b"]).splitlines() == text.splitlines()
    assert from_torch_csv(text, ["a", "b"]).actions == actions


def test_the_example_runs(capsys: pytest.CaptureFixture[str]) -> None:
    exec(DOC.partition("```python\n")[2].partition("```")[0], {})
    lines = capsys.readouterr().out.splitlines()
    assert [line[:7] for line in lines[1:]] == ["north 0", "      2", "south 1"]
