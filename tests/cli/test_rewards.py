"""`shoal finetune --reward` through the commands: learning, reports, refusals, failures and friends."""

from __future__ import annotations

import json
import os
import signal
import sys
from pathlib import Path

import peft
import pytest
import torch
import transformers

import reward_jobs
from cli.test_joining import ALL_REDUCE, gate, started, until
from club.test_manifest import hand_over
from forks import Program
from shoal import job as jobs
from shoal.core import loading
from shoal.data.tasks.prompts import record_of
from shoal.errors import Notice
from shoal.preparation import consent
from shoal.preparation.prepare import prepare
from shoal.simulation import lab as labs
from simulation.lab.conftest import own_labs
from simulation.lab.hosts import make
from task_jobs import save_model, write_records

pytestmark = pytest.mark.system

__all__ = ["gate", "own_labs", "started"]

SMALL = ("--set", "grpo.max_tokens=5", "--set", "run.threads=1", "--set", "optimizer.lr=0.02")
HOSTED_STEPS = 14


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    reward_jobs.write(tmp_path, "brief")


def test_a_model_learns_and_the_run_is_reported_and_exported(shoal):
    write_records(Path("data.csv"), [{"prompt": f"name a {'very ' * n}<b>", "pattern": r"\w*"} for n in range(10)])
    rewards = ("--reward", "pattern", "--reward", "scores.py:brief=0.1")
    ran = shoal("finetune", "model", "data.csv", *rewards, "--steps", 12, *SMALL)
    assert ran.status == 0, ran.err
    assert all(word in ran.out for word in ("held-out reward", "length", "entropy", "truncated", "constant groups"))
    assert "loss" not in ran.out
    metrics = json.loads(Path("runs/data/1/summary.json").read_text())["task_metrics"]
    assert metrics["before"]["reward"] < 0 < 0.7 < metrics["after"]["reward"] < 0.9
    scores = json.loads(shoal("evaluate", "runs/data/1", "--step", 12, "--max-tokens", 5, "--json").out)["scores"]
    for model, moment in (("base", "before"), ("trained", "after")):
        assert [*scores[model]] == ["reward", "reward pattern", "reward scores:brief"]
        assert scores[model]["reward"]["value"] == pytest.approx(metrics[moment]["reward"], abs=1e-4)
    for command in ("report", "explain"):
        assert shoal(command, "runs/data/1").status == 0
    page = Path("runs/data/1/report.html").read_text()
    assert all(text in page for text in ('data-chart="constant_groups"', "Held-out examples", "&lt;b&gt;"))
    assert shoal("export", "runs/data/1", "--out", "adapter").status == 0
    model = peft.PeftModel.from_pretrained(transformers.AutoModelForCausalLM.from_pretrained("model"), "adapter")
    prompt = torch.tensor(loading.load_corpus(jobs.load("data.toml")).held_out[0][0])[None]
    assert model.generate(prompt, max_new_tokens=5).shape[1] <= prompt.shape[1] + 2


def test_a_failing_reward_saves_the_run_which_then_resumes(shoal):
    words = ("finetune", "model", "data.jsonl", "--reward", "scores:fragile", "--steps", 9, *SMALL)
    words += ("--set", "run.eval_every=3")
    ran = shoal(*words)
    assert ran.status == 2
    (line,) = [line for line in ran.err.splitlines() if "grpo.rewards" in line]
    assert all(
        text in line for text in ("on record ", "'name a ", "scores:fragile raised KeyError: 'unit' (scores.py:")
    )
    Path("scores.py.repaired").touch()
    ran = shoal(*words, "--resume")
    assert ran.status == 0, ran.err
    assert "from step 3" in ran.out


@pytest.mark.parametrize(
    ("reward", "settings", "message"),
    [
        ("constant", ["grpo.max_tokens=1"], "are cut off at grpo.max_tokens = 1, so raise that"),
        ("solved", [], "the model has learned what it can"),
    ],
)
def test_a_run_without_a_signal_stops_and_says_why(shoal, tmp_path, reward, settings, message):
    reward_jobs.write(tmp_path, reward, grpo__patience=3, run__steps=100)
    ran = shoal("simulate", "job.toml", "--workers", 2, *(f"--set={setting}" for setting in settings))
    assert message in ran.out + ran.err
    assert (ran.status == 2) == (reward == "constant")
    (saved,) = Path("runs").glob("*/1/checkpoints/step-*")
    assert 3 <= int(saved.name.removeprefix("step-")) <= 7


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--reward", "exakt"], "no such reward"),
        (["--reward", "../scores.py:brief"], "must be a module in the job's folder"),
        (["--reward", "scores (1).py:brief"], "rename the file"),
        (["--reward", "scores.py"], "scores.py:FUNCTION"),
        (["--reward", "exact=much"], "its weight is no number"),
        (["--reward", "scores:breif"], "did you mean 'brief'"),
        (["--reward", "pattern"], "no record has its pattern"),
        (["--reward", "number"], "has no number in its answer"),
        (["--reward", "exact", "--task", "dpo"], "does not learn from rewards"),
        (["--task", "grpo"], "GRPO needs a reward"),
        (["--reward", "exact", "--host", "--private", "--dry-run"], "data.private: GRPO cannot train with it"),
    ],
)
def test_mistakes_are_refused_before_the_run(shoal, words, message):
    ran = shoal("finetune", "model", "data.jsonl", *words, *SMALL)
    assert ran.status == 2
    (line,) = ran.err.splitlines()
    assert message in line
    assert not Path("runs").exists()


