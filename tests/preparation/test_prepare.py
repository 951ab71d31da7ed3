from __future__ import annotations

from pathlib import Path

import pytest

from shoal.core.state import checkpoint
from shoal.devices.hardware import GpuInfo
from shoal.errors import UserError
from shoal.preparation import devices, slots
from shoal.preparation.prepare import prepare, read
from shoal.preparation.slots import DEFAULT_WORKERS, on_this_machine
from shoal.preparation.stored_runs import interrupted_step
from shoal.runtime.worker import RunFolder
from shoal.utils import cgroups

JOB = """
name = "tiny"
[model]
args = { width = 8, layers = 1, heads = 1 }
[data]
source = "files"
files = ["text.txt"]
sequence = 16
[batch]
size = 8
"""
CLUSTER = """
[[device]]
name = "fast"
speed = "1 TFLOP/s"
memory = "1 GiB"
count = 3
[defaults.within_island]
latency = "1 ms"
bandwidth = "1 Gbps"
"""


@pytest.fixture
def job(tmp_path: Path) -> Path:
    (tmp_path / "text.txt").write_text("to be or not to be, that is the question. " * 50)
    (tmp_path / "job.toml").write_text(JOB)
    (tmp_path / "cluster.toml").write_text(CLUSTER)
    return tmp_path / "job.toml"


def test_prepared_run_reads_back_from_its_folder(job: Path, tmp_path: Path) -> None:
    prepared = prepare(job, overrides=["run.steps=7"], runs=tmp_path / "runs")
    stored = read(prepared.folder)
    assert prepared.folder.root == tmp_path / "runs" / "tiny" / "1"
    assert (stored.job, stored.plan, stored.cluster.peers) == (prepared.job, prepared.plan, prepared.cluster.peers)
    assert stored.job.run.steps == 7 and len(stored.cluster.peers) == DEFAULT_WORKERS
    assert stored.plan.digest() == prepared.plan.digest()


