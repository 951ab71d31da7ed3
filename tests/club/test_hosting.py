"""Defaults of an elastic run, and jobs that are refused before any invitation is made."""

from __future__ import annotations

from pathlib import Path
from unittest import mock

import pytest
from typer.testing import CliRunner

from shoal.cli.main import app
from shoal.club import hosting
from shoal.club.hosting import begin
from shoal.club.lending.loans import Loans
from shoal.club.lending.protocol import STANDING
from shoal.club.reachability import Reach, Relays
from shoal.data.tokenizer import save_bytes
from shoal.errors import Notice, UserError
from shoal.preparation.prepare import read
from shoal.preparation.resources import Resources
from shoal.roster.credentials import NetworkFolder
from shoal.runtime.worker import RunFolder
from shoal.transport.peering.invitation import RunCredentials

JOB = """
name = "tiny"
[model]
args = { width = 8, layers = 1, heads = 1 }
[data]
source = "files"
files = ["*.txt"]
sequence = 16
"""


@pytest.fixture
def job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name in ("CONFIG", "CACHE", "STATE"):
        monkeypatch.setenv(f"XDG_{name}_HOME", str(tmp_path / name.lower()))
    (tmp_path / "text.txt").write_text("the quick brown fox jumps over the lazy dog. " * 60)
    (tmp_path / "job.toml").write_text(JOB)
    return tmp_path / "job.toml"


def test_an_elastic_run_defaults_to_adaptive_synchronisation(job: Path) -> None:
    prepared = begin(job, label="Host", workers=2, runs=job.parent / "runs")
    assert prepared.job.mixing.name == "adaptive"
    assert prepared.folder.root == job.parent / "runs" / "tiny-open" / "1"
    assert [name.partition("-")[0] for name in prepared.workers] == ["host", "host"]
    named = begin(job, label="host", overrides=["mixing.name=diloco"], runs=job.parent / "runs")
    assert named.job.mixing.name == "diloco"
    assert len(named.workers) == 1


def test_an_elastic_simulation_has_the_hosts_defaults(job: Path) -> None:
    runs = job.parent / "runs"
    hosted = begin(job, label="host", runs=runs).job
    words = ["simulate", str(job), "--open", "--timing", "--steps", "2", "--runs", str(runs), "--json"]
    assert CliRunner().invoke(app, words).exit_code == 0
    simulated = read(RunFolder(runs / "tiny-virtual" / "1")).job
    assert (simulated.mixing, simulated.run.peer_deadline) == (hosted.mixing, hosted.run.peer_deadline)


@pytest.mark.system
def test_a_resumed_pool_keeps_its_memory_limit_unless_another_is_given(job: Path) -> None:
    def offered(memory: float | None, *, resume: bool) -> float:
        how = {"runs": job.parent / "runs", "overrides": ["plan.name=even"], "resume": resume}
        return begin(job, label="host", resources=Resources(memory_bytes=memory), **how).cluster.devices[0].memory_bytes

    assert [offered(5e8, resume=False), offered(None, resume=True), offered(7e8, resume=True)] == [5e8, 5e8, 7e8]


def test_a_resumed_run_keeps_the_synchronisation_that_it_had(job: Path) -> None:
    runs = job.parent / "runs"
    before = ["mixing.name=decoupled-diloco"]
    first = begin(job, label="host", runs=runs, overrides=before)
    assert begin(job, label="host", runs=runs, resume=True).job.mixing == first.job.mixing


@pytest.mark.system
def test_a_resumed_run_keeps_its_credentials_and_peer_names(job: Path) -> None:
    first = begin(job, label="host", runs=job.parent / "runs")
    again = begin(job, label="host", runs=job.parent / "runs", resume=True)
    assert (again.folder, again.workers) == (first.folder, first.workers)
    other = begin(job, label="host", runs=job.parent / "runs")
    assert NetworkFolder(other.folder.root).charter != NetworkFolder(first.folder.root).charter
    assert other.workers != first.workers


@pytest.mark.system
def test_position_embeddings_are_not_mistaken_for_token_embeddings(job: Path) -> None:
    """GPT-2 with LoRA on packed records: its `wpe` has fewer rows than there are tokens."""
    transformers = pytest.importorskip("transformers", reason="needs shoal[hf]")
    config = transformers.GPT2Config(vocab_size=256, n_positions=32, n_embd=8, n_layer=1, n_head=1)
    transformers.GPT2LMHeadModel(config).save_pretrained(job.parent / "model")
    save_bytes(job.parent / "model")
    (job.parent / "records.jsonl").write_text("".join(f'{{"text": "zz {n}"}}\n' for n in range(400)))
    job.write_text(
        'model = { pretrained = "model", adapt.name = "lora" }\n'
        'data = { source = "records", files = ["records.jsonl"], sequence = 16, pack = true }\n'
    )
    assert len(begin(job, label="host", runs=job.parent / "runs").workers) == 1


@pytest.mark.system
def test_a_run_uses_the_relay_of_a_standing_loan_unless_it_has_its_own_way_in(job: Path) -> None:
    def relays(**options) -> tuple[str, ...]:
        prepared = begin(job, label="host", runs=job.parent / "runs", loan_relays=loans.relays_in_use(), **options)
        return Reach.stored(NetworkFolder(prepared.folder.root).reach).relays

    loans = Loans()
    loans.make()
    Reach(relays=("https://loan.example/",)).note(loans.network.reach)
    assert relays() == ()
    standing = loans.network.charter.invite(expires=STANDING, contacts=())
    loans.add(standing.admits)
    with pytest.warns(Notice, match="shoal borrow"):
        assert relays(resume=True) == ("https://loan.example/",)
    assert relays(reach=Reach(relays=("https://own.example/",))) == ("https://own.example/",)
    assert relays(reach=Reach(port=4433, address="192.0.2.7")) == ()
    assert relays(overrides=["data.private=true"]) == ()
    loans.network.revoke([standing.admits.name])
    assert loans.relays_in_use() is None


def test_a_run_starts_although_the_relay_of_a_loan_is_down(job: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hosting, "register", mock.Mock(side_effect=UserError("the relay could not be reached")))
    line = RunCredentials.new().invite(expires=1, contacts=())
    with pytest.warns(Notice) as notices:
        prepared = begin(job, label="host", runs=job.parent / "runs", loan_relays=Relays(line=line))
    assert "continuing without it: the relay could not be reached" in [str(notice.message) for notice in notices]
    assert not NetworkFolder(prepared.folder.root).contacts()


def test_a_cluster_file_is_ignored_with_a_notice(job: Path) -> None:
    with pytest.warns(Notice, match=r"far\.toml is not used"):
        begin(job, label="host", overrides=["cluster=far.toml"], runs=job.parent / "runs")


@pytest.mark.parametrize(
    ("overrides", "problem"),
    [
        (['plan={name="manual", devices=["a"]}'], 'it names devices, .*write "op-fence"'),
        (["plan.name=experts", "mixing.name=pipe-sgd"], "pipe-sgd cannot be rebuilt among the survivors"),
        (["run.collective=engine"], 'cannot continue without a failed worker, .*write "ring"'),
        (
            ["mixing.name=gossip", 'mixing.topology={name="graph", edges=[[0, 1]]}'],
            "is made for a fixed number of workers",
        ),
    ],
)
def test_a_job_that_needs_fixed_membership_is_refused(job: Path, overrides: list[str], problem: str) -> None:
    with pytest.raises(UserError, match=problem):
        begin(job, label="host", overrides=overrides, runs=job.parent / "runs")
    assert not (job.parent / "runs").exists()
