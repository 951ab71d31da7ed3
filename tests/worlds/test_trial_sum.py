"""A fast group that connects but cannot sum is given up at the start."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

import forks
from cli.test_joining import JOB

pytestmark = pytest.mark.system

HANGS = """
import time
from shoal.worlds.engine import engine
engine.TRIAL_S = 1.0
connect = engine.gloo_group

class Hanging:
    def allreduce(self, tensors):
        time.sleep(3600)

    def abort(self):
        pass

def gloo_group(*args, **kwargs):
    group = connect(*args, **kwargs)
    return Hanging() if kwargs["rank"] else group

engine.gloo_group = gloo_group
"""


def test_a_group_whose_first_sum_hangs_falls_back_to_the_transport(tmp_path: Path) -> None:
    (tmp_path / "text.txt").write_text("the quick brown fox jumps over the lazy dog. " * 60)
    (tmp_path / "job.toml").write_text(JOB + 'fast_links = "always"\n')
    results = []
    for prelude in ("", HANGS):
        program = f"{prelude}\nfrom shoal.cli.main import main; main()"
        ran = forks.run([sys.executable, "-c", program, "train", "job.toml", "--steps", "3", "--json"], cwd=tmp_path)
        assert ran.returncode == 0, ran.stderr
        reports = {report["kind"]: report for report in map(json.loads, ran.stdout.splitlines())}
        results.append((reports["start"]["links"], reports["summary"]["held_out_loss"]))
    assert results[0][0] == "Gloo between worker-0, worker-1"
    assert results[1] == ("TCP, because a trial sum between worker-0, worker-1 failed", results[0][1])
