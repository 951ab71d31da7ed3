"""Every command of the README does what a newcomer would expect of it."""

from __future__ import annotations

import os
import re
import shutil
import sys
from pathlib import Path

import pytest

import forks

ROOT = Path(__file__).parent.parent.parent
README = (ROOT / "README.md").read_text(encoding="utf-8")
INDENTED = [line.partition("#")[0].strip() for line in re.findall(r"^    (\S.*)$", README, re.MULTILINE)]
IN_TEXT = re.findall(r"`((?:shoal|make|torchrun|pip|source) [^`]*)`", README)
ELSEWHERE = {
    "make setup": "it made the environment of this very run",
    "make test": "this very run",
    "make test-system": "this very run",
    "make adapt": "a longer run of an example; tests/integrations runs it for two steps",
    "make finetune": "tests/cli/test_finetuning.py runs its job for fewer steps",
    "make train": "a longer run of the example; tests run its job for fewer steps",
    "pip install FOLDER": "the environment of this very run has it installed",
    "source .venv/bin/activate": "tests start the same program by its module",
    "shoal host my-job/job.toml": "waits for friends; tests/cli/test_joining.py has some",
    "shoal train": "only the command's name",
    "shoal host": "only the command's name",
    "shoal doctor": "ends with 1 where something is wrong; tests/cli runs it",
    "torchrun --nnodes 2 … -m shoal train job.toml": "tests/cli runs it with one machine",
}
SHOAL = [command for command in dict.fromkeys([*INDENTED, *IN_TEXT]) if command not in ELSEWHERE]


def test_every_command_is_known() -> None:
    """A command that is added to the README is executed by a test, or named here with the reason."""
    assert {*ELSEWHERE} <= {*INDENTED, *IN_TEXT}
    assert [command for command in SHOAL if not command.startswith("shoal ")] == []
    assert len(SHOAL) >= 3


@pytest.fixture(scope="module")
def newcomer(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of what the README's commands touch, so that they leave nothing in the checkout."""
    folder = tmp_path_factory.mktemp("checkout")
    shutil.copytree(ROOT / "examples", folder / "examples")
    return folder


@pytest.mark.xdist_group("readme")  # in order and in one process: they need each other's files
@pytest.mark.parametrize("command", SHOAL)
@pytest.mark.system
def test_command(newcomer: Path, command: str) -> None:
    environment = {key: value for key, value in os.environ.items() if key not in {"RANK", "WORLD_SIZE"}}
    program = [sys.executable, "-m", "shoal", *command.split()[1:]]
    done = forks.run(program, cwd=newcomer, environment=environment, timeout=240)
    assert done.returncode == 0, done.stderr
    assert done.stdout.strip()
    if " train " in command:  # as its end is shown, whatever the figures
        (shown,) = re.findall(r"^```\n(.*?)^```$", README, re.MULTILINE | re.DOTALL)
        labels = [line.split()[0] for line in shown.splitlines() if line[:1].strip()]
        assert labels and [label for label in labels if not re.search(rf"^{label} ", done.stdout, re.MULTILINE)] == []


def test_make_train_and_ci_run_what_the_readme_says() -> None:
    makefile = (ROOT / "Makefile").read_text(encoding="utf-8")
    assert "shoal train examples/first-light/job.toml" in makefile
    ci = (ROOT / ".ci" / "run").read_text(encoding="utf-8")
    assert re.findall(r"^make .*", ci, re.MULTILINE) == ["make test", "make test-system"]
    for command in (command for command in ELSEWHERE if command.startswith("make ")):
        assert re.search(rf"^{command.split()[1]}:", makefile, re.MULTILINE)
