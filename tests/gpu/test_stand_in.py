"""Whole jobs, through the commands that a user types, on the accelerator of `gpu.stand_in`."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tomllib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest

import forks
from cli.test_joining import Machine, machines, node_a, started, until
from miniatures import miniature
from shoal import cluster as clusters
from shoal.job import load
from shoal.planners import planning
from shoal.processes.logs import read_events
from shoal.runtime.worker import Report
from shoal.simulation.jobs import rehearse
from soak import some

pytestmark = pytest.mark.system

__all__ = ["machines", "node_a", "started"]

JOB = """
name = "job"
model.args = { vocab = 256, layers = 2, width = 64, heads = 2 }
data = { source = "files", files = ["text.txt"], sequence = 16, tokenizer = "bytes" }
batch = { size = 4, micro = 2 }
optimizer = { lr = 3e-3, clip = 1.0 }
run = { steps = 4, eval_batches = 1, threads = 1, sample = 2 }
"""
INSTALL = "from gpu import stand_in; stand_in.install()"
LLAMA = 'model={pretrained="llama", adapt={name="lora", frozen="nf4"}}'
FLOAT32 = 'run.precision="float32"'
PIPELINE = 'plan.name="even"'
SHORT = "run.steps=2"
SHALLOW = "model.args.layers=1"


@pytest.fixture(autouse=True)
def _all_devices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("SHOAL_DEVICE", raising=False)


def save_llama(home: Path, layers: int) -> None:
    """Narrow heads keep the self-test's miniature small, which is multiplied in tiny tiles."""
    model: Any = miniature("llama", vocab=256, num_hidden_layers=layers, intermediate_size=128)
    model.save_pretrained(home / "llama")


@pytest.fixture
def home(tmp_path: Path) -> Path:
    (tmp_path / "text.txt").write_text("".join(f"line {n}: {n * n % 97} fish in a shoal\n" for n in range(200)))
    (tmp_path / "job.toml").write_text(JOB)
    return tmp_path


def shoal(home: Path, *words: str, **environment: str) -> subprocess.CompletedProcess[str]:
    program = f"{INSTALL}\nfrom shoal.cli.main import main; main()"
    return forks.run(
        [sys.executable, "-c", program, *words], cwd=home, environment=os.environ | environment, timeout=400
    )


def kinds(run: Path) -> set[str]:
    return {device["kind"] for device in tomllib.loads((run / "cluster.toml").read_text())["device"]}


def train(home: Path, settings: Sequence[str], *words: str, **environment: str) -> float:
    """The held-out loss of two workers that share the device."""
    sets = [word for setting in settings for word in ("--set", setting)]
    ran = shoal(home, "train", "job.toml", "--workers", "2", "--json", *sets, *words, **environment)
    assert ran.returncode == 0, ran.stderr + "".join(log.read_text() for log in home.glob("runs/job/1/logs/*"))
    assert kinds(home / "runs/job/1") == {"standin"}
    return json.loads(ran.stdout.splitlines()[-1])["held_out_loss"]


def on_cpus(home: Path, settings: Sequence[str]) -> float:
    job, cluster = load(home / "job.toml", settings), clusters.local(2)
    loss = rehearse(job, cluster, planning.plan(job, cluster)).or_raise().outcomes["worker-0"].eval_loss
    assert loss is not None and loss < 5.7
    return loss


JOBS = {
    "window in a pipeline": (PIPELINE, 'memory={name="window", activations="0 B"}', 'compress.name="int8"', SHORT),
    "Llama in stages": (LLAMA, FLOAT32, PIPELINE, 'plan.execution="modules"'),
    "captured Llama": (LLAMA, FLOAT32, PIPELINE, 'plan.execution="graph"', "plan.recompute=true"),
    "frozen weights in a window": (LLAMA, FLOAT32, 'memory.name="window"', SHORT),
    "top-k gossip": ('mixing={name="choco", topology="ring", codec="top-k/0.1"}',),
    "merged deltas": ('mixing={name="decoupled-diloco", period=2, overlap=1}',),
    "power-sgd": ('mixing.name="power-sgd"',),
    "lossy codec and offload": ('mixing={name="diloco", period=2, codec="int4"}', 'memory.name="offload"', SHALLOW),
    "zero": ('mixing.name="zero"',),
    "zero-one-adam": ('mixing.name="zero-one-adam"', 'optimizer={name="adamw", lr=1e-3, eps=1e-2}'),
    "zero-bubble": (PIPELINE, 'plan.schedule="zero-bubble"'),
}


