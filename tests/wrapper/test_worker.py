"""The wrapper and the worker train the same job bit-identically."""

from __future__ import annotations

import pickle
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from shoal import DecentralizedDataParallel, optim
from shoal import cluster as clusters
from shoal.cluster import Cluster
from shoal.core import loading
from shoal.core.plan import Plan
from shoal.core.state import plan_blocks
from shoal.core.world import World
from shoal.data import step_samples
from shoal.job import load
from shoal.planners import planning
from shoal.runtime.worker import Outcome, work
from shoal.simulation.virtual.simulation import Simulation
from wrapper.loops import WAITS, Loops

pytestmark = pytest.mark.system

JOB = """
[model]
factory = "shoal.models.gpt:GPT"
args = { layers = 1, heads = 2, width = 16 }
[data]
source = "files"
files = ["text.txt"]
sequence = 16
[batch]
size = 16
micro = 2
[optimizer]
name = "adamw"
lr = 1e-2
weight_decay = 0.0
[run]
steps = 5
precision = "float64"
"""


PEERS = 4

MIXINGS: dict[str, tuple[str, str | None, dict[str, Any]]] = {
    "gossip": ("gossip", "one-peer-exponential", {}),
    "gossip, adapt then combine": ("gossip", "ring", {"order": "adapt-then-combine"}),
    "gossip, int8": ("gossip", "ring", {"codec": "int8"}),
    "all-reduce": ("all-reduce", None, {}),
    "all-reduce, int8": ("all-reduce", None, {"codec": "int8"}),
    "all-reduce, top-k": ("all-reduce", None, {"codec": "top-k/0.1"}),
    "direct-all-reduce": ("direct-all-reduce", None, {}),
    "none": ("none", None, {}),
    "choco": ("choco", "ring", {"codec": "top-k/0.2", "gamma": 0.3}),
    "choco, one-peer": ("choco", "one-peer-exponential", {"codec": "int8"}),
    "dcd": ("dcd", "ring", {"codec": "int8"}),
    "ecd": ("ecd", "ring", {"codec": "int8"}),
    "deep-squeeze": ("deep-squeeze", "ring", {"codec": "top-k/0.2", "eta": 0.3}),
    "local-sgd": ("local-sgd", None, {"period": 2}),
    "local-sgd, ring": ("local-sgd", "ring", {"period": 2}),
    "local-sgd, int4": ("local-sgd", None, {"period": 2, "codec": "int4"}),
    "diloco": ("diloco", None, {"period": 2}),
    "diloco, streaming": ("diloco", None, {"period": 3, "fragments": 2, "overlap": 1, "codec": "int4"}),
    "oldsgd": ("oldsgd", "ring", {"period": 2}),
    "dmsgd": ("dmsgd", "complete", {"momentum": 0.8, "shared": 0.5}),
    "dposg": ("dposg", "ring", {"rounds": 2}),
    "stochastic-gradient-push": ("stochastic-gradient-push", "one-peer-exponential", {}),
    "gradient-flow": ("gradient-flow", None, {"theta": "4000 B"}),
    "power-sgd": ("power-sgd", None, {"rank": 2}),
    "one-bit-adam": ("one-bit-adam", None, {"freeze": 2}),
    "zero-one-adam": ("zero-one-adam", None, {"freeze": 2, "kappa": 1, "double_every": 1}),
    "hop": ("hop", "complete", {}),
    "hop, tokens": ("hop", "complete", {"max_gap": 2}),
}
QUICK = {"gossip", "all-reduce, top-k", "choco, one-peer", "local-sgd, int4", "diloco, streaming", "dposg",
         "gradient-flow", "power-sgd", "zero-one-adam", "hop, tokens"}  # fmt: skip
"""One of each kind of state that a checkpoint holds; the others are among the slow tests."""
BUCKET = 6144
"""Small enough to give several buckets."""


def cluster_of() -> Cluster:
    """Peers named like the wrapper's processes, because random draws depend on the names."""
    local = clusters.local(PEERS)
    named = [replace(device, name=f"rank-{n}") for n, device in enumerate(local.devices)]
    return replace(local, devices=tuple(named))


def toml(value: Any) -> str:
    return f'"{value}"' if isinstance(value, str) else str(value)


def job_of(folder: str, kind: str, steps: int = 5) -> Any:
    name, topology, options = MIXINGS[kind]
    table = {"name": name, **({"topology": topology} if topology else {}), "bucket": f"{BUCKET} B", **options}
    settings = [f"mixing={{{', '.join(f'{key}={toml(value)}' for key, value in table.items())}}}", f"run.steps={steps}"]
    if kind == "dmsgd":
        settings.append('optimizer={name="sgd", lr=1e-2}')
    return load(Path(folder) / "job.toml", settings)


