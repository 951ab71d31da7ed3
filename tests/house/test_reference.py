"""The generated reference is current and complete."""

from __future__ import annotations

import inspect
import runpy
import textwrap
from pathlib import Path
from typing import Any

import typer

from shoal import DecentralizedDataParallel, schedule
from shoal.cli.main import app
from shoal.utils import registry
from shoal.worlds.settings import WorldKeywords

FOLDER = Path(__file__).parents[2] / "docs" / "reference"
GENERATOR = runpy.run_path(str(FOLDER / "generate.py"))


def text_of(name: str) -> str:
    return (FOLDER / f"{name}.md").read_text(encoding="utf-8")


def test_no_generated_page_is_stale() -> None:
    stale = [name for name in GENERATOR["SECTIONS"] if text_of(name) != GENERATOR["page"](name)]
    assert stale == [], "run make docs"


def test_every_command_has_an_example_and_all_its_flags_or_is_an_older_name() -> None:
    older, _, generated = text_of("commands").partition(GENERATOR["MARKER"])
    listed = GENERATOR["listed_commands"]()
    for words, command in listed.items():
        section = generated.partition(f"## shoal {words}\n")[2].partition("\n## ")[0]
        assert f"    shoal {words.partition(' --')[0]}" in section, f"shoal {words} has no example"
        flags = [flag for parameter in command.params for flag in parameter.opts if flag.startswith("--")]
        assert [flag for flag in flags if f"`{flag}`" not in section] == []
    program: Any = typer.main.get_command(app)
    for name, command in program.commands.items():
        for words in [f"{name} {inner}" for inner in getattr(command, "commands", ())] or [name]:
            assert words in listed or f"`{words}`" in older


def test_every_schedule_shows_the_picture_of_its_replay() -> None:
    for name in registry.names("schedule"):
        devices = "abab" if name in GENERATOR["TWO_STAGES_EACH"] else "abcd"
        _, replay = GENERATOR["replayed"](name, devices, 6)
        picture = schedule.draw(replay, columns=2 * int(replay.makespan))
        assert textwrap.indent(picture, "    ") in text_of("schedule"), name


def test_every_argument_of_the_wrapper_is_documented() -> None:
    named = {*inspect.signature(DecentralizedDataParallel).parameters, *WorldKeywords.__annotations__}
    table = text_of("wrapper").partition("## Arguments")[2].partition("\n## ")[0]
    # "chosen" collects the keywords, and "network" has an effect in simulations only.
    assert [name for name in named - {"chosen", "network"} if f"`{name}`" not in table] == []
