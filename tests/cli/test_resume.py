"""``--resume`` through the commands: the stored settings stay, typed ones take effect, and friends may come and go."""

from __future__ import annotations

import json
import random
import shutil
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

from cli.conftest import Ran
from cli.test_joining import ALL_REDUCE, Machine, machines, members, started, until
from forks import Program
from shoal.analysis.predict import pretraining as timing
from shoal.core.state import checkpoint, merge
from shoal.errors import Notice
from shoal.job import Job
from shoal.job.stored import load_stored
from shoal.job.tables import Run
from shoal.optim import adamw
from shoal.preparation.choices import length
from shoal.runtime.loop.settings import Revision, stored
from task_jobs import QUESTIONS, save_model, write_records

__all__ = ["machines", "started"]
pytestmark = pytest.mark.system

Shoal = Callable[..., Any]
QUIET = ("--set=run.sample=0", "--threads=1")
KEEP = ("--set=run.checkpoint_every=1", "--set=run.keep=100")
PRETRAIN = ("pretrain", "books", "--set=data.sequence=32", "--set=batch.size=4", *QUIET)
ALONE = {
    "train": ("train", "job.toml", "--workers=1", *QUIET),
    "finetune": ("finetune", "model", "fish.jsonl", *QUIET),
    "pretrain": (*PRETRAIN, "--size=150k"),
}


def hosted(name: str) -> tuple[str, ...]:
    return ("host", *ALONE[name][1:]) if name == "train" else (*ALONE[name], "--host")


@pytest.fixture(autouse=True)
def project(tiny_job: Path, capsys: pytest.CaptureFixture[str]) -> None:
    save_model(Path("model"), "llama", num_hidden_layers=1)
    write_records(Path("fish.jsonl"), QUESTIONS)
    Path("books").mkdir()
    for number in range(10):
        words = random.Random(number).choices(["sea", "reef", "tide", "fish", "fishing", "reefs"], k=600)
        Path("books", f"{number}.txt").write_text(" ".join(words))
    capsys.readouterr()


@pytest.fixture
def host(machines: Callable[[str], Machine]) -> Machine:
    """Works in the project's folder, in a network without a way out."""
    machine = machines("host")
    machine.home = Path.cwd()
    return machine


@pytest.fixture
def offline_shoal(host: Machine) -> Shoal:
    """As ``shoal``, for commands that may host a run."""

    def run(*words: object) -> Ran:
        program = host.start(*words)
        out, err = program.communicate()
        return Ran(program.returncode, out, err)

    return run


def session(shoal: Shoal, *words: object) -> dict[str, Any]:
    """The summary, with the step at which the session began."""
    ran = shoal(*words, "--json")
    assert ran.status == 0, ran.err
    reports = [json.loads(line) for line in ran.out.splitlines()]
    first_step = next(report["first_step"] for report in reports if report["kind"] == "start")
    return reports[-1] | {"first_step": first_step}


def saved(summary: dict[str, Any]) -> list[int]:
    return checkpoint.committed(Path(summary["folder"], "checkpoints"))


def job_of(summary: dict[str, Any]) -> Job:
    return load_stored(Path(summary["folder"], "job.toml"))


def weights(summary: dict[str, Any]) -> dict[str, torch.Tensor]:
    return merge.merged(checkpoint.newest(Path(summary["folder"], "checkpoints")), fields=["model"])[0]


@pytest.mark.parametrize("name", ALONE)
def test_a_run_keeps_its_settings_and_checkpoints_alone_hosted_and_alone_again(offline_shoal: Shoal, name: str) -> None:
    first = session(offline_shoal, *ALONE[name], "--steps=4", *KEEP)
    second = session(offline_shoal, *ALONE[name], "--steps=5", "--resume")
    assert (second["folder"], second["first_step"], saved(second)) == (first["folder"], 4, [1, 2, 3, 4, 5])

    club = session(offline_shoal, *hosted(name), "--steps=6", "--resume")
    assert (club["folder"], club["first_step"]) == (first["folder"].replace("/1", "-open/1"), 5)
    assert (job_of(club).mixing.name, job_of(club).optimizer) == ("adaptive", job_of(first).optimizer)
    again = session(offline_shoal, *hosted(name), "--steps=7", "--resume")
    assert (again["folder"], again["first_step"], saved(again)) == (club["folder"], 6, [*range(1, 8)])

    shutil.rmtree(Path(first["folder"], "inputs"))
    last = session(offline_shoal, *ALONE[name], "--steps=8", "--resume")
    assert (last["first_step"], saved(last), job_of(last).mixing) == (7, [*range(1, 9)], job_of(first).mixing)
    assert saved(first) == [1, 2, 3, 4, 5]