def plan_of(job: Any, cluster: Cluster) -> Plan:
    """With the wrapper's buckets, which are not split by weight decay."""
    parts = loading.load(job)
    plan = planning.plan(job, cluster, loaded=parts)
    order = [name for name, _ in reversed(list(parts.model.named_parameters()))]
    blocks = plan_blocks(parts.model, order, bucket_bytes=BUCKET, decay_of=lambda name, p: False)
    return planning.under(job, cluster, replace(plan, blocks=blocks))


def in_a_loop(rank: int, folder: str, kind: str, cut: int) -> tuple[str, str]:
    """The worker's job as a user would write it: accumulation, and a checkpoint that is loaded at step `cut`."""
    job = job_of(folder, kind)
    rate = optim.learning_rate(
        job.schedule.name, base=job.optimizer.lr, steps=5, warmup=job.schedule.warmup, floor=job.schedule.floor
    )
    saved: dict[str, Any] = {}
    digest = mean = ""
    for first, last in ((0, cut), (cut, 5)):
        if first == last:
            continue
        parts = loading.load(job)
        optimizer = _optimizer(kind, parts.model, job.optimizer.lr)
        norm = job.batch.size * parts.corpus.tokens_per_sample / PEERS
        name, topology, options = MIXINGS[kind]
        settings: dict[str, Any] = {"topology": topology, "options": options, "bucket_bytes": BUCKET, **WAITS}
        with DecentralizedDataParallel(parts.model, optimizer, mixing=name, collective="ring", **settings) as ddp:
            if saved:
                ddp.load_state_dict(saved["model"])
                optimizer.load_state_dict(saved["optimizer"])
                ddp.load_training_state(saved["training"])
            for t in range(first, last):
                optimizer.param_groups[0]["lr"] = rate(t)
                ids = step_samples(job.run.seed, t, samples=len(parts.corpus.train), size=job.batch.size)
                mine = ids[rank * 16 // PEERS : (rank + 1) * 16 // PEERS]
                optimizer.zero_grad()
                with ddp.no_sync():
                    (parts.loss(ddp, parts.corpus.train.batch(mine[:2]))[0] / norm).backward()
                (parts.loss(ddp, parts.corpus.train.batch(mine[2:]))[0] / norm).backward()
                optimizer.step()
            saved = pickle.loads(
                pickle.dumps(
                    {
                        "model": ddp.state_dict(),
                        "optimizer": optimizer.state_dict(),
                        "training": ddp.training_state(),
                    }
                )
            )
            digest = loading.digest_of([*ddp.parameters(), *ddp.buffers()])
            mean = loading.digest_of([*ddp.mean_model().parameters()])
    return digest, mean


def _optimizer(kind: str, model: torch.nn.Module, lr: float) -> torch.optim.Optimizer:
    if kind == "dmsgd":
        return torch.optim.SGD(model.parameters(), lr=lr, fused=True)
    return torch.optim.AdamW(model.parameters(), lr=lr, weight_decay=0.0, fused=True)


@pytest.mark.parametrize("cut", [pytest.param(0, marks=pytest.mark.slow), 3])
@pytest.mark.parametrize("kind", [pytest.param(k, marks=[] if k in QUICK else pytest.mark.slow) for k in MIXINGS])
def test_the_same_bits_as_the_worker(loops: Loops, tmp_path: Path, kind: str, cut: int) -> None:
    """Every algorithm that the wrapper supports, uninterrupted (0) and resumed from a checkpoint."""
    (tmp_path / "job.toml").write_text(JOB)
    (tmp_path / "text.txt").write_text("".join(f"def f{k}(x):\n    return x + {k}\n" for k in range(200)))
    job, cluster = job_of(str(tmp_path), kind), cluster_of()
    plan = plan_of(job, cluster)

    async def program(world: World) -> Outcome:
        return await work(world, job, plan)

    outcomes = Simulation(cluster, seed=job.run.seed).run(program)
    expected = [outcomes[peer].digest for peer in sorted(outcomes)]
    found = loops.run(PEERS, in_a_loop, str(tmp_path), kind, cut)
    assert [digest for digest, _ in found] == expected
    assert len({mean for _, mean in found}) == (1 if MIXINGS[kind][0] != "none" else PEERS)
