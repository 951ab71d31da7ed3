"""A run that was cut in two is the same run, to the bit; a checkpoint of something else is refused."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from runtime.worker.networks import LIGHT
from shoal import cluster as clusters
from shoal.errors import UserError
from shoal.job import Job
from shoal.planners import planning
from shoal.runtime.step.handshake import Hello, judge
from shoal.runtime.worker import Outcome, Report, RunFolder, work
from shoal.simulation.virtual.simulation import Simulation

pytestmark = pytest.mark.system

MakeJob = Callable[..., Job]
OFFERS = {"a": (10, 20), "b": ()}
SHORT = [*LIGHT, "schedule.name='constant'", "schedule.warmup=0", "batch.micro=3"]


def run(
    job: Job, folder: Path, *, n: int = 3, resume: bool = False, reports: list[Report] | None = None
) -> dict[str, Outcome]:
    cluster = clusters.local(n, islands=2)
    plan = planning.plan(job, cluster)
    tell = (lambda report: None) if reports is None else reports.append
    simulation = Simulation(cluster, seed=job.run.seed)
    place = RunFolder(folder).make()
    return simulation.run(lambda w: work(w, job, plan, folder=place, resume=resume, tell=tell))


def digests(outcomes: dict[str, Outcome]) -> list[str]:
    return [o.digest for o in outcomes.values()]


@pytest.mark.quick_cases("accum-adamw-ar")
@pytest.mark.each_value_once
@pytest.mark.parametrize(
    "mixing", ['{name="all-reduce"}', '{name="gossip", topology="ring"}', '{name="none"}'], ids=["ar", "gossip", "none"]
)
@pytest.mark.parametrize("optimizer", ["accum-adamw", "adam", "sgd"])
def test_a_resumed_run_equals_the_uninterrupted_one(
    make_job: MakeJob, tmp_path: Path, mixing: str, optimizer: str
) -> None:
    """Parameters, optimizer state in the middle of a window, mixing, data position and dropout all continue."""
    both = [*SHORT, f"mixing={mixing}", f"optimizer.name={optimizer!r}"]
    whole = run(make_job("run.steps=7", *both), tmp_path / "whole")
    run(make_job("run.steps=3", *both), tmp_path / "cut")
    reports: list[Report] = []
    rest = run(make_job("run.steps=7", *both), tmp_path / "cut", resume=True, reports=reports)
    assert reports[0].fields["first_step"] == 3
    assert digests(rest) == digests(whole)


@pytest.mark.parametrize("choices", [("window", "resident"), ("resident", "window")], ids=["above", "below"])
def test_a_resumed_run_is_bit_identical_under_any_offloading(
    make_job: MakeJob, tmp_path: Path, choices: tuple[str, str]
) -> None:
    """Evaluated on the way, so that the mean model is kept below, too."""
    first, then = (f"memory.name={name!r}" for name in choices)
    whole = run(make_job("run.steps=4", "run.eval_every=2", *SHORT), tmp_path / "whole", n=2)
    run(make_job("run.steps=2", *SHORT, first), tmp_path / "cut", n=2)
    rest = run(make_job("run.steps=4", "run.eval_every=2", *SHORT, then), tmp_path / "cut", n=2, resume=True)
    assert digests(rest) == digests(whole)
    assert [outcome.eval_loss for outcome in rest.values()] == [outcome.eval_loss for outcome in whole.values()]


@pytest.mark.parametrize(
    "mixing",
    [
        '{name="local-sgd", period=2}',
        '{name="diloco", period=4, fragments=2, overlap=2, bucket="8 KiB"}',
        '{name="oldsgd", topology="ring", period=4}',
        '{name="dmsgd", topology="complete"}',
        '{name="stochastic-gradient-push", topology="ring"}',
        '{name="oscars", period=4, speeds={worker-0=1, worker-1=2, worker-2=3}}',
        '{name="parameter-server"}',
        '{name="hop", topology="complete", max_gap=2}',
    ],
)
def test_a_stateful_mixing_resumes_in_the_middle_of_a_round(make_job: MakeJob, tmp_path: Path, mixing: str) -> None:
    both = [*SHORT, f"mixing={mixing}", "optimizer={name='sgd', lr=0.1}"]
    whole = run(make_job("run.steps=7", *both), tmp_path / "whole")
    run(make_job("run.steps=5", *both), tmp_path / "cut")
    assert digests(run(make_job("run.steps=7", *both), tmp_path / "cut", resume=True)) == digests(whole)


def test_saving_a_checkpoint_does_not_change_the_result(make_job: MakeJob, tmp_path: Path) -> None:
    both = [*SHORT, "run.steps=5", 'mixing={name="gossip", topology="one-peer-exponential"}']
    never = run(make_job(*both), tmp_path / "never")
    always = run(make_job(*both, "run.checkpoint_every=1", "run.keep=2"), tmp_path / "always")
    assert digests(never) == digests(always)
    assert sorted(p.name for p in (tmp_path / "always" / "checkpoints").iterdir()) == ["step-00000004", "step-00000005"]


def test_a_damaged_checkpoint_is_skipped(make_job: MakeJob, tmp_path: Path) -> None:
    """A power loss cut one worker's newest shard short: all go on from the one before, and end with the same bits."""
    both = [*SHORT, 'mixing={name="gossip", topology="ring"}']
    whole = run(make_job("run.steps=6", *both), tmp_path / "whole")
    run(make_job("run.steps=4", "run.checkpoint_every=2", *both), tmp_path / "cut")
    shard = tmp_path / "cut" / "checkpoints" / "step-00000004" / "worker-1.safetensors"
    shard.write_bytes(shard.read_bytes()[:-100])
    reports: list[Report] = []
    rest = run(make_job("run.steps=6", *both), tmp_path / "cut", resume=True, reports=reports)
    assert reports[0].fields["first_step"] == 2
    (why,) = reports[0].fields["notes"]
    assert why.startswith("skipped step-00000004: shard worker-1.safetensors has ")
    assert digests(rest) == digests(whole)


