"""FusionLLM in the lab: a planned and compressed pipeline against torch's own with equal stages, over real slow links.

    python benchmarks/claims/fusionllm_lab.py            # about ten minutes; needs what a lab needs

Six paced machines in three regions (`three-regions.toml`: 8 Mbit/s and 25 ms one way between regions), a GPT of six
blocks, 32 samples a step in micro-batches of 4. In one lab, taking turns: `torch.distributed.pipelining` (1F1B, one
block per rank, ranks in the order of names, and again in the order of regions), Shoal's plan alone, plan with top-k
everywhere, and plan with adaptive top-k. Torch's stages are stretched to what their device would take by sleeping at
the end of every chunk, Shoal's by the lab's pacing. A step time is the mean from the third step on, a figure the median
over rounds. The simulated time of each Shoal plan stands beside it.
"""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor, nn
from torch.distributed.pipelining import PipelineStage, Schedule1F1B

from shoal import cluster as clusters
from shoal import job as jobs
from shoal.cluster import Cluster
from shoal.compress.top_k import Options, TopK
from shoal.core import loading
from shoal.job import Job
from shoal.models.gpt import GPT, rotations
from shoal.planners import planning
from shoal.runtime.launch.logs import last_session, read_events
from shoal.simulation import lab as labs
from shoal.simulation.jobs import judge

HERE = Path(__file__).parent
CLUSTER = HERE / "three-regions.toml"
JOB = HERE.parent.parent / "examples" / "first-light" / "job.toml"
LAYERS, BATCH, MICRO = 6, 32, 4
STEPS, WARMUP, ROUNDS = 14, 3, 3
SETTINGS = (
    f"model.args={{layers={LAYERS}, width=96, heads=4}}",
    "data.sequence=64",
    f"batch.size={BATCH}",
    f"batch.micro={MICRO}",
    'mixing={name="all-reduce"}',
    'plan={name="op-fence"}',
    "schedule.warmup=1",
    "run.log_every=100",
    "run.eval_every=0",
    "run.eval_batches=1",
    "run.checkpoint_every=0",
    "run.sample=0",
    f"run.steps={STEPS}",
    "run.threads=1",
)
FACTOR = 4.0
RATIO = TopK(Options(values="int8")).ratio_for(4 / FACTOR, 1 << 16, 4)
OURS = {
    "plan alone": 'compress={name="none"}',
    "plan, top-k everywhere": f'compress={{name="top-k", ratio={RATIO}, values="int8"}}',
    "plan, adaptive top-k": f'compress={{policy="adaptive", factor={FACTOR}, values="int8"}}',
}
"""Four times fewer bytes, on all links and on the slow ones; the loss of that is in `fusionllm.py --loss`."""
TORCH = {
    "torch, by name": ("a", "b", "c", "d", "e", "f"),
    "torch, by region": ("a", "d", "b", "e", "c", "f"),
}


class Part(nn.Module):
    """One block of a GPT, with the embedding before the first and the head after the last."""

    def __init__(self, model: GPT, rank: int) -> None:
        super().__init__()
        self.embed = model.embed if rank == 0 else None
        self.block = model.blocks[rank]
        self.norm = model.norm if rank == LAYERS - 1 else None
        self.head = nn.Linear(model.embed.embedding_dim, model.embed.num_embeddings, bias=False) if self.norm else None
        self.head_width = model.head_width

    def forward(self, x: Tensor) -> Tensor:
        if self.embed is not None:
            x = self.embed(x)
        x = self.block(x, rotations(x.shape[1], self.head_width, like=x))
        return x if self.norm is None or self.head is None else self.head(self.norm(x))