def test_threads_are_written_down_because_the_bits_depend_on_them(job: Path, tmp_path: Path) -> None:
    cores = len(cgroups.processors())
    assert prepare(job, workers=2, runs=tmp_path).job.run.threads == max(1, cores // 2)
    assert prepare(job, workers=2, overrides=["run.threads=3"], runs=tmp_path).job.run.threads == 3


def test_cluster_comes_from_the_option_the_job_or_this_machine(job: Path, tmp_path: Path) -> None:
    assert len(prepare(job, workers=4, runs=tmp_path).plan.peers) == 4
    assert prepare(job, cluster_file=tmp_path / "cluster.toml", runs=tmp_path).plan.peers == (
        "fast-0",
        "fast-1",
        "fast-2",
    )
    job.write_text('cluster = "cluster.toml"\n' + JOB)
    assert len(prepare(job, runs=tmp_path).plan.peers) == 3
    with pytest.raises(UserError, match=r"--workers.*leave it out"):
        prepare(job, workers=2, runs=tmp_path)


def test_missing_cluster_file_is_no_reason_to_train_alone(job: Path, tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"nope\.toml"):
        prepare(job, cluster_file=tmp_path / "nope.toml", runs=tmp_path / "runs")
    assert not (tmp_path / "runs").exists()


@pytest.mark.parametrize(
    ("override", "key"),
    [
        ("mixing.name=gosip", "mixing.name"),
        ("mixing.bandwidth=3", "mixing.bandwidth"),
        ("optimizer.betta=3", "optimizer.betta"),
        ("run.transport=pigeons", "run.transport"),
        ("simulate.straggler=worker-9", "simulate.straggler"),
        ("batch.size=1", "batch"),
        ("run.stepps=1", "run.stepps"),
    ],
)
def test_mistakes_are_found_before_anything_is_written(job: Path, tmp_path: Path, override: str, key: str) -> None:
    """Every complaint names the key, and no run folder is left."""
    with pytest.raises(UserError) as caught:
        prepare(job, overrides=[override], runs=tmp_path / "runs")
    assert key in str(caught.value)
    assert not (tmp_path / "runs").exists()


def test_resume_takes_the_newest_run_of_that_name(job: Path, tmp_path: Path) -> None:
    runs = tmp_path / "runs"
    prepare(job, runs=runs)
    prepare(job, runs=runs)
    again = prepare(job, runs=runs, resume=True, overrides=["run.steps=200"])
    assert again.folder.root.name == "2" and again.resume and read(again.folder).job.run.steps == 200


@pytest.mark.system
def test_a_run_that_has_saved_is_resumed_before_a_newer_one_that_has_not(job: Path, tmp_path: Path) -> None:
    runs = tmp_path / "runs"
    first = prepare(job, runs=runs)
    prepare(job, runs=runs)
    checkpoint.step_folder(first.folder.checkpoints, 1).mkdir()
    checkpoint.commit(first.folder.checkpoints, 1, [], {})
    assert prepare(job, runs=runs, resume=True).folder == first.folder


@pytest.mark.system
def test_a_resumed_run_keeps_the_defaults_it_saved_with(job: Path, tmp_path: Path) -> None:
    runs = tmp_path / "runs"
    chosen = ["batch.micro=2", "run.precision=bfloat16"]
    prepare(job, runs=runs, overrides=chosen)
    assert prepare(job, runs=runs, resume=True).job.batch.micro == 8  # nothing was saved
    first = prepare(job, runs=runs, overrides=chosen)
    checkpoint.step_folder(first.folder.checkpoints, 1).mkdir()
    checkpoint.commit(first.folder.checkpoints, 1, [], {})
    assert prepare(job, runs=runs, resume=True).job == read(first.folder).job == first.job
    assert prepare(job, runs=runs).job.batch.micro == 8


def test_a_run_that_is_going_on_is_not_resumed_beside_itself(job: Path, tmp_path: Path) -> None:
    going = prepare(job, runs=tmp_path / "runs").folder
    before = going.job.read_bytes()
    with going.claimed(), pytest.raises(UserError, match=r"runs/tiny/1: this run is already in progress; wait"):
        prepare(job, runs=tmp_path / "runs", resume=True, overrides=["run.steps=7"])
    assert going.job.read_bytes() == before
    assert prepare(job, runs=tmp_path / "runs", resume=True).folder == going


def test_a_run_that_was_cut_off_is_known(job: Path, tmp_path: Path) -> None:
    run = prepare(job, runs=tmp_path / "runs").folder
    assert interrupted_step(run) == 0  # it has saved nothing
    checkpoint.step_folder(run.checkpoints, 40).mkdir()
    checkpoint.commit(run.checkpoints, 40, [], {})
    assert interrupted_step(run) == 40
    with run.claimed():
        assert interrupted_step(run) == 0  # it is going on
    for step, expected in ((30, 40), (40, 0)):  # of an earlier session, and of the last
        run.summary.write_text(f'{{"step": {step}}}')
        assert interrupted_step(run) == expected


@pytest.mark.system
def test_with_nothing_to_resume_a_run_begins(job: Path, tmp_path: Path) -> None:
    """torchrun starts the same command at first and after a loss."""
    first = prepare(job, runs=tmp_path / "runs", resume=True)
    assert first.folder.root == tmp_path / "runs" / "tiny" / "1" and not first.resume
    again = prepare(job, runs=tmp_path / "runs", resume=True)
    assert again.folder == first.folder and again.resume


def test_rehearsals_and_runs_never_resume_each_other(job: Path, tmp_path: Path) -> None:
    runs = tmp_path / "runs"
    assert prepare(job, runs=runs, world="virtual").folder.root == runs / "tiny-virtual" / "1"
    assert prepare(job, runs=runs, resume=True).folder.root == runs / "tiny" / "1"


def test_wrong_number_of_started_processes(job: Path, tmp_path: Path) -> None:
    started = on_this_machine(4)
    with pytest.raises(UserError, match=r"4 processes were started for a cluster of 3 devices.*start 3"):
        prepare(job, cluster_file=tmp_path / "cluster.toml", runs=tmp_path / "runs", slots=started)
    with pytest.raises(UserError, match=r"--workers: 4 processes were started, got 2; leave it out"):
        prepare(job, workers=2, runs=tmp_path / "runs", slots=started)
    assert not (tmp_path / "runs").exists()


def test_each_process_that_was_started_is_a_worker_of_a_job_without_a_cluster(job: Path, tmp_path: Path) -> None:
    assert prepare(job, runs=tmp_path, slots=on_this_machine(4)).plan.peers == tuple(f"worker-{n}" for n in range(4))


def test_a_run_gets_a_number_that_is_free_on_all_machines(job: Path, tmp_path: Path) -> None:
    """Where machines do not share the folder, no run is written into another one's."""
    queried = []
    prepared = prepare(job, runs=tmp_path / "runs", used=lambda folder: queried.append(folder) or 6)
    assert (queried, prepared.folder.root) == ([tmp_path / "runs" / "tiny"], tmp_path / "runs" / "tiny" / "7")
    assert prepare(job, runs=tmp_path / "runs", used=lambda folder: 2).folder.root.name == "8"


def two_gpus() -> tuple[GpuInfo, ...]:
    return GpuInfo("GPU-a", 16e9), GpuInfo("GPU-b", 16e9)


def test_without_a_cluster_file_every_gpu_has_a_worker(
    job: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(slots, "gpus", two_gpus)
    own = prepare(job, runs=tmp_path / "runs")
    shared = prepare(job, workers=4, runs=tmp_path / "runs")
    assert [(device.kind, device.memory_bytes) for device in own.cluster.devices] == [("cuda", 16e9)] * 2
    assert [(device.kind, device.memory_bytes) for device in shared.cluster.devices] == [("cuda", 8e9)] * 4
    assert (own.gpus, shared.gpus) == (2, 2) and shared.numbers == (0, 1, 2, 3)


def test_devices_that_are_not_here_are_named_before_anything_starts(
    job: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(devices, "gpus", two_gpus)
    file = tmp_path / "cluster.toml"
    for kind, message in {
        "cuda": "device 'fast-2' is of kind 'cuda', and this machine has 2 of those",
        "mps": "device 'fast-0' is of kind 'mps', and this machine has 0 of those",
    }.items():
        file.write_text(CLUSTER.replace("count = 3", f'count = 3\nkind = "{kind}"'))
        with pytest.raises(UserError, match=message):
            prepare(job, cluster_file=file, runs=tmp_path / "runs")
        assert not (tmp_path / "runs").exists()
        assert len(prepare(job, cluster_file=file, runs=tmp_path / "elsewhere", world="virtual").plan.peers) == 3


def test_runs_folder_that_cannot_be_made(job: Path, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(UserError, match="--runs"):
        prepare(job, runs=tmp_path / "file")


def test_folder_that_is_no_run(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"not a run: it has no job.toml"):
        read(RunFolder(tmp_path))


@pytest.mark.parametrize(
    ("taken", "resume"), [("runs", False), ("runs", True), ("runs/tiny", False), ("runs/tiny/1/checkpoints", True)]
)
def test_a_file_where_a_folder_should_be_is_named(job: Path, tmp_path: Path, taken: str, resume: bool) -> None:
    (tmp_path / taken).parent.mkdir(parents=True, exist_ok=True)
    (tmp_path / taken).touch()
    with pytest.raises(UserError, match=rf"{taken}\S*: --runs: cannot write here"):
        prepare(job, runs=tmp_path / "runs", resume=resume)
