"""Gossip, all-reduce and plain `DistributedDataParallel` behind the same slow links: step times in one lab.

    python benchmarks/far_links.py            # about a quarter of an hour
    python benchmarks/far_links.py --loss     # held-out losses at equal samples, in virtual time; about two hours
    python benchmarks/far_links.py --slower 20 "compute alone" "far-all-reduce"  # two rows, at a twentieth of the pace

Four hosts, 100 Mbit/s and 20 ms one way between all of them, a GPT of 3.3 M parameters in float32. Computation takes
0.32 s a step for everybody: Shoal's workers are paced by the lab, the DDP script sleeps in the forward and backward
hooks of every layer for the remainder, so that its buckets also become ready throughout the backward pass. Runs are
interleaved; a step time is the mean over workers from the third step on, and the median over rounds is printed.

The four workers share this machine's cores, which distant machines would not. Expensive codecs therefore need a slower
lab to keep pace: `--slower` scales computation, latency, queues and transfer time alike. TCP's timers do not scale, so
the lab then uses cubic: BBR sends almost nothing for 0.2 s plus a round trip every ten seconds.

Results. Losses are after 400 steps, for three seeds. The last row saturates both cores of an EPYC; with `--slower 20`
its ratio is 1.04.

                                 measured step ÷ compute   simulated loss against all-reduce
    DDP                          5.89
    DDP with the fp16 hook       3.64
    all-reduce                   5.46
    gossip                       3.66
    gossip, int8                 1.10                      +1.5 to +3.6 %
    all-reduce, int4                                       -0.7 to -0.2 %
    the same, one step late                                +1.3 to +3.2 %
    far-all-reduce               2.0                       +0.4 to +1.0 %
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
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.parallel import DistributedDataParallel

from shoal import cluster as clusters
from shoal import job as jobs
from shoal.core import costs, loading
from shoal.job import Job
from shoal.planners import planning
from shoal.processes.logs import last_session, read_events
from shoal.simulation import lab as labs
from shoal.simulation.jobs import rehearse

COMPUTE_S = 0.32
STEPS, WARMUP, ROUNDS = 20, 3, 3
HOSTS = 4
JOB = Path(__file__).parent.parent / "examples" / "first-light" / "job.toml"
CLUSTER = """
[defaults.within_island]
latency = "{latency} ms"
bandwidth = "{bandwidth} Mbps"
[[device]]
name = "h"
count = {count}
speed = "{speed} FLOP/s"
memory = "2 GiB"
memory_bandwidth = "{memory} GB/s"
"""
MIXINGS = {
    "compute alone": '{name="none"}',
    "all-reduce": '{name="all-reduce"}',
    "direct all-reduce": '{name="direct-all-reduce"}',
    "all-reduce, int4": '{name="all-reduce", codec="int4", bucket="256 KiB"}',
    "gossip, ring": '{name="gossip", topology="ring"}',
    "gossip, one-peer exponential": '{name="gossip", topology="one-peer-exponential"}',
    "gossip, ring, int8": '{name="gossip", topology="ring", codec="int8"}',
    "gossip, one-peer exponential, int8": '{name="gossip", topology="one-peer-exponential", codec="int8"}',
    "gossip, ring, int4": '{name="gossip", topology="ring", codec="int4"}',
    "Pipe-SGD, int4": '{name="pipe-sgd", codec="int4"}',
    "delayed gradient averaging, int4": '{name="delayed-gradient-averaging", codec="int4"}',
    "far-all-reduce": '{name="far-all-reduce", bucket="256 KiB"}',
}
LEARNING = (
    "all-reduce",
    "all-reduce, int4",
    "gossip, one-peer exponential, int8",
    "delayed gradient averaging, int4",
    "far-all-reduce",
)
RATES, TUNING_SEED, SEEDS, LOSS_STEPS = (1e-3, 2e-3), 100, range(3), 400
DDP = {"DDP": "none", "DDP, fp16 hook": "fp16"}
SETTINGS = (
    "model.args={layers=4, width=256, heads=4}",
    "data.sequence=64",
    f"batch.size={2 * HOSTS}",
    "batch.micro=2",
    "schedule.warmup=1",
    "run.log_every=100",
    "run.eval_every=0",
    "run.eval_batches=1",
    "run.checkpoint_every=0",
    "run.sample=0",
    f"run.steps={STEPS}",
    "run.threads=1",
)


def load(mixing: str) -> Job:
    return jobs.load(JOB, [*SETTINGS, f"mixing={mixing}"])


def speed() -> float:
    """FLOP/s of a device on which forward and backward of one worker's samples take `COMPUTE_S`."""
    loaded = loading.load(load(MIXINGS["compute alone"]))
    batch = loaded.corpus.train.batch([0])
    found = costs.profile(loaded.model, loaded.loss, batch)
    return (found.forward_flops + found.backward_flops) * 2 / COMPUTE_S


