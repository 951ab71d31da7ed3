"""A command replaces only the files that it has written itself."""

from pathlib import Path

import pytest

pytestmark = pytest.mark.system

COMMANDS = {
    "plan": ("plan", "job.toml", "--workers", 2, "--estimate", "--out"),
    "layers": ("plan", "job.toml", "--layers", "--dot"),
    "topology": ("show", "ring", "--workers", 3, "--dot"),
}


@pytest.mark.parametrize("name", COMMANDS)
def test_only_an_earlier_output_is_replaced(shoal, tiny_job, name):
    Path("notes.json").write_text('{"routes": "mine"}')
    Path("weights.bin").write_bytes(b"\xff\x00")
    for file in map(Path, ("job.toml", "notes.json", "weights.bin")):
        before = file.read_bytes()
        ran = shoal(*COMMANDS[name], file)
        assert ran.status == 2 and "this command has not written it" in ran.err and ran.err.count("\n") == 1
        assert file.read_bytes() == before
    assert "cannot write here" in shoal(*COMMANDS[name], "no/output").err
    assert [shoal(*COMMANDS[name], "output").status for _ in range(2)] == [0, 0]


def test_the_plan_of_a_run_is_not_replaced(shoal, tiny_job):
    assert shoal("simulate", "job.toml", "--steps", 1, "--workers", 1).status == 0
    plan = Path("runs/tiny-virtual/1/plan.json")
    before = plan.read_bytes()
    assert shoal(*COMMANDS["plan"], plan).status == 2 and plan.read_bytes() == before
