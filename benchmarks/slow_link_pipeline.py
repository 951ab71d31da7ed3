"""Does a second machine behind a slow link pay off? SmolLM2-135M with LoRA in two stages, at 10 Mbit/s and 40 ms.

    python benchmarks/slow_link_pipeline.py gsm8k/          # throughput; about five minutes
    python benchmarks/slow_link_pipeline.py gsm8k/ --loss   # held-out loss after 60 steps; about five minutes

The data is a JSON Lines file of questions and answers, or a folder with a train*.jsonl. Both modes want two idle cores.

Throughput: one worker on one core, then two stages on a core each in the lab (docs/reference/lab.md), unpaced: Shoal
with its default codec, Shoal uncompressed, and torch.distributed.pipelining. All rows train the same adapters in
float32 on the same micro-batches, and the pipelines use the same schedule. Each pipeline is cut where its own compute
is balanced. The first step is left out of the times; its loss is printed to show that the rows compute the same thing.

Loss: the same two stages, compressed and uncompressed, with the codecs that the slow link gets. They run on loopback,
since a link's speed does not change the result.

Result, from one run: `rotated/8` raises the loss from 1.0374 to 1.0377.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor, nn

from shoal import cluster as clusters
from shoal import job as jobs
from shoal.core import loading
from shoal.data import step_samples
from shoal.simulation import lab as labs

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
THROUGHPUT = {"steps": 3, "batch": 16, "sequence": 128}
LOSS = {"steps": 60, "batch": 2, "sequence": 128}
SPEEDUP_TARGET, LOSS_TARGET = 1.6, 0.005
DEADLINE_S = 1800
EXACT = 'compress={name="none"}'
CLUSTER = """
defaults.within_island = {{ latency = "40 ms", bandwidth = "10 Mbps" }}
device = [{{ name = "pc", count = {count}, speed = "60 GFLOP/s", memory = "8 GB" }}]
"""
JOB = """
cluster = "two.toml"
model = {{ pretrained = {model}, adapt = {{ name = "lora", rank = 8, alpha = 16.0 }} }}
data = {{ source = "records", files = [{data}], sequence = {sequence}, template = "plain" }}
batch = {{ size = {batch}, micro = 1 }}
optimizer = {{ name = "adamw", lr = 5e-4 }}
plan = {{ name = "equal-compute", schedule = "{schedule}" }}
[run]
steps = {steps}
eval_batches = {eval_batches}
log_every = 1
threads = 1
sample = 0
precision = "float32"
"""


@dataclass(frozen=True)
class Result:
    """Of one run. `ends` are the times at which its steps ended; `held_out` is before and after training."""

    ends: Sequence[float]
    first_loss: float
    bytes_per_step: float
    codecs: str = "none"
    held_out: Sequence[float] = ()

    @property
    def step_s(self) -> float:
        return statistics.median(end - start for start, end in pairwise(self.ends))


def train(folder: Path, settings: Sequence[str], *flags: str, cores: int = 2) -> Result:
    """Run `shoal train` on the job in `folder`, confined to so many cores."""
    print(f"shoal train {' '.join([*flags, *settings])}", file=sys.stderr, flush=True)
    runs = Path(tempfile.mkdtemp(dir=folder))
    command = [sys.executable, "-m", "shoal", "train", "job.toml", "--runs", str(runs), *flags]
    command += [word for setting in settings for word in ("--set", setting)]
    allowed = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, allowed[:cores])  # inherited by the run
    try:
        done = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    finally:
        os.sched_setaffinity(0, allowed)
    if done.returncode:
        sys.exit(f"shoal train failed:\n{done.stdout}{done.stderr}")
    (run,) = runs.glob("*/1")
    rows = [json.loads(line) for line in (run / "metrics.jsonl").read_text().splitlines()]
    steps = [row for row in rows if row["kind"] == "step"]
    codecs = json.loads((run / "plan.json").read_text())["codecs"]
    return Result(
        ends=[row["seconds"] for row in steps],
        first_loss=steps[0]["loss"],
        bytes_per_step=statistics.median(b["sent_bytes"] - a["sent_bytes"] for a, b in pairwise(steps)),
        codecs=" and ".join(dict.fromkeys(codecs.values())) or "none",
        held_out=[row["loss"] for row in rows if row["kind"] == "eval"],
    )


class Half(nn.Module):
    """Stage `rank` of a Llama-style model with peft's adapters. The cut balances parameters, the head's included."""

    def __init__(self, folder: str, rank: int) -> None:
        import peft
        import transformers

        super().__init__()
        whole: Any = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
        layers, head = whole.model.layers, whole.lm_head
        head_in_layers = head.weight.numel() / sum(p.numel() for p in layers[0].parameters())
        cut = min(len(layers) - 1, round((len(layers) + head_in_layers) / 2))
        peft.get_peft_model(whole, peft.LoraConfig(r=8, lora_alpha=16, target_modules="all-linear"))
        self.body, self.head = whole.model.train(), head if rank else None
        self.body.layers = layers[cut:] if rank else layers[:cut]
        self.body.norm = self.body.norm if rank else nn.Identity()

    def forward(self, x: Tensor, positions: Tensor) -> Tensor:
        given = {"input_ids" if self.head is None else "inputs_embeds": x}
        hidden = self.body(**given, position_ids=positions, use_cache=False).last_hidden_state
        return hidden if self.head is None else self.head(hidden)


def torch_stage(job_file: str) -> None:
    """One rank of the torch.distributed.pipelining baseline; prints the fields of a `Result`."""
    from torch.distributed.pipelining import PipelineStage, Schedule1F1B, ScheduleGPipe

    torch.set_num_threads(1)
    job, rank = jobs.load(job_file), int(os.environ["RANK"])
    corpus, half = loading.load_corpus(job).train, Half(str(job.model.pretrained), rank)
    dist.init_process_group("gloo")

    def loss(logits: Tensor, targets: Tensor) -> Tensor:
        return F.cross_entropy(logits.flatten(0, 1), targets.flatten(), reduction="sum")

    kind = ScheduleGPipe if job.plan.schedule == "gpipe" else Schedule1F1B
    schedule = kind(PipelineStage(half, rank, 2, torch.device("cpu")), job.batch.size, loss_fn=loss)
    optimizer = torch.optim.AdamW([p for p in half.parameters() if p.requires_grad], lr=5e-4)
    ends, means = [], []
    for step in range(job.run.steps):
        ids = step_samples(job.run.seed, step, samples=len(corpus), size=job.batch.size)
        inputs, targets, positions = corpus.batch(ids)
        losses: list[Tensor] = []
        if rank == 0:
            schedule.step(inputs, positions=positions)
        else:
            schedule.step(target=targets, losses=losses, positions=positions, return_outputs=False)
        optimizer.step()
        optimizer.zero_grad()
        ends.append(time.monotonic())
        means.append(sum(each.item() for each in losses) / int((targets >= 0).sum()))
    nbytes = 2 * job.batch.size * job.data.sequence * half.body.config.hidden_size * 4
    print(json.dumps({"ends": ends, "first_loss": means[0], "bytes_per_step": nbytes}))
    dist.barrier()
    dist.destroy_process_group()


def train_with_torch(folder: Path) -> Result:
    print("torch.distributed.pipelining", file=sys.stderr, flush=True)
    with ExitStack() as stack:
        lab = stack.enter_context(labs.up(clusters.load(folder / "two.toml"), labs.Settings()))
        meeting = {"MASTER_ADDR": lab.addresses[lab.hosts[0]][0], "MASTER_PORT": str(labs.MEETING_PORT)}
        processes = []
        for rank, host in enumerate(lab.hosts):
            command = lab.command(host, [sys.executable, __file__, "torch-stage", str(folder / "job.toml")])
            environment = {**os.environ, **meeting, "RANK": str(rank), "WORLD_SIZE": "2"}
            processes.append(subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment))
            stack.callback(processes[-1].kill)
        outputs = [process.communicate(timeout=DEADLINE_S)[0] for process in processes]
    if any(process.returncode for process in processes):
        sys.exit("torch.distributed.pipelining failed")
    first, last = (json.loads(output.splitlines()[-1]) for output in outputs)
    return Result(**first | {"first_loss": last["first_loss"]})  # a step ends at the first stage


def compare_throughput(folder: Path, settings: Sequence[str], tokens: int) -> None:
    lab = ("--world", "lab", "--no-pace")
    alone = train(folder, ['plan={name="data-parallel"}'], "--cluster", "one.toml", cores=1)
    piped = train(folder, settings, *lab)
    rows = {
        "Shoal, one worker": alone,
        "Shoal, two stages": piped,
        "Shoal, two stages, uncompressed": train(folder, [*settings, EXACT], *lab),
        "torch.distributed.pipelining": train_with_torch(folder),
    }
    print(f"{'':32} {'s/step':>7} {'tokens/s':>9} {'speed-up':>9} {'MB/step':>8} {'first loss':>11}  codec")
    for name, row in rows.items():
        speed = f"{row.step_s:7.2f} {tokens / row.step_s:9.0f} {alone.step_s / row.step_s:9.2f}"
        print(f"{name:32} {speed} {row.bytes_per_step / 1e6:8.2f} {row.first_loss:11.4f}  {row.codecs}")
    print(f"two stages over one worker: {alone.step_s / piped.step_s:.2f} (target: at least {SPEEDUP_TARGET})")


def compare_loss(folder: Path, settings: Sequence[str]) -> None:
    compressed = train(folder, settings)
    if compressed.codecs == "none":
        sys.exit("this job's links stay exact; name a codec with --set compress.name=rotated")
    exact = train(folder, [*settings, EXACT])
    print(f"{'codec':28} {'held-out before':>15} {'after':>8} {'MB/step':>8}")
    for row in (exact, compressed):
        print(f"{row.codecs:28} {row.held_out[0]:15.4f} {row.held_out[-1]:8.4f} {row.bytes_per_step / 1e6:8.2f}")
    apart = compressed.held_out[-1] / exact.held_out[-1] - 1
    print(f"compressed against uncompressed: {apart:+.2%} (target: within {LOSS_TARGET:.1%})")


def model_folder(name: str) -> str:
    if Path(name).is_dir():
        return str(Path(name).resolve())
    from huggingface_hub import snapshot_download

    return snapshot_download(name, allow_patterns=["*.json", "*.safetensors", "*.txt"], ignore_patterns=["*/*"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--loss", action="store_true", help="compare held-out loss instead of throughput")
    parser.add_argument("--model", default=MODEL, help="a Llama-style model: a hub name or a folder")
    parser.add_argument("--schedule", choices=["gpipe", "1f1b"], default="gpipe")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE", help="for Shoal's two-stage runs")
    for name, default in THROUGHPUT.items():
        parser.add_argument(f"--{name}", type=int, help=f"default: {default}, with --loss {LOSS[name]}")
    asked = parser.parse_args()
    sizes = {name: getattr(asked, name) or default for name, default in (LOSS if asked.loss else THROUGHPUT).items()}
    data = min(asked.data.glob("train*.jsonl"), default=asked.data)
    if not data.is_file() or sizes["steps"] < 2:
        parser.error("it needs a data file and at least two steps")
    os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:2])
    paths = {"model": json.dumps(model_folder(asked.model)), "data": json.dumps(str(data.resolve()))}
    print(
        f"{asked.model}, LoRA, 10 Mbit/s, 40 ms one way; {asked.schedule}, {sizes['steps']} steps of "
        f"{sizes['batch']} micro-batches of {sizes['sequence']} tokens"
    )
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        text = JOB.format(**paths, **sizes, schedule=asked.schedule, eval_batches=24 if asked.loss else 1)
        (folder / "job.toml").write_text(text, encoding="utf-8")
        for name, count in (("one", 1), ("two", 2)):
            (folder / f"{name}.toml").write_text(CLUSTER.format(count=count), encoding="utf-8")
        if asked.loss:
            compare_loss(folder, asked.set)
        else:
            compare_throughput(folder, asked.set, sizes["batch"] * sizes["sequence"])


if __name__ == "__main__":
    if sys.argv[1:2] == ["torch-stage"]:
        torch_stage(sys.argv[2])
    else:
        main()