def far(slower: float = 1.0) -> str:
    """The cluster file."""
    rates = {"bandwidth": 100 / slower, "memory": 10 / slower}
    return CLUSTER.format(count=HOSTS, speed=round(speed() / slower), latency=20 * slower, **rates)


def ddp(hook: str, slower: float) -> None:
    """One worker of the DDP script; prints its mean step time."""
    torch.set_num_threads(1)
    dist.init_process_group("gloo")
    loaded = loading.load(load(MIXINGS["all-reduce"]))
    stretch = Stretch(loaded.model, COMPUTE_S * slower)
    model = DistributedDataParallel(loaded.model)
    if hook == "fp16":
        model.register_comm_hook(None, fp16_compress_hook)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    ends = []
    for step in range(STEPS):
        ids = [(step * 8 + dist.get_rank() * 2 + k) % len(loaded.corpus.train) for k in range(2)]
        batch = loaded.corpus.train.batch(ids)
        optimizer.zero_grad()
        stretch.begin()
        total, weight = loaded.loss(model, batch)
        (total / float(weight)).backward()
        stretch.end()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        ends.append(time.monotonic())
    print(json.dumps((ends[-1] - ends[WARMUP - 1]) / (STEPS - WARMUP)))
    dist.destroy_process_group()


class Stretch:
    """Pad a model's forward (a third) and backward pass (two thirds) to `seconds` in total, layer by layer."""

    def __init__(self, model: nn.Module, seconds: float) -> None:
        self._began, self._seconds = 0.0, seconds
        (blocks,) = [module for module in model.modules() if isinstance(module, nn.ModuleList)]
        count = len(blocks)
        for n, block in enumerate(blocks):
            forward, backward = (n + 1) / count / 3, 1 / 3 + (count - n) / count * 2 / 3
            block.register_forward_hook(lambda *_, share=forward: self._until(share))
            block.register_full_backward_hook(lambda *_, share=backward: self._until(share))

    def begin(self) -> None:
        self._began = time.monotonic()

    def end(self) -> None:
        self._until(1.0)

    def _until(self, share: float) -> None:
        time.sleep(max(0.0, self._began + share * self._seconds - time.monotonic()))


def run_ddp(lab: labs.Lab, hook: str, slower: float) -> float:
    first = lab.addresses[lab.hosts[0]][0]
    processes = []
    for rank, host in enumerate(lab.hosts):
        environment = {
            **os.environ,
            "MASTER_ADDR": first,
            "MASTER_PORT": str(labs.MEETING_PORT),
            "RANK": str(rank),
            "WORLD_SIZE": str(HOSTS),
        }
        argv = lab.command(host, [sys.executable, __file__, "ddp", hook, str(slower)])
        processes.append(subprocess.Popen(argv, stdout=subprocess.PIPE, text=True, env=environment))
    return statistics.mean(json.loads(process.communicate(timeout=600)[0]) for process in processes)


