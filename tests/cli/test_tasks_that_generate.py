"""A task that makes its batches from the current model trains what a plain loop trains."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from shoal import job as jobs
from shoal.core import loading
from shoal.data import samples_of
from shoal.models.losses import logits_of
from task_jobs import save_model

pytestmark = pytest.mark.system

Shoal = Callable[..., Any]
PROMPT = 3
LENGTH = 8
STEPS = 3
RATE = 1.0
ADAPTED = ["model.pretrained=model", "model.args={}", "model.adapt.name=lora", "model.kernels=plain"]
TASKS = f"""
import torch
from shoal.tasks import Prompt, Task

class OwnInputs(Task):
    async def make_batch(self, corpus, step, samples, generate):
        inputs, targets = corpus.train.batch(samples)
        openings = inputs[:, :{PROMPT}]
        prompts = [Prompt(ids=tuple(ids), max_tokens={LENGTH - PROMPT}, context={LENGTH}) for ids in openings.tolist()]
        return torch.cat([openings, torch.tensor(await generate(prompts))], 1), targets

class NoBatch(Task):
    async def make_batch(self, corpus, step, samples, generate):
        return None

class UnknownToken(Task):
    async def make_batch(self, corpus, step, samples, generate):
        await generate([Prompt(ids=(10**6,), max_tokens=2, context={LENGTH})])
"""
JOB = f"""
model = {{ task = "generating:OwnInputs", args = {{ width = 16, layers = 2, heads = 2 }} }}
data = {{ source = "files", files = ["text.txt"], sequence = {LENGTH} }}
batch = {{ size = 4, micro = 1 }}
optimizer = {{ name = "sgd", lr = {RATE}, weight_decay = 0.0, clip = 1e9, momentum = 0.0 }}
schedule = {{ name = "constant", warmup = 0 }}
run = {{ steps = {STEPS}, log_every = 1, precision = "float64", eval_batches = 1, sample = 0, threads = 1 }}
"""


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("text.txt").write_text("the quick brown fox jumps over the lazy dog, and the dog does not mind. " * 20)
    Path("generating.py").write_text(TASKS)
    Path("job.toml").write_text(JOB)


@torch.no_grad()
def continued(model: nn.Module, inputs: Tensor) -> Tensor:
    ids = inputs[:, :PROMPT]
    while ids.shape[1] < LENGTH:
        ids = torch.cat([ids, logits_of(model(ids))[:, -1].argmax(-1, keepdim=True)], 1)
    return ids


def plain_losses(settings: Sequence[str], *, current_weights: bool) -> list[float]:
    job = jobs.load("job.toml", settings)
    loaded = loading.load(job)
    generator = loaded.model if current_weights else loading.load(job).model
    optimizer = torch.optim.SGD(loaded.model.parameters(), RATE)
    losses = []
    for step in range(STEPS):
        samples = samples_of(loaded.corpus.train, job.run.seed, step, size=job.batch.size)
        inputs, targets = loaded.corpus.train.batch(samples)
        logits = logits_of(loaded.model(continued(generator, inputs)))
        loss = F.cross_entropy(logits.flatten(0, 1), targets.flatten())
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    return losses


def flags(settings: Sequence[str]) -> list[str]:
    return [word for setting in settings for word in ("--set", setting)]


@pytest.mark.parametrize(
    ("command", "settings", "stages"),
    [
        ("simulate", [], 1),
        ("simulate", ["plan.name=even"], 2),
        ("simulate", ["plan.name=even", "plan.recompute=true"], 2),
        ("simulate", ["memory.name=window"], 1),
        ("simulate", ["plan.name=even", *ADAPTED], 2),
        ("train", ["plan.name=even"], 2),
    ],
    ids=["data-parallel", "stages", "recomputed", "offloaded", "adapter with a key-value cache", "processes"],
)
def test_batches_come_from_the_current_weights(shoal: Shoal, command: str, settings: list[str], stages: int) -> None:
    if ADAPTED[0] in settings:
        save_model(Path("model"), "llama", num_hidden_layers=2)
    ran = shoal(command, "job.toml", "--workers", 2, *flags(settings))
    assert ran.status == 0, ran.err
    (run,) = Path("runs").glob("*/1")
    assert len(json.loads((run / "plan.json").read_text())["routes"][0]["segments"]) == stages
    reports = [json.loads(line) for line in (run / "metrics.jsonl").read_text().splitlines()]
    losses = [report["loss"] for report in reports if report["kind"] == "step"]
    assert losses == pytest.approx(plain_losses(settings, current_weights=True), abs=1e-9)
    assert losses != pytest.approx(plain_losses(settings, current_weights=False), abs=1e-4)


@pytest.mark.parametrize(
    ("settings", "key"),
    [(["plan.name=even", "plan.execution=graph"], "plan.execution"), (["plan.name=pools"], "plan.name")],
    ids=["operator graph", "redundant stages"],
)
def test_a_plan_that_cannot_generate_is_refused_in_one_line(shoal: Shoal, settings: list[str], key: str) -> None:
    ran = shoal("simulate", "job.toml", "--workers", 2, *flags(settings))
    assert ran.status == 2
    (line,) = ran.err.splitlines()
    assert key in line and "cannot generate" in line
    assert not Path("runs").exists()


@pytest.mark.parametrize(
    ("task", "message"),
    [("NoBatch", "must return a tuple of tensors"), ("UnknownToken", "the model cannot generate: IndexError")],
)
def test_a_failure_to_make_a_batch_ends_the_run_with_its_cause(shoal: Shoal, task: str, message: str) -> None:
    ran = shoal("simulate", "job.toml", "--workers", 2, *flags(["plan.name=even", f"model.task=generating:{task}"]))
    assert ran.status != 0
    assert message in ran.err
