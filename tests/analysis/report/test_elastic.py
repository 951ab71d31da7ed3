"""`explain`, `report` and `watch` on elastic runs: simulated ones, and one member's folder made from their logs."""

from __future__ import annotations

import io
import json
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from shoal import cluster as clusters
from shoal.analysis.explain.epochs import epochs_of
from shoal.analysis.explain.explanation import explain
from shoal.analysis.report.explaining import explanation_lines
from shoal.analysis.report.live.following import Follower
from shoal.analysis.report.live.terminal import _details, watch_text
from shoal.analysis.report.page.content import gather
from shoal.analysis.report.page.document import charts, parts
from shoal.analysis.steps import StepTable
from shoal.cli.main import main
from shoal.errors import UserError
from shoal.processes.log_reader import Logs
from shoal.roster.credentials import NetworkFolder
from shoal.runtime.worker import RunFolder
from shoal.transport.peering.invitation import RunCredentials

pytestmark = pytest.mark.system

JOB = """
name = "tiny"
[model]
args = { width = 8, layers = 3, heads = 1 }
[data]
source = "files"
files = ["text.txt"]
sequence = 8
[batch]
size = 6
micro = 3
[run]
steps = 24
threads = 1
log_every = 2
eval_every = 0
eval_batches = 1
checkpoint_every = 0
sample = 0
peer_deadline = "0.5 s"
"""
CLUSTER = """
[defaults.between_islands]
latency = "5 ms"
bandwidth = "1 Mbps"
""" + "".join(
    f'[[island]]\nname = "{name}-home"\n[[device]]\nname = "{name}"\nisland = "{name}-home"\n'
    f'speed = "{speed} MFLOP/s"\nmemory = "1 GiB"\n'
    for name, speed in (("a", 20), ("b", 12), ("c", 20))
)
CRASH = '[[event]]\nat = "{} s"\ndo = "crash"\nhost = "c"\n'


def simulate(home: Path, crash_s: float, *more: str) -> RunFolder:
    """Three members, of which c crashes after a few steps. A pipeline then rolls back to step 0."""
    (home / "text.txt").write_text("the lazy brown dog. " * 120)
    files = {"job.toml": JOB, "cluster.toml": CLUSTER, "faults.toml": CRASH.format(crash_s)}
    for name, text in files.items():
        (home / name).write_text(text)
    options = [f"--cluster={home}/cluster.toml", f"--faults={home}/faults.toml", f"--runs={home}/runs"]
    with pytest.raises(SystemExit) as ended:
        main(["simulate", str(home / "job.toml"), "--open", *options, *more])
    assert not ended.value.code
    return RunFolder(home / "runs" / "tiny-virtual" / "1")


@pytest.fixture(scope="module")
def pooled(tmp_path_factory: pytest.TempPathFactory) -> RunFolder:
    return simulate(tmp_path_factory.mktemp("pooled"), 1.2, "--set", "plan.name=even")


@pytest.fixture(scope="module")
def replicated(tmp_path_factory: pytest.TempPathFactory) -> RunFolder:
    return simulate(tmp_path_factory.mktemp("replicated"), 0.3)


def folder_of(member: str, run: RunFolder, out: Path, received: Sequence[str] = ()) -> RunFolder:
    """What `member` has of a real run. The `received` logs begin after step 13, on clocks that are 100 s ahead."""
    folder = RunFolder(
        Path(shutil.copytree(run.root, out / "tiny-open" / "1", ignore=shutil.ignore_patterns("checkp*")))
    )
    NetworkFolder(folder.root).make(RunCredentials.new())
    folder.summary.write_text(json.dumps(json.loads(run.summary.read_text()) | {"world": "open"}))
    own = clusters.load(run.cluster)
    device = f'name = "{member}"\nisland = "home"\nspeed = "20 MFLOP/s"\nmemory = "1 GiB"'
    folder.cluster.write_text(f'[[island]]\nname = "home"\n[[device]]\n{device}')
    ends = StepTable(Logs(run).events).ends()
    for peer in {*own.peers} - {member}:
        for path, times in ((folder.events(peer), ("at",)), (folder.spans(peer), ("start", "stop"))):
            lines = [json.loads(line) for line in path.read_text().splitlines()]
            path.unlink()
            if peer in received:
                tail = [line for line in lines if line[times[-1]] > ends[peer][13]]
                path.write_text("".join(json.dumps(line | {t: line[t] + 100 for t in times}) + "\n" for line in tail))
    return folder