@pytest.mark.parametrize("kind", some(JOBS, 3))
def test_a_job_has_the_loss_of_cpus(home: Path, kind: str) -> None:
    """A quantiser may round a value the other way, and decoupled DiLoCo merges what has arrived in time."""
    tolerance = {"window in a pipeline": 2e-3, "lossy codec and offload": 2e-3, "merged deltas": 0.1}.get(kind, 1e-4)
    if LLAMA in JOBS[kind]:
        save_llama(home, layers=2)
    assert train(home, JOBS[kind]) == pytest.approx(on_cpus(home, JOBS[kind]), abs=tolerance)


REFUSING = f"""{INSTALL}
from shoal.devices.gpu import SerialGpu
sizes = []

def lock(self, tensor):
    sizes.append(tensor.nbytes)
    if sum(sizes) > 150_000:
        open("refused", "a").write("once ")
        raise RuntimeError("out of memory (2)")

SerialGpu.lock = lock
from shoal.cli.main import main; main()
"""


def test_a_refusal_to_pin_memory_leaves_the_loss_unchanged(home: Path) -> None:
    settings = ('memory={name="window", activations="0 B"}', SHALLOW, SHORT)
    words = ["train", "job.toml", "--json", *(f"--set={setting}" for setting in settings)]
    ran = forks.run([sys.executable, "-c", REFUSING, *words], cwd=home)
    assert ran.returncode == 0, ran.stderr
    assert (home / "refused").read_text() == "once "
    assert json.loads(ran.stdout.splitlines()[-1])["held_out_loss"] == pytest.approx(on_cpus(home, settings), abs=1e-4)


def test_lora_on_nf4_resumes_in_float16_which_a_gpu_without_bfloat16_gets(home: Path) -> None:
    save_llama(home, layers=1)
    settings = (LLAMA, 'schedule={name="constant", warmup=0}')
    train(home, settings, "--steps", "2", STAND_IN_BFLOAT16="0")
    assert load(home / "runs/job/1/job.toml").run.precision == "auto"
    loss = train(home, settings, "--resume", STAND_IN_BFLOAT16="0")
    assert loss == pytest.approx(on_cpus(home, (*settings, 'run.precision="float16"')), abs=2e-3)
    events = read_events(home / "runs/job/1/events/worker-0.jsonl")
    assert [event.fields["step"] for event in events if event.kind == "start"] == [0, 2]


def test_a_cpu_joins_a_host_that_trains_on_the_device(
    node_a: Machine, machines: Callable[[str], Machine], started: list[forks.Program]
) -> None:
    settings = ('mixing.name="all-reduce"', "run.log_every=2", 'run.peer_deadline="30 s"')
    sets = [word for setting in settings for word in ("--set", setting)]
    started.append(hosting := node_a.start("host", "job.toml", "--name", "gpu", "--json", *sets, prelude=INSTALL))
    invitation = until(hosting, "invitation")["invitation"]
    friend = machines("friend")
    started.append(joining := friend.start("join", invitation, "--device", "cpu", "--json", prelude=INSTALL))
    assert len(until(joining, "start")["peers"]) == 2
    *_, together = (until(joining, "step") for _ in range(3))
    assert [kinds(machine.home / "runs/tiny-open/1") for machine in (node_a, friend)] == [{"standin"}, {"cpu"}]
    hosting.kill()
    joining.kill()

    job, cluster, reports = load(node_a.home / "job.toml", settings), clusters.local(1), list[Report]()

    def has_caught_up() -> bool:
        return any(report.fields.get("step", 0) > together["step"] for report in reports)

    rehearse(job, cluster, planning.plan(job, cluster), tell=reports.append, should_stop=has_caught_up).or_raise()
    (alone,) = (r.fields for r in reports if r.kind == "step" and r.fields["step"] == together["step"])
    assert together["loss"] == pytest.approx(alone["loss"], abs=1e-4)


@pytest.mark.parametrize(
    ("settings", "environment", "message"),
    [
        ((), {"STAND_IN_WRONG": "_log_softmax"}, "standin:0 (Stand-in) failed the self-test: cross entropy in float32"),
        (("--set", 'run.precision="float64"'), {}, "standin:0 (Stand-in) has no float64"),
        (("--set", 'run.collective="engine"'), {}, "neither Gloo nor NCCL sums on standin"),
    ],
)
def test_a_device_that_cannot_compute_the_job_is_named_at_the_start(
    home: Path, settings: Sequence[str], environment: dict[str, str], message: str
) -> None:
    ran = shoal(home, "train", "job.toml", *settings, **environment)
    assert ran.returncode == 2 and message in " ".join(ran.stderr.split()) and "step 4/4" not in ran.stdout