def test_resuming_is_refused_if_all_checkpoints_are_damaged(make_job: MakeJob, tmp_path: Path) -> None:
    run(make_job("run.steps=2", *SHORT), tmp_path)
    shard = tmp_path / "checkpoints" / "step-00000002" / "worker-1.safetensors"
    content = bytearray(shard.read_bytes())
    content[len(content) // 2] ^= 1
    shard.write_bytes(content)
    with pytest.raises(
        UserError, match=r"no complete checkpoint to resume from: step-00000002: shard worker-1\S+ has an"
    ):
        run(make_job("run.steps=3", *SHORT), tmp_path, resume=True)


def test_with_nothing_stored_a_resumed_run_begins_afresh(make_job: MakeJob, tmp_path: Path) -> None:
    """As after a loss before the first checkpoint."""
    job = make_job("run.steps=2", *SHORT)
    reports = list[Report]()
    fresh = run(job, tmp_path / "fresh")
    (tmp_path / "lost" / "checkpoints" / "step-00000001").mkdir(parents=True)  # unfinished
    assert digests(run(job, tmp_path / "lost", resume=True, reports=reports)) == digests(fresh)
    assert reports[0].fields["first_step"] == 0


def test_a_run_resumes_with_a_longer_corpus_and_warns(make_job: MakeJob, tmp_path: Path) -> None:
    (tmp_path / "text").write_text("".join(f"{n} fish and {n * n % 31} more\n" for n in range(900)))
    job = make_job("run.steps=2", *SHORT, f"data.files=['{tmp_path}/text']")
    run(job, tmp_path)
    with (tmp_path / "text").open("a") as file:
        file.write("and a whale\n" * 50)
    reports: list[Report] = []
    run(make_job("run.steps=3", *SHORT, f"data.files=['{tmp_path}/text']"), tmp_path, resume=True, reports=reports)
    assert reports[0].fields["first_step"] == 2
    assert reports[0].fields["notes"] == [
        "the data has changed since that checkpoint: the run continues with the current data"
    ]


def test_machines_without_a_common_checkpoint_are_named() -> None:
    hellos = {peer: Hello(plan="", corpus="", engine="", checkpoints=steps, model=()) for peer, steps in OFFERS.items()}
    verdict = judge(hellos)
    assert verdict["resume"] is None
    assert verdict["problem"] == "no checkpoint that all peers hold (newest steps: a: 20, b: none)"
    assert judge({**hellos, "b": replace(hellos["b"], checkpoints=(10, 30))})["resume"] == 10


@pytest.mark.parametrize(
    ("change", "named"),
    [
        ("optimizer.weight_decay=0.5", "optimizer.weight_decay"),
        ("model.args.width=64", "model.args"),
        ("batch.size=12", "batch.size"),
        ("run.seed=3", "run.seed"),
    ],
)
def test_another_job_is_refused(make_job: MakeJob, tmp_path: Path, change: str, named: str) -> None:
    run(make_job("run.steps=2", *SHORT), tmp_path)
    with pytest.raises(UserError, match=named):
        run(make_job("run.steps=4", *SHORT, change), tmp_path, resume=True)


def test_a_finished_run_can_be_given_more_steps(make_job: MakeJob, tmp_path: Path) -> None:
    first = run(make_job("run.steps=2", *SHORT), tmp_path)
    again = run(make_job("run.steps=2", *SHORT), tmp_path, resume=True)
    assert digests(again) == digests(first)
    more = run(make_job("run.steps=3", *SHORT), tmp_path, resume=True)
    assert {o.step for o in more.values()} == {3} and digests(more) != digests(first)