@pytest.mark.parametrize("kind", ["pooled", "replicated"])
def test_the_last_epoch_is_explained_with_its_own_plan(kind: str, request: pytest.FixtureRequest) -> None:
    folder = request.getfixturevalue(kind)
    found = explain(folder, what_if=["device b at 1x", "run.log_every=2", "codec int8"])
    assert found.epoch is not None and found.epoch.members == ("a", "b") and not found.missing
    assert (
        found.epoch.marker.at > 0.3
        and found.epoch.steps.start < found.steps[0]
        and [worker.peer for worker in found.workers] == ["a", "b"]
    )
    assert found.replayed_s == pytest.approx(found.step_s, rel=0.02)
    assert [answer.gain for answer in found.answers[:2]] == pytest.approx([0.0, 0.0], abs=0.01)
    assert {cause.peer for cause in found.causes} <= {"a", "b"}
    assert bool(found.advice) == (kind == "pooled")  # replicas have already chosen a codec and shares that fit
    assert found.to_json()["epoch"]["layers"].keys() == ({"a", "b"} if kind == "pooled" else set())


@pytest.mark.parametrize("kind", ["pooled", "replicated"])
def test_a_member_explains_the_logs_that_it_received(kind: str, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    run = request.getfixturevalue(kind)
    truth, found = explain(run, advice=False), explain(folder_of("a", run, tmp_path, received=["b"]))
    assert not found.simulated and found.steps[0] > 14 and found.step_s == pytest.approx(truth.step_s, rel=0.02)
    assert found.replayed_s == pytest.approx(found.step_s, rel=0.15) and found.clock_error_s < 0.02
    assert sum(cause.seconds for cause in found.causes if cause.kind == "idle") < 0.05 * found.step_s
    text = "\n".join(explanation_lines(found))
    assert "cluster.toml" not in text and ("slow link: link a-b 2x" in text) == (kind == "pooled")


@pytest.mark.parametrize("kind", ["pooled", "replicated"])
def test_missing_logs_are_named(kind: str, request: pytest.FixtureRequest, tmp_path: Path) -> None:
    run = request.getfixturevalue(kind)
    folder = folder_of("a", run, tmp_path)
    found = explain(folder)
    assert not found.path and found.step_s == pytest.approx(explain(run, advice=False).step_s, rel=0.25)
    assert "no critical path, replay or advice: this folder has no logs of b" in explanation_lines(found)[-1]
    with pytest.raises(UserError, match="cannot be replayed: this folder has no logs of b"):
        explain(folder, what_if=["codec int8"])
    page = parts(gather(folder))
    assert "no logs of b" in page["causes"] and "<rect" in page["lanes"] and "critical path" not in page["lanes"]


def test_a_missing_plan_is_named(pooled: RunFolder, tmp_path: Path) -> None:
    folder = folder_of("a", pooled, tmp_path, received=["b"])
    shutil.rmtree(folder.epochs)
    assert "the plan or cluster in epochs/0002 is missing" in explain(folder).missing
    assert not parts(gather(folder))["layers"]


def test_report_and_watch_show_the_present_layers(pooled: RunFolder, tmp_path: Path) -> None:
    """The first stage logs no losses, so those of the page come from the metrics."""
    epoch = epochs_of(Logs(pooled))[-1]
    first = next(peer for peer in epoch.members if not StepTable(Logs(pooled).events).rows[peer][23].weight)
    for folder in (pooled, folder_of(first, pooled, tmp_path)):
        told, out = gather(folder), io.StringIO()
        page = parts(told)
        watch_text(Follower(folder), console=Console(file=out))
        for peer, layers in epoch.layers.items():
            assert f"<td>{peer}</td><td>{layers}</td>" in page["layers"] and f"  {peer}  {layers}\n" in out.getvalue()
            assert f"{peer}       {layers}" in _details(told)
        assert "c was lost" in page["membership"] and "A pipeline of 2 stages" in page["layers"]
        assert "<td>c</td>" not in page["layers"] and "<dt>workers</dt><dd>2</dd>" in page["head"]
        assert epoch.placement is not None and told.prediction == epoch.placement.plan.prediction
        assert told.step_of("c") is None and max(told.reported.training) == 24 and "24 of 24" in page["head"]
        chart: Any = charts(told)["step"]
        assert chart["seconds"] == sorted(chart["seconds"])


def test_a_member_that_waits_shows_no_layers(pooled: RunFolder, tmp_path: Path) -> None:
    folder = folder_of("a", pooled, tmp_path)
    with folder.events("a").open("a") as log:
        log.write('{"at": 99.0, "kind": "waiting", "why": "needs 2 GB"}\n')
    layers = parts(told := gather(folder))["layers"]
    assert "Waiting for members: needs 2 GB" in layers and "<table" not in layers
    assert [*_details(told)][-1] == "waiting for members: needs 2 GB"


def test_a_spare_explains_the_others(pooled: RunFolder, tmp_path: Path) -> None:
    marker = epochs_of(Logs(pooled))[-1].marker
    for received in ((), ("a", "b")):
        folder = folder_of("c", pooled, tmp_path / str(len(received)), received)
        folder.events("c").write_text(json.dumps({"at": 0.5, "kind": "epoch", **marker.fields, "layers": ""}))
        folder.spans("c").write_text("")
        assert "24 of 24" in parts(gather(folder))["head"]
        if received:
            assert explain(folder, advice=False).path
        else:
            with pytest.raises(UserError, match="no logs of a, b"):
                explain(folder)