@pytest.mark.parametrize("setting", ["mixing.name=all-reduce", "plan.name=even"])
def test_going_from_two_workers_to_a_host_and_back_changes_no_weight(offline_shoal: Shoal, setting: str) -> None:
    keys = ("run.sample=0", "run.precision=float64", "schedule.name=constant", "model.args.layers=2")
    settings = [f"--set={key}" for key in keys]
    whole = session(offline_shoal, "simulate", "job.toml", "--workers=1", *settings, "--steps=6")
    first = session(offline_shoal, "train", "job.toml", "--workers=2", *settings, f"--set={setting}", "--steps=2")
    host = ("host", first["folder"], "--resume", "--set=plan.name=data-parallel")
    club = session(offline_shoal, *host, "--steps=3")
    assert session(offline_shoal, *host, "--steps=4")["folder"] == club["folder"]
    last = session(offline_shoal, "train", club["folder"], "--resume", "--steps=6")
    assert last["first_step"] == 4
    torch.testing.assert_close(weights(last), weights(whole), atol=1e-9, rtol=0)


def test_changed_defaults_leave_a_resumed_job_and_its_model_equal(
    shoal: Shoal, monkeypatch: pytest.MonkeyPatch
) -> None:
    command = ("simulate", "job.toml", "--workers=1", "--set=schedule.name=constant")
    whole = session(shoal, *command, "--runs=whole")
    first = session(shoal, *command, "--steps=3")
    with monkeypatch.context() as patch:
        patch.setattr(Run.model_fields["seed"], "default", 7)
        patch.setattr(adamw.Options.model_fields["betas"], "default", (0.5, 0.5))
        try:
            for model in (Run, Job, adamw.Options):
                model.model_rebuild(force=True)
            resumed = session(shoal, *command, "--steps=6", "--resume")
            new = session(shoal, *command, "--runs=new")
        finally:
            patch.undo()
            for model in (Run, Job, adamw.Options):
                model.model_rebuild(force=True)
    assert (resumed["folder"], resumed["first_step"]) == (first["folder"], 3)
    assert job_of(resumed) == job_of(whole) and resumed["digests"] == whole["digests"]
    assert (job_of(new).run.seed, job_of(new).options["optim"].betas) == (7, (0.5, 0.5))


def test_changed_choices_of_finetune_leave_a_resumed_job_equal(shoal: Shoal, monkeypatch: pytest.MonkeyPatch) -> None:
    before = job_of(session(shoal, *ALONE["finetune"], "--steps=2"))
    monkeypatch.setattr(length, "EVALUATED", 1)
    monkeypatch.setattr("shoal.tasks.causal_lm.CausalLM.learning_rate", lambda *_, **__: (0.5, "another rule"))
    ran = shoal(*ALONE["finetune"], "--steps=3", "--resume")
    assert ran.status == 0 and "run.steps is now 3; it was 2" in ran.out
    assert load_stored("runs/fish/1/job.toml") == before.with_values({"run.steps": 3})
    assert [path.name for path in Path().glob("fish*.toml")] == ["fish.toml"]
    refused = shoal(*ALONE["finetune"], "--steps=4", "--resume", "--set=optimizer.weight_decay=0.5")
    assert refused.status == 2 and "optimizer.weight_decay" in refused.err and len(refused.err.splitlines()) == 1