def torch_worker(forward_s: float, backward_s: float) -> None:
    """One rank of torch's pipeline; prints its mean step time."""
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    rank, size = dist.get_rank(), dist.get_world_size()
    loaded = loading.load(jobs.load(JOB, SETTINGS))
    assert isinstance(loaded.model, GPT)
    part = Part(loaded.model, rank)
    stage = PipelineStage(part, rank, size, torch.device("cpu"))
    stretch(stage, "forward_one_chunk", forward_s)
    stretch(stage, "backward_one_chunk", backward_s)
    schedule = Schedule1F1B(stage, BATCH // MICRO, loss_fn=lambda y, t: F.cross_entropy(y.flatten(0, 1), t.flatten()))
    optimizer = torch.optim.AdamW(part.parameters(), lr=1e-3)
    ends = []
    for step in range(STEPS):
        inputs, targets = loaded.corpus.train.batch(
            [(step * BATCH + k) % len(loaded.corpus.train) for k in range(BATCH)]
        )
        optimizer.zero_grad()
        if rank == 0:
            schedule.step(inputs)
        elif rank == size - 1:
            schedule.step(target=targets)
        else:
            schedule.step()
        torch.nn.utils.clip_grad_norm_(part.parameters(), 1.0)
        optimizer.step()
        ends.append(time.monotonic())
    print(json.dumps((ends[-1] - ends[WARMUP - 1]) / (STEPS - WARMUP)))
    dist.destroy_process_group()


def stretch(stage: Any, name: str, seconds: float) -> None:
    """Make every call of this method take `seconds`."""
    real: Callable[..., Any] = getattr(stage, name)

    def stretched(*args: Any, **kwargs: Any) -> Any:
        began = time.monotonic()
        out = real(*args, **kwargs)
        time.sleep(max(0.0, began + seconds - time.monotonic()))
        return out

    setattr(stage, name, stretched)


def stage_seconds(cluster: Cluster, order: Sequence[str]) -> list[tuple[float, float]]:
    """(forward, backward) of a micro-batch on each rank, from the captured graph's costs and the cluster file."""
    job = jobs.load(JOB, SETTINGS)
    layers = loading.capture(job, loading.load(job)).graph.layers
    firsts = [n for n, layer in enumerate(layers) if layer.name.startswith("blocks.")]
    bounds = [0, *firsts[1:], len(layers)]
    out = []
    for rank, host in enumerate(order):
        mine, device = layers[bounds[rank] : bounds[rank + 1]], cluster.device(host)
        touched = MICRO * sum(layer.touched_bytes for layer in mine)
        forward = device.seconds(MICRO * sum(layer.forward_flops for layer in mine), touched)
        out.append((forward, device.seconds(MICRO * sum(layer.backward_flops for layer in mine), 2 * touched)))
    return out


def run_torch(cluster: Cluster, order: Sequence[str]) -> float:
    with labs.up(cluster) as lab:
        processes = []
        for rank, (host, seconds) in enumerate(zip(order, stage_seconds(cluster, order), strict=True)):
            environment = {
                **os.environ,
                "MASTER_ADDR": lab.addresses[order[0]][0],
                "MASTER_PORT": str(labs.MEETING_PORT),
                "RANK": str(rank),
                "WORLD_SIZE": str(len(order)),
            }
            argv = lab.command(host, [sys.executable, __file__, "torch", *map(str, seconds)])
            processes.append(subprocess.Popen(argv, stdout=subprocess.PIPE, text=True, env=environment))
        return statistics.mean(json.loads(p.communicate(timeout=600)[0].splitlines()[-1]) for p in processes)


def run_shoal(codec: str) -> tuple[float, float, float]:
    """(seconds per step, bytes sent per step, largest pace debt)."""
    with tempfile.TemporaryDirectory() as runs:
        sets = [word for setting in (*SETTINGS, codec) for word in ("--set", setting)]
        argv = [sys.executable, "-m", "shoal", "train", str(JOB), "--world", "lab", "--cluster", str(CLUSTER), "--json"]
        done = subprocess.run([*argv, "--runs", runs, *sets], check=False, capture_output=True, text=True)
        if done.returncode:
            sys.exit(done.stderr)
        summary = json.loads(done.stdout.splitlines()[-1])
        (folder,) = Path(runs).glob("*/1/events")
        logs = last_session({path.stem: read_events(path) for path in folder.glob("*.jsonl")})
    ends = [[event.at for event in events if event.kind == "step"] for events in logs.values()]
    debts = [e.fields["debt_s"] / e.fields["asked_s"] for es in logs.values() for e in es if e.kind == "pace"]
    step = statistics.mean((at[-1] - at[WARMUP - 1]) / (len(at) - WARMUP) for at in ends)
    return step, summary["sent_bytes"] / STEPS, max(debts, default=0.0)


def predicted(cluster: Cluster, codec: str) -> tuple[float, str]:
    """Seconds per step in virtual time, and the plan in a few words."""
    job: Job = jobs.load(JOB, [*SETTINGS, codec])
    plan = judge(job, cluster, planning.plan(job, cluster))
    assert plan.prediction is not None
    routes = " | ".join(" ".join(segment.device for segment in route.segments) for route in plan.routes)
    return plan.prediction.step_s, routes


def main(arguments: Sequence[str]) -> int:
    if arguments[:1] == ["torch"]:
        torch_worker(float(arguments[1]), float(arguments[2]))
        return 0
    cluster = clusters.load(CLUSTER)
    times: dict[str, list[float]] = {name: [] for name in (*TORCH, *OURS)}
    sent, debts = dict.fromkeys(OURS, 0.0), dict.fromkeys(OURS, 0.0)
    for _ in range(1 if "--quick" in arguments else ROUNDS):
        for name, order in TORCH.items():
            times[name].append(run_torch(cluster, order))
        for name, codec in OURS.items():
            step, sent[name], debt = run_shoal(codec)
            times[name].append(step)
            debts[name] = max(debts[name], debt)
    base = statistics.median(times["torch, by name"])
    print(f"{STEPS} steps; seconds per step, median [least, most] of {len(times['plan alone'])} rounds")
    for name, found in times.items():
        middle = statistics.median(found)
        line = f"  {name:24} {middle:6.3f}  [{min(found):.3f}, {max(found):.3f}]  {base / middle:5.2f} x torch by name"
        if name in OURS:
            step, routes = predicted(cluster, OURS[name])
            line += f"   simulated {step:6.3f} ({step / middle - 1:+.1%})   {sent[name] / 1e6:.2f} MB a step"
            line += f"   pace debt {debts[name]:.1%}   {routes}"
        print(line, flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
