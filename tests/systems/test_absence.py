"""The main path needs none of the published systems."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import miniature
import shoal

PROGRAM = """
import sys
from contextlib import suppress
from shoal.cli.main import main

for command in sys.argv[1:]:
    with suppress(SystemExit):
        main(command.split())
"""


@pytest.mark.system
def test_a_club_pretrains_without_the_folder(tmp_path: Path) -> None:
    copy = tmp_path / "installed" / "shoal"
    shutil.copytree(shoal.__path__[0], copy, ignore=shutil.ignore_patterns("systems"))
    (tmp_path / "text.txt").write_text(miniature.TEXT * 400)
    miniature.write_cluster(tmp_path, "0.5 Mbps", count=3, speed="1 GFLOP/s")
    commands = (
        "list recipes",
        "pretrain text.txt --size 50k --steps 12 --host --dry-run",
        "simulate text.toml --open --cluster cluster.toml --json",
    )
    homes = {f"XDG_{name}_HOME": str(tmp_path / name) for name in ("CACHE", "CONFIG", "STATE")}
    environment = {**os.environ, **homes, "PYTHONPATH": str(copy.parent)}
    command = [sys.executable, "-c", PROGRAM, *commands]
    ran = subprocess.run(
        command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=240, check=True
    )
    assert "fusionllm" in ran.stdout
    assert "choco" not in ran.stdout
    summary = json.loads(ran.stdout.splitlines()[-1])
    assert (summary["status"], summary["step"]) == ("done", 12), ran.stderr
