"""`shoal.Run`: starting, following, stopping and reopening a run, and using its model."""

import asyncio
import json
import os
import re
import signal
from pathlib import Path
from unittest import mock

import peft
import pytest
import torch
import transformers

import shoal
from shoal import cluster as clusters
from shoal import job as jobs
from shoal.api import sessions
from shoal.errors import ShoalError, UserError
from shoal.inference import answering
from task_jobs import write_records

pytestmark = pytest.mark.system

RECORDS = [{"question": "name a fish", "answer": "a cod ."}] * 8
QUICK = {"run.sample": 0}
ENDLESS = 10**6
JOB = """
name = "tiny"
model.args = { width = 8, layers = 1, heads = 1 }
data = { source = "files", files = ["text.txt"], sequence = 16 }
batch = { size = 4 }
run = { log_every = 2, eval_batches = 1 }
"""


@pytest.fixture
def job(home):
    (home / "text.txt").write_text("the quick brown fox jumps over the lazy dog, and the dog does not mind. " * 60)
    (home / "job.toml").write_text(JOB)
    return "job.toml"


def first(run, kind):
    return next(report for report in run.reports() if report["kind"] == kind)


def test_a_run_is_trained_inside_an_event_loop_and_its_model_is_used(home, capsys):
    reports = []

    async def cell():
        return shoal.finetune(
            "model",
            RECORDS,
            validation=RECORDS[:1],
            steps=40,
            settings=QUICK,
            memory="3 GB",
            threads=1,
            device="cpu",
            callback=lambda run, report: reports.append(report),
        )

    run = asyncio.run(cell())
    assert (run.status, run.steps) == ("done", 40) and run.loss < run.loss_before and run.job.parent == home
    assert "step 40/40" in capsys.readouterr().out
    assert reports == list(run.reports()) and (reports[0]["kind"], reports[-1]["kind"]) == ("job", "summary")
    losses = {report["step"]: report["loss"] for report in reports if report["kind"] == "step"}
    assert {row["step"]: row["loss"] for row in run.history if "loss" in row} == losses
    assert (run.history[0]["held_out_loss"], run.history[-1]["held_out_loss"]) == (run.loss_before, run.loss)
    assert clusters.load(run.folder / "cluster.toml").devices[0].memory_bytes <= 3e9

    with mock.patch.object(answering, "LocalModel", wraps=answering.LocalModel) as loading:
        model = run.load()
    assert loading.call_count == 1
    run.load().merge_and_unload().lm_head.weight.zero_()  # it is the caller's own
    assert run.answer("name a fish", max_tokens=3).split() == ["a", "cod", "."]
    with mock.patch("builtins.open", side_effect=AssertionError), mock.patch("io.open", side_effect=AssertionError):
        assert run.answer("name a fish", max_tokens=2).split() == ["a", "cod"]
    scores = run.evaluate(RECORDS[:2], max_tokens=24)
    assert scores["samples"] == 2 and scores["scores"]["trained"]["token F1"]["value"] > 0.5
    assert scores["scores"]["base"]["token F1"]["value"] < 0.5

    exported = peft.AutoPeftModelForCausalLM.from_pretrained(run.export())
    ids = transformers.AutoTokenizer.from_pretrained("model")("user name a fish </s> assistant", return_tensors="pt")
    torch.testing.assert_close(model(**ids).logits, exported(**ids).logits)
    assert torch.equal(model.generate(**ids, max_new_tokens=3), exported.generate(**ids, max_new_tokens=3))
    with pytest.raises(UserError, match="--force"):
        run.export()

    reopened = shoal.open(run.folder.parent)
    assert (reopened.status, reopened.loss, reopened.history) == ("done", run.loss, run.history)
    assert list(reopened.reports())[-1] == reports[-1] and "<svg" in reopened._repr_html_()


def test_a_background_run_is_stopped_and_resumed_and_another_handle_follows_it(job, capsys):
    with shoal.start(job, steps=ENDLESS, workers=1, threads=1, quiet=True) as run:
        first(run, "step")
        with pytest.raises(TimeoutError):
            run.wait(timeout=0.1)
        follower = shoal.open(run.folder)
        assert (run.status, follower.status) == ("running", "running")
        with pytest.raises(UserError, match="another program"):
            follower.stop()
        with pytest.raises(UserError, match="host=True"):
            _ = run.invitation
    stopped_at = run.steps
    assert (run.status, follower.wait().status, follower.steps) == ("stopped", "stopped", stopped_at)
    resumed = shoal.start(run.folder, resume=True, steps=stopped_at + 4, quiet=True).wait()
    assert (resumed.folder, first(resumed, "start")["first_step"]) == (run.folder, stopped_at)
    assert (resumed.status, resumed.steps, run.steps) == ("done", stopped_at + 4, stopped_at)
    assert resumed.history[0] == run.history[0] and not capsys.readouterr().out


