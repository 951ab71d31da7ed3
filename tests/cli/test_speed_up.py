"""The summary of a simulated elastic run has the speed-up over a run of its first host."""

import json
from pathlib import Path

import pytest

pytestmark = pytest.mark.system

CLUSTER = """
defaults.within_island = {{ latency = "{latency}", bandwidth = "100 Mbps" }}
device = [{{ name = "pc", count = {count}, speed = "1 MFLOP/s", memory = "1 GB" }}]
"""


def test_the_speed_up_of_a_simulation_counts_its_waits(shoal, tiny_job):
    def summary(count, latency):
        Path("cluster.toml").write_text(CLUSTER.format(count=count, latency=latency))
        exact = ("--set", 'mixing={name="adaptive", codec="none", late=false}', "--set", "run.sample=0")
        ran = shoal("simulate", tiny_job, "--open", "--cluster", "cluster.toml", "--steps", 4, *exact, "--json")
        assert ran.status == 0, ran.err
        return json.loads(ran.out.splitlines()[-1])

    alone = summary(1, "1 ms")
    assert alone["speed_up"] is None
    for latency in ("1 ms", "300 ms"):
        together = summary(2, latency)
        assert together["speed_up"] == pytest.approx(alone["seconds"] / together["seconds"], rel=0.05)
