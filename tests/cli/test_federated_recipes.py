"""The recipes that build on federated rounds, in real processes under `train` and `host`."""

from __future__ import annotations

import json
import math
from collections.abc import Callable
from pathlib import Path

import pytest
from safetensors.torch import load_file

import miniature
from cli.conftest import Ran
from cli.test_joining import JOB, Machine, machines, node_a, started, until
from forks import Program
from models.test_clip import save_clip
from task_jobs import write_images

pytestmark = pytest.mark.system

__all__ = ["machines", "node_a", "started"]

SHORT = {
    "wireless-edge": ("replan_every=4",),
    "fedfnn": ("period=1", "clients=1"),
    "cg-fedllm": ("period=2", "warmup=1", "fit_steps=3"),
    "feddtl": ("period=2", "supervised_rounds=1", "text_steps=2", "embeddings=4", "secure=false"),
}
IMAGES = """
name = "tiny"
data = { source = "images", files = ["pictures"], held_out = 0.25 }
batch = { size = 4, micro = 4 }
run = { steps = 1000000, log_every = 4, eval_batches = 1, threads = 1 }
"""


def arguments(name: str, *more: str) -> list[str]:
    settings = [*(f"mixing.{setting}" for setting in SHORT[name]), *more]
    return ["--recipe", name, *(word for setting in settings for word in ("--set", setting))]


@pytest.mark.parametrize("name", SHORT)
def test_it_trains_adapters_and_exports(shoal: Callable[..., Ran], tmp_path: Path, name: str) -> None:
    if name == "feddtl":
        write_images(tmp_path / "pictures", 6)
        miniature.write_cluster(tmp_path, "10 Mbps")
        (job := tmp_path / "job.toml").write_text(f'cluster = "cluster.toml"{IMAGES}')
    else:
        job = miniature.write_job(tmp_path, layers=1)
    settings = arguments(name, "plan.name=data-parallel", "run.steps=8", "schedule.warmup=0")
    ran = shoal("train", job, *settings, "--runs", tmp_path / "out")
    assert ran.status == 0, ran.err
    (folder,) = (tmp_path / "out").glob("*/1")
    summary = json.loads((folder / "summary.json").read_text())
    assert (summary["step"], len(summary["digests"]), len(set(summary["digests"].values()))) == (8, 2, 1)
    assert ("the autoencoder is trained" in ran.out) == (name == "cg-fedllm")
    exported = shoal("export", folder)
    assert exported.status == 0, exported.err
    (file,) = (folder / "export").glob("*.safetensors")
    factors = [tensor for key, tensor in load_file(file).items() if "lora_B" in key]
    assert factors and all(tensor.any() for tensor in factors)


@pytest.mark.parametrize(
    "name",
    [
        pytest.param("wireless-edge", marks=pytest.mark.slow),
        pytest.param("fedfnn", marks=pytest.mark.slow),
        "cg-fedllm",
        "feddtl",
    ],
)
def test_a_joiner_trains_with_the_host(
    node_a: Machine, machines: Callable[[str], Machine], started: list[Program], name: str
) -> None:
    """FedDTL with a saved CLIP model, and private images of which the joiner has only one class."""
    other, job, own = machines("b"), JOB, ()
    if name == "feddtl":
        save_clip(node_a.home / "clip")
        for seed, machine in enumerate((node_a, other)):
            write_images(machine.home / "pictures", 6, seed=seed)
        job = 'model = { pretrained = "clip", factory = "shoal.models.clip:classifier" }' + IMAGES
        job = job.replace("held_out", 'private = true, labels = ["across", "upright"], held_out')
        own = ("--data", "pictures/upright")
    (node_a.home / "job.toml").write_text(job)
    started.append(host := node_a.start("host", "job.toml", *arguments(name), "--name", "a", "--json"))
    invitation = until(host, "invitation")["invitation"]
    started.append(friend := other.start("join", invitation, *own, "--name", "b", "--json"))
    assert len(until(friend, "start")["peers"]) == 2
    first, _, third = (until(friend, "step") for _ in range(3))
    assert third["sent_bytes"] > first["sent_bytes"] and math.isfinite(third["loss"])