def test_prompts_are_read_in_their_usual_forms():
    question = {"role": "user", "content": "name a fish"}
    write_records(Path("a.csv"), [{"Question": "name a fish", "Answer": "cod"}, {"Question": "", "Answer": "oak"}])
    write_records(Path("b.jsonl"), [{"messages": [question, {"role": "assistant", "content": "cod"}]}])
    write_records(Path("c.jsonl"), [{"prompt": [question], "solution": "cod"}, {"prompt": "a " * 40}])
    with pytest.warns(Notice, match="the prompt (is missing or empty|leaves no room)"):
        samples = [*loading.load_corpus(jobs.load("job.toml", ["data.files=['a.csv', 'b.jsonl', 'c.jsonl']"])).train]
    ids = transformers.AutoTokenizer.from_pretrained("model").apply_chat_template(
        [question], add_generation_prompt=True
    )
    assert [sample[0].tolist() for sample in samples] == [ids["input_ids"]] * 3
    assert [record_of(sample)["answer"] for sample in samples] == ["cod"] * 3
    assert [record_of(sample)["prompt"] for sample in samples] == ["name a fish", [question], [question]]


def test_a_joiner_runs_a_reward_only_if_its_user_names_it(tmp_path, monkeypatch):
    hosted = prepare(tmp_path / "job.toml", workers=1, runs=tmp_path / "runs")
    downloaded = hand_over(hosted, tmp_path, monkeypatch)
    assert downloaded.job.grpo.remote_functions == ["scores:brief"]
    assert not consent.callables_in(downloaded.job)
    assert not any(b"def brief" in path.read_bytes() for path in downloaded.held.values() if path.is_file())
    (tmp_path / "guest/scores.py").write_text(reward_jobs.REWARDS)
    assert hand_over(hosted, tmp_path, monkeypatch, allowed=["scores:brief"]).job.grpo.run_functions


@pytest.fixture
def start(own_labs, tmp_path, started):
    """Starts a command on a host of the lab, in a home of its own. h-1 and h-2 are behind routers."""

    def start(host, *words):
        own = {f"XDG_{name}_HOME": str(tmp_path / host / name.lower()) for name in ("CONFIG", "CACHE", "STATE")}
        argv = lab.command(host, [sys.executable, "-m", "shoal", *words, "--json"])
        started.append(Program(argv, cwd=tmp_path / host, environment=os.environ | own))
        return started[-1]

    for host in ("h-0", "h-1", "h-2"):
        (tmp_path / host).mkdir()
    settings = labs.Settings(routers=(("h-1", "home"), ("h-2", "home")))
    with labs.up(make(3, latency="20 ms", bandwidth="10 Mbps"), settings) as lab:
        yield start


def friend_of_a_killed_host(start, gate, *options):
    """They have trained together. The gate is open afterwards."""
    save_model(Path("model"), "llama", num_hidden_layers=1)
    Path("h-1/scores.py").write_text(reward_jobs.REWARDS)
    gate.hold(0)
    relay = json.loads(start("h-0", "relay").stdout.readline())["invitation"]
    job = ("../model", "../data.jsonl", "--reward", "scores:brief", "--steps", str(HOSTED_STEPS), *SMALL)
    job += ("--set", "run.log_every=1", "--set", "batch.size=4", *ALL_REDUCE)
    host = start("h-1", "finetune", *job, "--host", "--name", "host", "--relay", relay)
    invitation = until(host, "invitation")["invitation"]
    friend = start("h-2", "join", invitation, "--name", "friend", "--threads", "1", *options)
    gate.hold(until(friend, "start")["first_step"] + 2)
    assert all(until(friend, "step")["flops"].values())
    host.send_signal(signal.SIGKILL)
    host.wait()
    gate.open()
    return friend


def test_two_members_behind_routers_finish_although_one_is_killed(start, gate):
    """The friend has a file of the same name, which it has not named."""
    Path("h-2/scores.py").write_text("open('ran', 'w')")
    friend = friend_of_a_killed_host(start, gate)
    assert any("--allow scores:brief" in until(friend, "waiting")["text"] for _ in range(5))
    back = start("h-1", "join", "runs/data-open/1")
    summaries = [until(program, "summary") for program in (back, friend)]
    assert [program.wait() for program in (back, friend)] == [0, 0]
    assert [summary["step"] for summary in summaries] == [HOSTED_STEPS] * 2
    assert len({digest for summary in summaries for digest in summary["digests"].values()}) == 1
    assert summaries[1]["task_metrics"]["after"]["length"] < 3
    assert not Path("h-2/ran").exists()


def test_a_friend_who_allows_the_function_finishes_without_the_host(start, gate):
    Path("h-2/scores.py").write_text(reward_jobs.REWARDS)
    friend = friend_of_a_killed_host(start, gate, "--allow", "scores.py:brief")
    summary = until(friend, "summary")
    assert (friend.wait(), summary["step"]) == (0, HOSTED_STEPS)
    assert summary["task_metrics"]["after"]["length"] < 3