def test_a_time_or_tokens_set_the_length_of_a_resumed_pretraining(
    shoal: Shoal, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(timing.Measured, "__call__", lambda self, given, recipe: 100 / 1.03)
    first = session(shoal, *ALONE["pretrain"], "--steps=2")
    assert session(shoal, *PRETRAIN, "--time=412s", "--resume")["step"] == 4
    assert session(shoal, *PRETRAIN, f"--tokens={5 * 4 * 32}", "--resume")["step"] == 5
    before = job_of(first)
    for words, text in (
        (["--time=112s"], "--time"),
        (["--time=1h", "--steps=9"], "--steps sets its length"),
        (["--size=2M"], "--size"),
        (["--tokenizer=bytes", "--steps=9"], "data.tokenizer"),
    ):
        refused = shoal(*PRETRAIN, *words, "--resume")
        assert refused.status == 2 and text in refused.err, refused.err
    assert job_of(first) == before and [path.name for path in Path("runs/books").iterdir()] == ["1"]

    Path(first["folder"], "given.toml").unlink()
    with pytest.warns(Notice, match="--time is taken for the one"):
        assert shoal(*PRETRAIN, "--time=1h", "--resume", "--dry-run").status == 0


@pytest.mark.slow
def test_a_hosted_pretraining_keeps_to_its_time_until_steps_are_typed(
    offline_shoal: Shoal, host: Machine, started: list[Program]
) -> None:
    def until_training(*words: str) -> Revision:
        started.append(hosting := host.start(*PRETRAIN, "--host", "--set=run.log_every=1", *words, "--json"))
        until(hosting, "step")
        hosting.send_signal(signal.SIGINT)
        hosting.communicate()
        return stored(Revision, next(Path("runs").glob("*-open/1/revision.json")))

    first = until_training("--time=1min")
    assert (first.timed.seconds, first.timed.planned) == (60, first.steps) and first.pace.seconds > 0
    longer = until_training("--time=1h", "--resume")
    assert longer.timed.seconds == 3600 and longer.steps > first.steps and longer.pace.seconds > first.pace.seconds
    fixed = until_training("--steps=100000", "--resume")
    assert (fixed.timed, fixed.steps) == (None, 100000)
    assert until_training("--time=1h", "--resume").timed.seconds == 3600


def test_a_run_takes_a_new_rate_and_clipping_and_says_when_a_later_end_raises_the_rate(shoal: Shoal) -> None:
    session(shoal, *ALONE["train"], "--steps=4", "--set=schedule.warmup=0", "--set=optimizer.lr=0.02")
    ran = shoal(*ALONE["train"], "--resume", "--steps=12", "--set=optimizer.lr=0.01", "--set=optimizer.clip=0.25")
    assert ran.status == 0 and "optimizer.lr is now 0.01; it was 0.02" in ran.out
    assert "optimizer.clip is now 0.25" in ran.out and "raises the learning rate from 0.002 to 0.0074" in ran.out


def test_of_runs_with_several_rates_the_one_with_the_typed_rate_is_resumed(shoal: Shoal) -> None:
    first, _ = (session(shoal, *ALONE["train"], "--steps=1", f"--set=optimizer.lr={lr}") for lr in (0.01, 0.02))
    resumed = session(shoal, *ALONE["train"], "--steps=2", "--set=optimizer.lr=0.01", "--resume")
    assert resumed["folder"] == first["folder"]


def test_a_finished_run_goes_back_to_a_kept_checkpoint_and_repeats_its_steps(shoal: Shoal) -> None:
    for command in ALONE.values():
        refused = shoal(*command, "--from-step=0")
        assert refused.status == 2 and "no run" in refused.err and not Path("runs").exists()
    first = session(shoal, *ALONE["train"], "--steps=4", "--set=run.checkpoint_every=2")
    finished = weights(first)
    for step, text in ((3, "write one of 0, 2, 4"), (4, "leaves none")):
        refused = shoal("train", first["folder"], f"--from-step={step}")
        assert refused.status == 2 and text in refused.err and len(refused.err.splitlines()) == 1
    again = session(shoal, *ALONE["train"], "--from-step=2", "--steps=4")
    assert (again["folder"], again["first_step"], again["step"]) == (first["folder"], 2, 4)
    torch.testing.assert_close(weights(again), finished, rtol=0, atol=0)


def test_friends_go_back_with_a_host_that_resumes_from_an_earlier_step(
    offline_shoal: Shoal, host: Machine, machines: Callable[[str], Machine], started: list[Program]
) -> None:
    started.append(hosting := host.start(*hosted("train"), "--steps=1000000", *ALL_REDUCE, "--json"))
    guest = machines("friend")
    started.append(friend := guest.start("join", until(hosting, "invitation")["invitation"], "--json"))
    members(friend, 2)
    until(friend, "step")
    back = ("host", "runs/tiny-open/1", "--from-step=0", "--steps=3")
    assert "shoal leave" in offline_shoal(*back).err
    hosting.send_signal(signal.SIGINT)
    hosting.communicate()
    assert offline_shoal(*back).status == 0
    _, errors = friend.communicate()
    assert friend.returncode == 0, errors
    assert checkpoint.committed(guest.home / "runs/tiny-open/1/checkpoints")[-1] == 3


def test_a_job_file_keeps_its_typed_workers_and_takes_its_edits(shoal: Shoal) -> None:
    session(shoal, "simulate", "job.toml", "--workers=3", "--steps=2", "--set=run.log_every=1")
    Path("job.toml").write_text(Path("job.toml").read_text().replace("steps = 6", "steps = 4"))
    resumed = session(shoal, "simulate", "job.toml", "--resume")
    assert (resumed["workers"], resumed["step"], job_of(resumed).run.log_every) == (3, 4, 1)


def test_typed_steps_hold_until_they_are_done(shoal: Shoal) -> None:
    command = ("simulate", "job.toml", "--workers=1", "--resume", "--set=run.checkpoint_every=1")
    first = session(shoal, *command, "--steps=3")
    checkpoint.withdraw(Path(first["folder"], "checkpoints"), 3)
    assert [session(shoal, *command)["step"] for _ in range(2)] == [3, 6]


def test_hosting_other_data_or_private_data_takes_over_no_run(offline_shoal: Shoal) -> None:
    Path("other.txt").write_text("another text, which is also long enough. " * 60)
    session(offline_shoal, *ALONE["train"], "--steps=1")
    refused = offline_shoal(*hosted("train"), "--resume", "--set=data.private=true")
    assert refused.status == 2 and not Path("runs/tiny-open").exists()
    other = session(offline_shoal, *hosted("train"), "--resume", "--steps=1", '--set=data.files=["other.txt"]')
    assert other["first_step"] == 0


def test_a_friend_joins_a_run_that_began_alone_and_only_its_end_rate_and_clipping_then_change(
    offline_shoal: Shoal, host: Machine, machines: Callable[[str], Machine], started: list[Program]
) -> None:
    alone = session(offline_shoal, *ALONE["train"], "--steps=30", "--set=optimizer.lr=0.02", *ALL_REDUCE)
    started.append(hosting := host.start(*hosted("train"), "--resume", "--steps=1000000", "--json"))
    invitation = until(hosting, "invitation")["invitation"]
    guest = machines("friend")
    started.append(friend := guest.start("join", invitation, "--json"))
    members(friend, 2)
    step = until(friend, "step")
    assert step["step"] > 30 and step["loss"] < 1.1 * alone["train_loss"]

    refused = offline_shoal(*hosted("train"), "--resume", "--set=run.keep=9")
    assert refused.status == 2 and "run.keep" in refused.err and "in progress here" in refused.err
    handed = offline_shoal("host", "runs/tiny-open/1", "--resume", "--set=optimizer.lr=0.01", "--steps=900000")
    assert handed.status == 0 and "all members take the new settings" in handed.out
    assert "after 900,000 steps" in revision_note(friend, "optimizer.lr is now 0.01")

    hosting.send_signal(signal.SIGINT)
    hosting.communicate()
    refused = offline_shoal(*hosted("train"), "--resume", "--set=run.keep=9")
    assert refused.status == 2 and "run.keep" in refused.err and "in progress elsewhere" in refused.err
    started.append(back := host.start("host", "runs/tiny-open/1", "--resume", "--set=optimizer.clip=0.5", "--steps=40"))
    revision_note(friend, "optimizer.clip is now 0.5")
    back.communicate()
    friend.communicate()
    assert (back.returncode, friend.returncode) == (0, 0)
    for home in (host.home, guest.home):
        run = home / "runs/tiny-open/1"
        job = load_stored(run / "job.toml")
        assert (job.optimizer.lr, job.optimizer.clip) == (0.01, 0.5)
        assert 40 < job.run.steps == checkpoint.committed(run / "checkpoints")[-1]


def revision_note(member: Program, text: str) -> str:
    """Wait for the member's note with `text`."""
    while text not in (note := until(member, "note")["text"]):
        pass
    return note