def test_a_device_that_loses_overlapped_transfers_trains_without_them() -> None:
    program = f"""{INSTALL}
import torch
from shoal.job import Job
from shoal.memory import _shuttle
from shoal.processes.self_test import secure
from shoal.devices import kernels

job = Job.model_validate(dict(model=dict(args=dict(layers=1, width=16, heads=1)), optimizer=dict(name="muon")))
store = _shuttle._store
print(repr(secure(torch.device("standin"), "bfloat16", job)), kernels.are_plain())
_shuttle._store = lambda *both, non_blocking: None if non_blocking else store(*both, non_blocking=False)
print(secure(torch.device("standin"), "bfloat16", job), kernels.are_plain())
"""
    ran = forks.run([sys.executable, "-c", program])
    assert ran.returncode == 0, ran.stderr
    sound, faulty = ran.stdout.splitlines()
    assert sound == "'' False"
    assert "lean state with Muon in float32 has a relative error" in faulty
    assert "passes with plain operators, which" in faulty and faulty.endswith("True")


def test_doctor_and_probe_find_the_device(home: Path) -> None:
    program = f"""{INSTALL}
import os, torch
from shoal.analysis.doctor.devices import Machine, check_devices
from shoal.analysis.probe.host_facts import about_me, find_device

def show(**faults):
    os.environ.update(faults)
    print(*(f.line() for f in check_devices(Machine.here()) if f.check == "device"))
    for name in faults:
        del os.environ[name]

before = torch.get_rng_state()
show()
assert torch.equal(before, torch.get_rng_state())
show(STAND_IN_WRONG="native_layer_norm_backward")
show(STAND_IN_WRONG="bmm")
show(STAND_IN_MISSING="mm")
print(about_me(find_device(None, 0)).kind)
"""
    ran = forks.run([sys.executable, "-c", program])
    assert ran.returncode == 0, ran.stderr
    sound, backward, attention, missing, kind = ran.stdout.splitlines()
    assert sound.startswith("ok") and "standin: Stand-in, 8 GiB, bfloat16, agrees with the CPU" in sound
    assert (
        backward.startswith("fail") and "layer norm in float32 has a relative error of 0.1 in the backward" in backward
    )
    assert "attention in float32" in attention and "in the forward pass" in attention
    assert "matrix product in float32 raised RuntimeError: no kernel image" in missing and "SHOAL_DEVICE=cpu" in missing
    assert kind == "standin"


@pytest.mark.parametrize("command", some([f"plan job.toml --measure --set {SHALLOW}", "probe --out cluster.toml"], 1))
def test_the_device_can_be_measured(home: Path, command: str) -> None:
    ran = shoal(home, *command.split())
    assert ran.returncode == 0, ran.stderr
    assert any('"standin"' in file.read_text() for file in home.glob("*.*") if file.suffix in (".toml", ".json"))


def test_the_stand_in_is_strict_and_merging_waits_for_it_twice() -> None:
    program = f"""{INSTALL}
import pytest, torch
from concurrent.futures import ThreadPoolExecutor
from shoal.wrapper.wrapper import _device_of
from shoal.errors import UserError
from shoal.mixing._merge import rda
from shoal.devices.gpu import gpu_of

x = torch.ones(3).to("standin")
for wrong in (lambda: x + torch.ones(3), x.numpy, x.double, lambda: ThreadPoolExecutor().submit(x.sum).result()):
    pytest.raises((RuntimeError, TypeError), wrong)

def in_turn():
    with gpu_of(x.device).computing():
        return float(x.sum())

assert ThreadPoolExecutor().submit(in_turn).result() == 3.0
pytest.raises(UserError, _device_of, torch.nn.Linear(2, 2).to(x.device)).match("the wrapper")
stand_in.calls.clear()
rda([[x, 2 * x, 3 * x]] * 10, [1.0, 1.0, 1.0])
assert stand_in.calls["read"] == 2, stand_in.calls
"""
    ran = forks.run([sys.executable, "-c", program])
    assert ran.returncode == 0, ran.stderr
