"""`shoal finetune` keeps the best model, says when it has overfitted, and the other commands use that model."""

import json
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from cli.test_chat import answers, succeeds
from cli.test_chat_with_friends import MEMORY, write_job
from cli.test_joining import machines, started, until
from shoal import job as jobs
from shoal.analysis.report.metrics import reported
from shoal.runtime.worker import RunFolder
from task_jobs import QUESTIONS, save_model, write_records

__all__ = ["machines", "started"]
pytestmark = pytest.mark.system
RUN = Path("runs/fish-virtual/1")
STEPS = 24


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    """The validation data agrees with the training data on one word, so its loss falls and then rises."""
    monkeypatch.chdir(tmp_path)
    save_model(Path("model"), "llama", num_hidden_layers=1)
    write_records(Path("fish.jsonl"), [{**each, "answer": "a a a a a cod"} for each in QUESTIONS])
    write_records(Path("trees.jsonl"), [{**each, "answer": "a a a oak"} for each in QUESTIONS[:2]])


def prepare(shoal, *settings):
    settings = ("model.adapt.name=none", "optimizer.lr=3e-2", "run.sample=0", "run.keep=1", "run.threads=1", *settings)
    options = [word for setting in settings for word in ("--set", setting)]
    succeeds(
        shoal, "finetune", "model", "fish.jsonl", "--validation", "trees.jsonl", "--steps", STEPS, "--dry-run", *options
    )


def lowest_step():
    losses = reported(RunFolder(RUN)).held_out
    return min(losses, key=losses.get)


def test_the_best_checkpoint_is_named_and_used(shoal):
    prepare(shoal)
    assert jobs.load("fish.toml").run.eval_every <= STEPS / 3
    summary = succeeds(shoal, "simulate", "fish.toml", "--workers", 2)
    step = lowest_step()
    assert 0 < step < STEPS
    assert f"overfitted  the held-out loss was lowest at step {step} " in summary and f"step-{step:08}\n" in summary
    assert "--steps" not in summary and f"shoal evaluate {RUN}\n" in summary
    assert json.loads(succeeds(shoal, "export", RUN, "--json"))["step"] == step
    assert json.loads(succeeds(shoal, "evaluate", RUN, "--max-tokens", 8, "--json"))["step"] == step
    assert [answers(shoal, RUN, "a", "--max-tokens", 1, *more)[0]["step"] for more in ((), ("--step", STEPS))] == [
        step,
        STEPS,
    ]


def test_without_the_best_checkpoint_the_summary_names_the_setting(shoal):
    prepare(shoal, "run.keep_best=false")
    summary = succeeds(shoal, "simulate", "fish.toml", "--workers", 1)
    assert "overfitted" in summary and "run.keep_best = true" in summary and "--steps" not in summary


def test_a_run_that_has_stopped_early_goes_on_only_with_more_patience(shoal):
    prepare(shoal, "run.patience=1")
    period = jobs.load("fish.toml").run.eval_every
    summary = succeeds(shoal, "simulate", "fish.toml", "--workers", 2)
    step = lowest_step()
    assert "stopping early" in summary and f"done        {step + period} of {STEPS} steps" in summary
    assert "--resume" not in summary
    refused = shoal("simulate", RUN, "--resume")
    assert refused.status == 2 and "run.patience" in refused.err
    resumed = succeeds(shoal, "simulate", RUN, "--resume", "--set", "run.patience=2")
    assert f"done        {step + 2 * period} of {STEPS} steps" in resumed and f"step-{step:08}\n" in resumed


def test_a_friend_that_joins_after_the_best_step_exports_it(shoal, machines, started, tmp_path):
    prepare(shoal)
    a, b = machines("a"), machines("b")
    started.append(host := a.start("host", tmp_path / "fish.toml", "--serve", "--name", "a", "--json"))
    reports = {}
    while not {"serving", "invitation"} <= reports.keys():
        report = json.loads(host.stdout.readline())
        reports[report["kind"]] = report
    started.append(friend := b.start("join", reports["invitation"]["invitation"], "--name", "b", "--json"))
    summary = until(friend, "summary")
    exports = [json.loads(succeeds(shoal, "export", m.home / summary["folder"], "--json")) for m in (a, b)]
    assert exports[0]["step"] == exports[1]["step"] == summary["lowest"]["step"] < STEPS
    weights = [load_file(Path(export["path"], "model.safetensors")) for export in exports]
    torch.testing.assert_close(*weights, rtol=0, atol=0)


def test_patience_needs_held_out_data(shoal):
    ran = shoal("finetune", "model", "fish.jsonl", "--dry-run", "--set", "run.patience=1", "--set", "data.held_out=0")
    assert ran.status == 2 and "run.patience: no data is held out" in ran.err


@pytest.mark.parametrize("kind", ["pooled", "private"])
def test_real_members_stop_early_and_export_the_same_best_model(shoal, machines, started, kind):
    a, b = machines("a"), machines("b")
    job = write_job(a.home)
    (a.home / "other.txt").write_text("0123456789 " * 50)
    settings = ["data.validation=['other.txt']", "run.eval_every=2", "run.patience=2", "run.keep=1", "optimizer.lr=0.1"]
    own = options = MEMORY
    if kind == "private":
        job.write_text(job.read_text().replace('plan.name = "op-fence"', "mixing.period = 2"))
        settings.append("data.private=true")
        options, own = (), ("--data", a.home / "text.txt")
    overrides = [f"--set={setting}" for setting in settings]
    started.append(host := a.start("host", job.name, "--steps", 500, "--name", "a", *overrides, *options, "--json"))
    started.append(friend := b.start("join", until(host, "invitation")["invitation"], "--name", "b", *own, "--json"))
    summaries = [until(member, "summary") for member in (friend, host)]
    ((status, step, best),) = {(each["status"], each["step"], each["best_checkpoint"][-8:]) for each in summaries}
    assert (status, step) == ("done", int(best) + 4) and step < 500
    exports = [json.loads(succeeds(shoal, "export", m.home / summaries[0]["folder"], "--json")) for m in (a, b)]
    assert [export["step"] for export in exports] == [int(best)] * 2
    assert len({Path(export["path"], "adapter_model.safetensors").read_bytes() for export in exports}) == 1
