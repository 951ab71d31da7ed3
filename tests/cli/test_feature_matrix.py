"""The feature matrix of docs/choose.md, checked against what `shoal train` and `shoal host` accept."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest

from shoal import registry

PAGE = (Path(__file__).parents[2] / "docs" / "choose.md").read_text(encoding="utf-8")
SECTION = PAGE.partition("## What each command accepts\n")[2].partition("\n## ")[0]
ROWS = re.findall(r"^\| .+ \| (`.+`) \| (yes|no) \| (yes|no) \|$", SECTION, re.MULTILINE)
CELLS = [
    pytest.param(command, settings.strip("`").split("` `"), answer == "yes", id=f"{command} {settings}")
    for settings, *answers in ROWS
    for command, answer in zip(("train", "host"), answers, strict=True)
]
MIXTURE = ["model.factory=shoal.models.mixture_gpt:MixtureGPT", "model.args.grid=[2, 2]"]
Refusal = Callable[[str, Sequence[str]], str | None]


@pytest.fixture
def refusal(shoal: Callable[..., Any], tiny_job: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Refusal:
    """Run a command up to the point where it would start workers: its error message, or None if it got there."""
    launched: list[object] = []

    def launch(prepared: object, *_: object, **__: object) -> int:
        launched.append(prepared)
        return 0

    monkeypatch.setattr("shoal.launch.forkserver.ForkServer.start", lambda *_: None)
    monkeypatch.setattr("shoal.cli.running.in_processes", launch)
    monkeypatch.setattr("shoal.cli.opening.in_open_run", launch)
    for name in ("CONFIG", "CACHE", "STATE"):
        monkeypatch.setenv(f"XDG_{name}_HOME", str(tmp_path / name.lower()))

    def run(command: str, settings: Sequence[str]) -> str | None:
        launched.clear()
        model = ["model.args.heads=2", *(MIXTURE if "plan.name=experts" in settings else [])]
        flags = [word for setting in (*model, *settings) for word in ("--set", setting)]
        ran = shoal(command, tiny_job, "--workers", 2, *flags)
        assert (ran.status, len(launched)) in ((0, 1), (2, 0)), ran.err
        return None if launched else ran.err

    return run


def documented(kind: str) -> set[str]:
    """The names that the page lists as the only ones of this kind that `shoal host` accepts."""
    (names,) = re.findall(rf"^Of the \[?{kind}.*? accepts only (.+?)\.$", SECTION, re.MULTILINE | re.DOTALL)
    return set(re.findall(r"`([\w-]+)`", names))


def test_every_row_of_the_table_is_checked() -> None:
    assert len(ROWS) == len(re.findall(r"^\| ", SECTION, re.MULTILINE)) - 1 > 0


@pytest.mark.parametrize(("command", "settings", "accepted"), CELLS)
def test_a_command_accepts_what_the_table_says(
    refusal: Refusal, command: str, settings: list[str], accepted: bool
) -> None:
    error = refusal(command, settings)
    if accepted:
        assert error is None
    else:
        assert error is not None and any(setting.partition("=")[0] in error for setting in settings), error


def test_host_accepts_exactly_the_listed_planners(refusal: Refusal) -> None:
    required = {"manual": ['plan.devices=["a", "b"]']}
    errors = {
        name: refusal("host", [f"plan.name={name}", *required.get(name, [])]) for name in registry.names("planners")
    }
    assert {name for name, error in errors.items() if error is None} == documented("planners")
    assert {name: error for name, error in errors.items() if error is not None and "plan.name" not in error} == {}


def test_host_accepts_exactly_the_listed_synchronisation_algorithms(refusal: Refusal) -> None:
    errors: dict[str, str | None] = {}
    for name in registry.names("mixing"):
        errors[name] = error = refusal("host", [f"mixing.name={name}"])
        if error is not None and "needs a topology" in error:
            errors[name] = refusal("host", [f"mixing.name={name}", "mixing.topology=ring"])
    assert {name for name, error in errors.items() if error is None} == documented("synchronisation")
    assert {name: error for name, error in errors.items() if error is not None and "mixing.name" not in error} == {}
