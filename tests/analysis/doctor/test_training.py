"""The findings of ``shoal doctor --train``, and its notebook. tests/gpu/test_recovery.py runs the command."""

from __future__ import annotations

import json
import math
import platform
import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import typer

from shoal.analysis.doctor.training import Trial, anonymous, compare
from shoal.cli.main import app

SOUND = Trial(losses=(5.0, 4.0), notes=(), precision="bfloat16", tokens_per_s=1.0, peak_bytes=1e9, planned_bytes=1e9)


@pytest.mark.parametrize(
    ("changes", "states"),
    [
        ({"losses": (5.0, 4.1)}, ["ok", "ok", "ok"]),
        ({"losses": (5.0, 4.1), "precision": "float32"}, ["ok", "fail", "ok"]),
        ({"losses": (5.0, math.nan)}, ["fail", "fail", "ok"]),
        ({"peak_bytes": 1.2e9, "notes": ("plain operators",)}, ["ok", "warn", "ok", "warn"]),
    ],
)
def test_losses_are_compared_with_the_cpu_and_memory_with_the_plan(changes: dict[str, Any], states: list[str]) -> None:
    assert [finding.state for finding in compare(replace(SOUND, **changes), SOUND)] == states


@pytest.mark.parametrize(
    "secret", ["/home/ada/runs/1", r"C:\Users\Ada Byron\runs", "~/a/b", "192.168.1.7", "fd00::1:2", platform.node()]
)
def test_paths_addresses_and_names_are_left_out(secret: str) -> None:
    assert (
        anonymous(f"torch 2.13.0 on cuda:0, 3 tokens/s at {secret} here")
        == "torch 2.13.0 on cuda:0, 3 tokens/s at … here"
    )


def test_the_notebook_has_no_output_and_its_commands_exist() -> None:
    notebook = json.loads((Path(__file__).parents[3] / "examples" / "hosted-gpu" / "shoal.ipynb").read_text())
    cells = [cell for cell in notebook["cells"] if cell["cell_type"] == "code"]
    commands = re.findall(r"^!shoal (\w+)(.*)", "\n".join("".join(cell["source"]) for cell in cells), re.MULTILINE)
    program: Any = typer.main.get_command(app)
    assert [name for name, _ in commands] == ["doctor"] and not any(cell["outputs"] for cell in cells)
    for name, words in commands:
        known = {flag for parameter in program.commands[name].params for flag in parameter.opts}
        assert {*re.findall(r"--[\w-]+", words)} <= known