def run_shoal(cluster: Path, lab: labs.Lab, mixing: str) -> float:
    with tempfile.TemporaryDirectory() as runs:
        sets = [word for setting in (*SETTINGS, f"mixing={mixing}") for word in ("--set", setting)]
        argv = [sys.executable, "-m", "shoal", "train", str(JOB), "--world", "lab", "--lab", lab.name]
        subprocess.run([*argv, "--cluster", str(cluster), "--runs", runs, *sets], check=True, capture_output=True)
        (folder,) = Path(runs).glob("*/1/events")
        logs = last_session({path.stem: read_events(path) for path in folder.glob("*.jsonl")})
    ends = [[event.at for event in events if event.kind == "step"] for events in logs.values()]
    return statistics.mean((at[-1] - at[WARMUP - 1]) / (len(at) - WARMUP) for at in ends)


def held_out(name: str, rate: float, seed: int, steps: int = LOSS_STEPS) -> float:
    """The loss of the workers' mean model after the given number of steps."""
    more = (f"run.steps={steps}", f"schedule.warmup={steps // 14}", "run.eval_batches=64")
    settings = [*SETTINGS, *more, f"run.seed={seed}", f"optimizer.lr={rate}", f"mixing={MIXINGS[name]}"]
    job, cluster = jobs.load(JOB, settings), clusters.parse(far())
    done = rehearse(job, cluster, planning.plan(job, cluster)).or_raise()
    found = done.outcomes[cluster.peers[0]].eval_loss
    assert found is not None
    return found


def losses() -> None:
    """Tune each algorithm's learning rate on half the steps, then compare them on the same seeds."""
    base: list[float] = []
    for name in LEARNING:
        tuning = {rate: held_out(name, rate, TUNING_SEED, LOSS_STEPS // 2) for rate in RATES}
        rate = min(tuning, key=lambda rate: tuning[rate])
        found = [held_out(name, rate, seed) for seed in SEEDS]
        base = base or found
        apart = " ".join(f"{x / y - 1:+.2%}" for x, y in zip(found, base, strict=True))
        print(f"  {name:30} {statistics.mean(found):.4f} at {rate:g}, to all-reduce by seed: {apart}", flush=True)


def main(arguments: Sequence[str]) -> int:
    if arguments[:1] == ["ddp"]:
        ddp(arguments[1], float(arguments[2]))
        return 0
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"of {', '.join((*MIXINGS, *DDP))}; by default all")
    parser.add_argument("--loss", action="store_true", help="losses instead of times")
    parser.add_argument("--slower", type=float, default=1.0, help="everything takes so many times as long")
    parser.add_argument("--congestion", help="TCP's congestion control; by default this system's, cubic if slower")
    chosen = parser.parse_args(arguments)
    if unknown := set(chosen.rows) - {*MIXINGS, *DDP}:
        parser.error(f"no such row: {', '.join(sorted(unknown))}")
    if chosen.loss:
        losses()
    else:
        congestion = chosen.congestion or ("cubic" if chosen.slower != 1 else None)
        times(chosen.rows or [*MIXINGS, *DDP], chosen.slower, congestion)
    return 0


def times(rows: Sequence[str], slower: float, congestion: str | None) -> None:
    """Print seconds per step of every row, and their ratio to the first one's."""
    pauses = ("net.ipv4.tcp_slow_start_after_idle", "0")  # they are short, and only seem long to a slower lab's TCP
    settings = labs.Settings(queue_s=0.2 * slower, congestion=congestion, sysctls=(pauses,) if slower != 1 else ())
    found: dict[str, list[float]] = {name: [] for name in rows}
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder) / "far.toml"
        file.write_text(far(slower), encoding="utf-8")
        for _ in range(ROUNDS):
            for name in rows:
                with labs.up(clusters.load(file), settings, name="far-links") as lab:
                    own = name in MIXINGS
                    took = run_shoal(file, lab, MIXINGS[name]) if own else run_ddp(lab, DDP[name], slower)
                found[name].append(took)
    base = statistics.median(found[rows[0]])
    said = "100 Mbit/s, 20 ms one way" + (f", everything {slower:g} times slower" if slower != 1 else "")
    print(f"{HOSTS} hosts, {said}; {STEPS} steps, {ROUNDS} rounds; seconds per step")
    for name, each in found.items():
        middle = statistics.median(each)
        print(f"  {name:34} {middle:6.3f}  [{min(each):.3f}, {max(each):.3f}]  {middle / base:5.2f} x {rows[0]}")


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
