"""``shoal show``: figures, drawings, and topologies that are refused; and jobs whose topology has options."""

from __future__ import annotations

import json
import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from shoal import cluster as clusters
from shoal.core.plan import Plan
from shoal.errors import UserError
from shoal.job import load
from shoal.planners import sync

pytestmark = pytest.mark.system

Shoal = Callable[..., Any]


def shown(shoal: Shoal, *arguments: str) -> dict[str, Any]:
    ran = shoal("show", *arguments, "--json")
    assert ran.status == 0, ran.err
    return json.loads(ran.out)


@pytest.mark.quick
def test_a_ring_is_shown_with_its_figures_and_drawn(shoal: Shoal) -> None:
    ran = shoal("show", "ring", "--workers", "8", "--bytes", "10 MB")
    assert ran.status == 0, ran.err
    for text in ("8 workers, period 2, symmetric", "0.707107", "0.292893", "10 MB", "[0 7]  [1 2]  [3 4]  [5 6]"):
        assert text in ran.out
    assert shown(shoal, "ring", "--workers", "16")["contraction"] == pytest.approx(math.cos(math.pi / 8), abs=1e-12)


def test_options_islands_and_directions(shoal: Shoal) -> None:
    found = shown(shoal, "base-k-plus-1", "--workers", "7", "--set", "k=2")
    assert found["exact"] and found["period"] == 4 and not found["directed"]
    assert max(n for step in found["steps"] for n in step["partners"]) == 2
    assert shown(shoal, "alternating-exponential-ring", "--islands", "4")["period"] == 4
    directed = shown(shoal, "one-peer-exponential", "--workers", "6")
    assert directed["directed"] and {"from": 5, "to": 0, "weight": 0.5} in directed["steps"][0]["links"]
    assert "5→0 0.5" in shoal("show", "one-peer-exponential", "--workers", "6").out


@pytest.mark.quick
def test_bytes_of_groups_are_those_of_a_ring_all_reduce(shoal: Shoal) -> None:
    (step,) = shown(shoal, "complete", "--workers", "4", "--bytes", "100 MB")["steps"]
    assert step["sent_bytes"] == [150e6] * 4 and step["groups"] == [[0, 1, 2, 3]]


def test_a_cluster_gives_the_time_of_a_round(shoal: Shoal, tmp_path: Path) -> None:
    cluster = Path(__file__).with_name("three-regions.toml")
    found = shown(shoal, "complete", "--cluster", str(cluster), "--bytes", "10 MB")
    half = shown(shoal, "complete", "--cluster", str(cluster), "--bytes", "5 MB")
    assert found["round_s"] == pytest.approx(2 * half["round_s"]) and found["steps"][0]["fullest"]
    assert "time per round" in shoal("show", "fmmd", "--cluster", str(cluster)).out
    assert shown(shoal, "complete", "--workers", "4")["round_s"] is None
    ran = shoal("show", "ring", "--cluster", str(cluster), "--workers", "4")
    assert ran.status == 2 and "--workers" in ran.err


@pytest.mark.quick
def test_a_drawing_for_graphviz(shoal: Shoal, tmp_path: Path) -> None:
    dot = tmp_path / "graph.dot"
    ran = shoal("show", "graph", "--workers", "3", "--set", "edges=[[0,1],[1,2]]", "--dot", str(dot))
    assert ran.status == 0 and 'w0 -> w1 [dir=none, label="0: 0.333"]' in dot.read_text()


@pytest.mark.quick
def test_matrices_from_a_file(shoal: Shoal, tmp_path: Path) -> None:
    (tmp_path / "w.json").write_text("[[[0.75, 0.25], [0.25, 0.75]], [[0.5, 0.5], [0.5, 0.5]]]")
    found = shown(shoal, "matrices", "--workers", "2", "--set", f"file={tmp_path / 'w.json'}")
    assert found["period"] == 2 and found["exact"]


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["rign"], "did you mean 'ring'?"),
        (["base-k-plus-1", "--set", "kk=2"], "did you mean 'k'?"),
        (["base-k-plus-1", "--set", "k=0"], "must be at least 1"),
        (["ring", "--set", "k=0"], "unknown key"),
        (["graph"], "one of edges and file is needed"),
        (["graph", "--set", "edges=[[0,1],[2,3]]", "--workers", "4"], "2 disconnected components"),
        (["matrices", "--workers", "2", "--set", "steps=[[[1,0],[0.5,0.5]]]"], "a column of W must sum to 1"),
        (["ring", "--bytes", "100"], "needs a unit"),
        (["fmmd", "--workers", "6", "--set", "links=2"], "write 5 or more"),
    ],
)
def test_what_cannot_be_shown_is_refused_in_one_line(shoal: Shoal, arguments: list[str], said: str) -> None:
    ran = shoal("show", *arguments)
    assert ran.status == 2 and said in ran.err and ran.err.count("\n") == 1


def test_a_plan_holds_what_the_job_only_names(shoal: Shoal, tiny_job: Path) -> None:
    """Edges of a file, and designs: the workers get them with the plan."""
    (tiny_job.parent / "edges.txt").write_text("worker-0 worker-1\n1 2\n")
    out = tiny_job.parent / "plan.json"
    for table, edges in [('{name="graph", file="edges.txt"}', 2), ('"fmmd"', 3)]:
        mixing = f'mixing={{name="gossip", topology={table}}}'
        ran = shoal("plan", str(tiny_job), "--workers", "3", "--set", mixing, "--estimate", "--out", str(out))
        assert ran.status == 0, ran.err
        topology = Plan.from_json(out.read_text()).sync[0].topology
        assert isinstance(topology, dict) and topology["name"] == "graph" and len(topology["edges"]) == edges


def test_a_job_names_a_topology_with_options(tiny_job: Path, shoal: Shoal) -> None:
    tables = 'mixing={name="gossip", topology={name="base-k-plus-1", k=2}}'
    assert load(tiny_job, [tables]).mixing.topology == {"name": "base-k-plus-1", "k": 2}
    ran = shoal("simulate", str(tiny_job), "--workers", "3", "--steps", "2", "--set", tables)
    assert ran.status == 0 and "gossip on base-k-plus-1" in ran.out, ran.err
    for wrong in ("3", "{k=2}", "[]"):
        ran = shoal("plan", str(tiny_job), "--set", f"mixing.topology={wrong}")
        assert ran.status == 2 and "names no topology" in ran.err


def test_owners_that_differ_cannot_have_one_design(tiny_job: Path) -> None:
    """The blocks of pipelines may have several sets of owners; edges by number suit all of one size."""
    cluster = clusters.local(5)
    job = load(tiny_job, ['mixing={name="gossip", topology="fmmd"}'])
    with pytest.raises(UserError, match="one set of owners") as caught:
        sync.topology_of(job, cluster, [cluster.peers[:2], cluster.peers[2:]])
    assert caught.value.key == "mixing.topology"
    pair = load(tiny_job, ['mixing={name="gossip", topology={name="graph", edges=[[0, 1]]}}'])
    assert sync.topology_of(pair, cluster, [cluster.peers[:2], cluster.peers[2:4]]) is not None
