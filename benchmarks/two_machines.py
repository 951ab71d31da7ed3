"""Wall-clock time to one held-out loss: all weights of distilgpt2 on two distant machines, against other methods.

    pip install torchft 'opentelemetry-sdk==1.39.*'
    python benchmarks/two_machines.py RECORDS.jsonl --only shoal ddp diloco --settings 1    # as root; half an hour
    python benchmarks/two_machines.py RECORDS.jsonl                                         # an hour and a half

RECORDS has a "question" and an "answer" in each line, as GSM8K does; they are trained on as plain text. Two unpaced
workers with one thread each run in the lab, 100 Mbit/s and 20 ms apart. Every method gets the same batches, optimizer,
learning rate and precision. The target is the loss of one machine after its last step.

The clock runs from the start of the first step and includes evaluations. A method is first evaluated after as many
steps as one machine takes, and again after a sixth more; a time is interpolated between the two. Plain PyTorch and the
DDP variants with exact sums share the loss curve of Shoal on one worker. Only their first steps are timed, and their
time includes no evaluation. For fp16 sums the shared curve is an assumption. PowerSGD and DiLoCo run with several
settings; a run is abandoned when it has taken longer than an earlier setting.

Each row has two speed-ups: over the faster single machine, and over one machine with the method's own framework.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from datetime import timedelta
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.nn.parallel import DistributedDataParallel

from shoal import cluster as clusters
from shoal import job as jobs
from shoal.core import loading
from shoal.data.order import samples_of
from shoal.devices.hardware import cpu_has_bfloat16
from shoal.job import Job, published
from shoal.processes.logs import read_events
from shoal.simulation import lab as labs

JOB = """
model = {{ pretrained = "{model}" }}
data = {{ source = "files", files = ["text.txt"], sequence = {sequence} }}
batch = {{ size = {batch}, micro = 8 }}
optimizer = {{ lr = 2e-4, clip = 1.0 }}
schedule = {{ name = "constant", warmup = 2 }}
run = {{ steps = {steps}, eval_every = {steps}, eval_batches = 2, threads = 1, precision = "{precision}" }}
"""
CLUSTER = """
defaults.within_island = {{ latency = "20 ms", bandwidth = "100 Mbps" }}
device = [{{ name = "pc", count = 2, speed = "{flops:.0f} FLOP/s", memory = "8 GB" }}]
"""
AUTOMATIC = 'mixing.policy="fastest"'
TIMED_STEPS = 2
LONGER = 7 / 6
"""An inexact method may take this many times the steps of one machine."""
POWER_SGD = ((32, 0), (8, 0), (8, 2))
"""The rank, and the uncompressed steps at the start. Error feedback is on if there are two, which it requires."""
DILOCO = ((26, 1.0, 0.0), (52, 1.0, 0.0), (18, 1.2, 0.0), (8, 0.7, 0.9))
"""Steps per round, and the outer learning rate and momentum. They suit the default number of steps."""

Curve = list[tuple[int, float, float]]
"""Step, seconds and held-out loss of each evaluation."""


# ------------------------------------------------------------------------------------------------ the other methods


def peer(method: str, setting: Sequence[float], target: float, limit_s: float) -> None:
    """One rank of a plain PyTorch program. Rank 0 prints its step times and evaluations."""
    import transformers

    torch.set_num_threads(1)
    job, rank, ranks = jobs.load("job.toml"), int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    corpus = loading.load_corpus(job)
    folder = published.model_folder(job, weights=True)
    model: Any = transformers.AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32, use_cache=False).train()
    optimizer = torch.optim.AdamW(model.parameters(), lr=job.optimizer.lr, weight_decay=0.0, fused=True)
    dist.init_process_group("gloo", timeout=timedelta(minutes=10))

    def loss_of(module: nn.Module, dataset: Any, samples: Sequence[int]) -> torch.Tensor:
        inputs, targets = (part.contiguous() for part in dataset.batch(samples)[:2])
        with torch.autocast("cpu", torch.bfloat16, enabled=job.run.precision == "bfloat16"):
            return module(input_ids=inputs, labels=targets, shift_labels=targets).loss

    exact = method in ("alone", "ddp", "fp16")
    last = math.ceil(LONGER * job.run.steps)
    evaluated = [job.run.steps, last]
    if method == "diloco":  # its replicas agree only after a round
        evaluated = [step for step in range(job.run.steps, last + 1) if step % setting[0] == 0]
    with ExitStack() as stack:
        wrapped = _diloco(model, optimizer, setting, stack) if method == "diloco" else _ddp(model, method, setting)
        dist.barrier()
        began, ends, curve = time.monotonic(), [0.0], Curve()
        for step in range(TIMED_STEPS + 1 if exact else max(evaluated, default=last)):
            samples = samples_of(corpus.train, job.run.seed, step, size=job.batch.size)[rank::ranks]
            _train_step(job, step, wrapped, optimizer, samples, lambda part: loss_of(wrapped, corpus.train, part))
            ends.append(time.monotonic() - began)
            if not exact and step + 1 in evaluated:
                mine = list(_parts(range(job.run.eval_batches * job.batch.micro), job.batch.micro))[rank::ranks]
                with torch.no_grad():
                    total = torch.stack([loss_of(model.eval(), corpus.held_out, part) for part in mine]).sum()
                model.train()
                dist.all_reduce(total)
                curve.append((step + 1, time.monotonic() - began, float(total) / job.run.eval_batches))
                if curve[-1][2] <= target:
                    break
            if rank == 0 and ends[-1] > limit_s and step > 0 and len(curve) == 0:
                _print_result(ends, curve)
                os._exit(0)  # the other rank is killed
    if rank == 0:
        _print_result(ends, curve)


def _print_result(ends: Sequence[float], curve: Curve) -> None:
    step_s = statistics.median(b - a for a, b in pairwise(ends[1:]))
    print(json.dumps({"first_s": ends[1], "step_s": step_s, "curve": curve}), flush=True)


def _train_step(
    job: Job,
    step: int,
    model: Any,
    optimizer: torch.optim.Optimizer,
    samples: Sequence[int],
    loss_of: Callable[[Sequence[int]], torch.Tensor],
) -> None:
    parts = list(_parts(samples, job.batch.micro))
    for part in parts:
        model.require_backward_grad_sync = part is parts[-1]
        (loss_of(part) / len(parts)).backward()
    nn.utils.clip_grad_norm_(model.parameters(), job.optimizer.clip or math.inf)
    optimizer.param_groups[0]["lr"] = job.optimizer.lr * min(1.0, (step + 1) / job.schedule.warmup)
    optimizer.step()
    optimizer.zero_grad()


def _parts(samples: Sequence[int], size: int) -> Iterator[Sequence[int]]:
    return (samples[at : at + size] for at in range(0, len(samples), size))


def _ddp(model: nn.Module, method: str, setting: Sequence[float]) -> nn.Module:
    if method == "alone":
        return model
    # PowerSGD issues collectives from callbacks, and Gloo matches them only if there is one bucket.
    wrapped = DistributedDataParallel(model, init_sync=False, bucket_cap_mb=10_000 if method == "power-sgd" else None)
    if method == "fp16":
        wrapped.register_comm_hook(None, default_hooks.fp16_compress_hook)
    if method == "power-sgd":
        rank, start = map(int, setting)
        state = powerSGD_hook.PowerSGDState(None, rank, start, use_error_feedback=start > 0, warm_start=start > 0)
        wrapped.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
    return wrapped


def _diloco(
    model: nn.Module, optimizer: torch.optim.Optimizer, setting: Sequence[float], stack: ExitStack
) -> nn.Module:
    from torchft import Manager, ProcessGroupGloo  # pyright: ignore[reportMissingImports]
    from torchft.coordination import LighthouseServer  # pyright: ignore[reportMissingImports]
    from torchft.local_sgd import DiLoCo  # pyright: ignore[reportMissingImports]

    (period, rate, momentum), address, patience = setting, os.environ["OWN_ADDR"], timedelta(minutes=10)
    port = labs.MEETING_PORT + 1
    if dist.get_rank() == 0:
        stack.callback(LighthouseServer(bind=f"{address}:{port}", min_replicas=2).shutdown)
    stack.callback(dist.barrier)
    dist.barrier()
    store = dist.TCPStore(address, 0, is_master=True, wait_for_workers=False)  # pyright: ignore[reportPrivateImportUsage]
    manager = Manager(
        pg=ProcessGroupGloo(timeout=patience),
        load_state_dict=None,
        state_dict=None,
        min_replica_size=2,
        use_async_quorum=False,
        timeout=patience,
        quorum_timeout=patience,
        rank=0,
        world_size=1,
        store_addr=address,
        store_port=store.port,
        lighthouse_addr=f"http://{os.environ['MASTER_ADDR']}:{port}",
        replica_id=str(dist.get_rank()),
        hostname=address,
        init_sync=False,
    )
    stack.callback(lambda: (manager.shutdown(wait=False), store))
    outer = torch.optim.SGD(model.parameters(), lr=rate, momentum=momentum, nesterov=momentum > 0)
    stack.enter_context(DiLoCo(manager, [model], optimizer, outer, sync_every=int(period), pin_memory=False))
    return model


# ------------------------------------------------------------------------------------------------------ the harness


def run_peers(
    lab: labs.Lab,
    work: Path,
    method: str,
    setting: Sequence[float] = (),
    target: float = 0.0,
    limit_s: float = math.inf,
) -> Any:
    hosts, processes = lab.hosts[: 1 if method == "alone" else 2], []
    program = [sys.executable, str(Path(__file__).resolve()), "--peer", json.dumps([method, setting, target, limit_s])]
    try:
        for rank, host in enumerate(hosts):
            place = {"MASTER_ADDR": lab.addresses[hosts[0]][0], "MASTER_PORT": str(labs.MEETING_PORT)}
            place |= {"OWN_ADDR": lab.addresses[host][0], "RANK": str(rank), "WORLD_SIZE": str(len(hosts))}
            with (work / f"rank-{rank}.log").open("w") as log:
                how: dict[str, Any] = {"env": os.environ | place, "stdout": subprocess.PIPE, "stderr": log}
                processes.append(subprocess.Popen(lab.command(host, program), cwd=work, **how))
        output = processes[0].communicate(timeout=3600)[0].decode()
    finally:
        for process in processes:
            process.kill()
            process.wait()
    if not (lines := [line for line in output.splitlines() if line.startswith("{")]):
        sys.exit(f"{method} failed:\n{(work / 'rank-0.log').read_text()[-3000:]}")
    return json.loads(lines[-1])


def run_shoal(work: Path, name: str, *options: str, target: float = 0.0) -> tuple[float, Curve, dict[str, Any]]:
    """The median step, the evaluations from step 0 on, and the plan. The run is stopped when it reaches `target`."""
    command = [sys.executable, "-m", "shoal", "train", "job.toml", "--runs", name, "--json", *options]
    curve, began = Curve(), 0.0
    with (
        (work / "log").open("w") as log,
        subprocess.Popen(command, cwd=work, stdout=subprocess.PIPE, stderr=log) as run,
    ):
        for report in map(json.loads, run.stdout or ()):
            if report["kind"] == "eval" and not (curve and curve[-1][2] <= target):
                began = began or time.monotonic()
                curve.append((report["step"], time.monotonic() - began, report["loss"]))
                if report["loss"] <= target:
                    run.send_signal(signal.SIGINT)
    if run.returncode not in (0, 128 + signal.SIGINT):
        sys.exit(f"Shoal failed:\n{(work / 'log').read_text()[-3000:]}")
    (folder,) = work.glob(f"{name}/*/1")
    ends = [event.at for event in read_events(min(folder.glob("events/*.jsonl"))) if event.kind == "step"]
    return statistics.median(b - a for a, b in pairwise(ends)), curve, json.loads((folder / "plan.json").read_text())


def reached(curve: Curve, target: float) -> tuple[float, str]:
    """The time at which the loss reaches `target`, infinite if it does not; and the evaluations, as text."""
    text = ", ".join(f"{loss:.3f} at step {step} ({seconds:.0f} s)" for step, seconds, loss in curve[1:])
    for (step, before_s, before), (_, after_s, after) in pairwise(curve):
        if after <= target:
            return before_s + (after_s - before_s) * ((before - target) / (before - after) if step else 1.0), text
    return math.inf, text


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("records", type=Path)
    parser.add_argument("--model", default="distilbert/distilgpt2")
    parser.add_argument("--steps", type=int, default=48, help="of one machine")
    parser.add_argument("--batch", type=int, default=16)
    parser.add_argument("--sequence", type=int, default=128)
    parser.add_argument("--only", nargs="*", choices=["shoal", "ddp", "fp16", "power-sgd", "diloco"])
    parser.add_argument("--settings", type=int, help="try only this many of PowerSGD's and DiLoCo's settings")
    asked = parser.parse_args()
    precision = "bfloat16" if cpu_has_bfloat16() else "float32"
    rows = map(json.loads, asked.records.read_text(encoding="utf-8").splitlines())
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        work = Path(name)
        (work / "text.txt").write_text("".join(f"{row['question']}\n{row['answer']}\n\n" for row in rows), "utf-8")
        (work / "job.toml").write_text(JOB.format(**vars(asked), precision=precision))
        step_s, alone, plan = run_shoal(work, "alone", "--workers", "1")
        os.environ["HF_HUB_OFFLINE"] = "1"  # the model is here now, and the lab has no way out
        target, tokens = alone[-1][2], asked.batch * asked.sequence
        print(f"{asked.model}, {precision}, {tokens:,} tokens a step; target: {alone[0][2]:.3f} to {target:.3f}")
        flops = (plan["costs"]["forward_flops"] + plan["costs"]["backward_flops"]) * asked.batch / step_s
        (work / "cluster.toml").write_text(CLUSTER.format(flops=flops))
        lab = stack.enter_context(labs.up(clusters.load(work / "cluster.toml"), labs.Settings(), name="two-machines"))

        def extrapolated(method: str) -> tuple[float, float]:
            found = run_peers(lab, work, method)
            return found["step_s"], found["first_s"] + (asked.steps - 1) * found["step_s"]

        plain = extrapolated("alone")
        base_s = min(alone[-1][1], plain[1])

        def show(label: str, step_s: float, seconds: float, remark: str = "") -> None:
            own_s = alone[-1][1] if "Shoal" in label else plain[1]
            result = f"{seconds:7.0f} s {base_s / seconds:6.2f} × {own_s / seconds:6.2f} ×"
            if seconds == math.inf:
                result = "not reached".rjust(len(result))
            print(f"{label:<44}{step_s:6.2f} s a step {result}   {remark}", flush=True)

        show("one machine, Shoal", step_s, *reached(alone, target))
        show("one machine, plain PyTorch", *plain)
        wanted = asked.only if asked.only is not None else ["shoal", "ddp", "fp16", "power-sgd", "diloco"]
        if "shoal" in wanted:
            place = ["--world", "lab", "--lab", lab.name, "--no-pace", "--cluster", "cluster.toml"]
            longer = ["--steps", str(math.ceil(LONGER * asked.steps))]
            step_s, curve, plan = run_shoal(work, "two", *place, *longer, "--set", AUTOMATIC, target=target)
            show("Shoal, automatic", step_s, *reached(curve, target))
            print(f"  it chose {json.dumps([each['mixing'] for each in plan['sync']])}")
        for method, label in (("ddp", "DDP"), ("fp16", "DDP, fp16 hook")):
            if method in wanted:
                show(label, *extrapolated(method))
        for method, label, settings in (
            ("power-sgd", "DDP, PowerSGD hook, rank {}, from step {}", POWER_SGD),
            ("diloco", "torchft DiLoCo, {} steps, outer {}, {}", DILOCO),
        ):
            best_s = math.inf
            for setting in settings[: asked.settings] if method in wanted else ():
                found = run_peers(lab, work, method, setting, target, best_s)
                seconds, evaluations = reached([alone[0], *found["curve"]], target)
                show(label.format(*setting), found["step_s"], seconds, evaluations or f"abandoned after {best_s:.0f} s")
                best_s = min(best_s, seconds)


if __name__ == "__main__":
    peer(*json.loads(sys.argv[2])) if sys.argv[1:2] == ["--peer"] else main()