@pytest.mark.parametrize("interruption", [KeyboardInterrupt, ZeroDivisionError])
def test_an_interrupted_call_leaves_a_checkpoint(home, interruption):
    def interrupt_at_a_step(run, report):
        if report["kind"] == "step":
            raise interruption

    with pytest.raises(interruption):
        shoal.finetune("model", home / "fish.jsonl", steps=ENDLESS, settings=QUICK, callback=interrupt_at_a_step)
    summary = json.loads((home / "runs/fish/1/summary.json").read_text())
    assert summary["status"] == "stopped" and summary["checkpoint"]


def test_a_run_is_saved_when_its_caller_dies(job):
    run = shoal.start(job, steps=ENDLESS, workers=1, quiet=True)
    first(run, "step")
    run._session._process.stdin.close()
    reopened = shoal.open(run.folder).wait(timeout=120)
    assert reopened.status == "stopped" and first(reopened, "summary")["checkpoint"]


def test_a_killed_launcher_is_an_error(job):
    run = shoal.start(job, steps=ENDLESS, workers=1, quiet=True)
    os.kill(run._session._process.pid, signal.SIGKILL)
    with pytest.raises(ShoalError, match="killed by signal 9"):
        run.wait(timeout=120)
    assert run.status == "failed"


def test_a_mistake_is_raised_with_its_key(job):
    with pytest.raises(UserError) as refusal:
        shoal.start(job, settings={"optimizer.lr": -1})
    with pytest.raises(UserError) as expected:
        jobs.load(Path(job), ["optimizer.lr=-1"])
    assert (str(refusal.value), refusal.value.key) == (str(expected.value), "optimizer.lr")


def test_a_crash_is_not_mistaken_for_an_earlier_notice(job, home, capsys):
    (home / "broken.py").write_text(
        "import warnings\n"
        "from shoal.errors import Notice\n"
        "from shoal.launcher.internal import running\n"
        "from shoal.models.gpt import GPT as model\n"
        "warnings.warn('only a notice', Notice)\n"
        "print('text from the model')\n"
        "running.in_processes = None\n"
    )
    with pytest.raises(ShoalError, match=r"^TypeError: 'NoneType' object is not callable"):
        shoal.start(job, settings={"model.factory": "broken:model"})
    printed = capsys.readouterr().out
    assert all(text in printed for text in ("shoal: only a notice", "text from the model", "Traceback"))


def test_a_failed_worker_is_raised_with_its_code(job):
    run = shoal.start(job, steps=1000, workers=1, settings={"optimizer.lr": 1e30}, quiet=True)
    with pytest.raises(ShoalError) as failure:
        run.wait()
    assert (failure.value.code, failure.value.exit_status, run.status) == ("diverged", 4, "failed")


@pytest.mark.quick
@pytest.mark.parametrize(
    ("options", "key"),
    [
        ({"memory": 4}, "--memory"),
        ({"workers": 0}, "--workers"),
        ({"threads": "2"}, "--threads"),
        ({"port": 4433}, "--port"),
        ({"private": True}, "--private"),
        ({"host": True, "invite_for": "soon"}, "--invite-for"),
        ({"settings": {"grpo.rewards": [len]}}, "grpo.rewards"),
        ({"rewards": [1]}, "rewards"),
        ({"tokenizer": "gpt2"}, "tokenizer"),
        ({"wait": False, "callback": print}, "callback"),
    ],
)
def test_wrong_options_are_refused_before_a_launcher_starts(options, key, monkeypatch):
    monkeypatch.setattr(sessions, "subprocess", None)
    with pytest.raises(UserError) as refusal:
        shoal.finetune("model", "data.jsonl", **options)
    assert refusal.value.key == key


def test_the_examples_of_the_manual_run(job, home, capsys):
    """With the miniature and its data. test_friends.py covers hosting."""
    root = Path(__file__).parents[2]
    manual = (root / "docs" / "python.md").read_text(encoding="utf-8")
    examples = [code for code in re.findall(r"^```python\n(.*?)^```$", manual, re.M | re.S) if "host=" not in code]
    assert len(examples) == 2
    write_records(
        home / "bookings.jsonl", [{"question": f"name a {'very ' * n}fish", "answer": "cod"} for n in range(24)]
    )
    program = "\n".join(examples).replace("HuggingFaceTB/SmolLM2-135M-Instruct", "model")
    exec(program, {})
    assert "stopped {'step': " in capsys.readouterr().out
    assert (home / "trained" / "adapter_config.json").is_file()
