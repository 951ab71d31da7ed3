"""What a group is worth when it trains all weights: real losses and simulated times, so the load does not matter.

    python benchmarks/all_weights_groups.py gpt 4090x8 3060x16 3060x32 4090x2+3090x2+3060x4 --keep DIR
    python benchmarks/all_weights_groups.py pretrain 4090x8 --fine-tune test.jsonl --keep DIR
    python benchmarks/all_weights_groups.py distilgpt2 4090x4 --keep DIR

A row takes 2 to 15 minutes of one core. A miniature of 0.1 M parameters learns Python's source. `gpt` is the built-in
GPT with Muon, at one machine's best rate, and `pretrain` is the job that `shoal pretrain` writes, with its own length
or with `--steps`. `distilgpt2` continues that model's pretraining on the same text, for 64 steps of 256 tokens at the
default rate of `shoal finetune`. Its group needs 12 GB of memory.

The miniature stands in for 560 M parameters with steps of 2^20 tokens: a device takes the time that `shoal worth`
predicts for such a step on its card, and uplinks of 20 Mbit/s are scaled by the ratio of the two models. All of that
runs `FASTER` than life, because heartbeats do not shrink with the model. Muon's matrix products take no time: they are
0.4 % of the large model's step, but 7 % of the miniature's, and every member repeats them. They are in bfloat16,
as on those cards, even if this CPU is slow at that. With `--lean` the members have lean state, as those cards do.

The *cost* of a group is the factor by which one machine would need fewer steps for the same loss. Its worth is its
speed-up over the first card, divided by that.

With `--fine-tune` and GSM8K's test set, each pretrained model then learns that text, to show how well it adapts.
"""

from __future__ import annotations

import argparse
import json
import sysconfig
import tempfile
from collections.abc import Sequence
from functools import cache, partial
from pathlib import Path

import numpy as np
from group_worth import cards_of, simulated
from worth import MODEL, as_flags, shoal

from shoal.analysis.predict.pretraining import Predicted, pretraining_worth
from shoal.cluster.cards import named_card
from shoal.core import resolution
from shoal.preparation.pretraining.dial import Dial

FASTER = 25
LARGE_MODEL = 560e6
UPLINK_KBPS = 20e3
PARAMETERS = {"gpt": 102_060, "pretrain": 100_000, "distilgpt2": 81_912_576}
REFERENCE_GFLOPS = 1.0
"""The speed of the machine that trains alone. A card's speed follows from that machine's time."""
HALVINGS = 2
AS_ON_CARDS = (
    "import torch, shoal.optim.muon as muon; del muon.matrix_flops; muon.fastest_dtype = lambda _: torch.bfloat16"
)
PACKAGES = ("asyncio", "email", "idlelib", "logging", "multiprocessing", "unittest", "xml")
SETTINGS = ("run.precision=float32", "run.threads=1", "run.sample=0", "run.eval_every=1000000")
FINE_TUNING = ("model.adapt.name=none", "optimizer.lr=0.003", "batch.size=16", "run.steps=96", "run.eval_batches=32")
CONTINUED = ("model.adapt.name=none", "data.sequence=64", "batch.size=4", "run.steps=64", "run.eval_batches=16")
GPT_JOB = """\
[model.args]
layers = 2
width = 60
heads = 2

[data]
sequence = 32

[batch]
size = 64
micro = 64

[optimizer]
name = "muon"
lr = 0.012
clip = 1.0

[schedule]
warmup = 30

[run]
steps = 768
eval_batches = 32
"""


@cache
def step_s(card: str) -> float:
    """The time that `shoal worth` predicts for a step of the large model on one such card."""
    with resolution.resolving():
        alone = Predicted([named_card(card, key="groups")], 125 * UPLINK_KBPS)
        worth = pretraining_worth(Dial(parameters=int(LARGE_MODEL)), (), alone)
    assert worth.alone_s is not None
    return worth.alone_s


def cluster_text(gflops: Sequence[float], parameters: int) -> str:
    kbps = UPLINK_KBPS * FASTER * parameters / LARGE_MODEL
    lines = [f'defaults.within_island = {{ latency = "1 ms", bandwidth = "{kbps:.1f} kbps" }}']
    for number, speed in enumerate(gflops):
        lines += ["[[device]]", f'name = "pc-{number:02}"', f'speed = "{speed:.6f} GFLOP/s"', 'memory = "16 GB"']
        lines.append(f'memory_bandwidth = "{2 * speed:.6f} GB/s"')
    return "\n".join(lines) + "\n"


def write_job(folder: Path, kind: str, steps: int | None) -> None:
    job = folder / "hosted.toml"
    if kind == "gpt":
        job.write_text(GPT_JOB)
    if job.exists():
        return
    library = Path(sysconfig.get_path("stdlib"))
    files = [file for package in PACKAGES for file in sorted((library / package).rglob("*.py"))]
    (folder / "source.txt").write_bytes(b"".join(file.read_bytes() for file in files))
    if kind == "distilgpt2":
        words = ["finetune", MODEL, "source.txt", *as_flags(CONTINUED)]
    else:
        words = ["pretrain", "source.txt", "--size", str(PARAMETERS[kind]), "--set", "run.eval_batches=128"]
        words += ["--steps", str(steps)] if steps else []
    shoal(folder, *words, "--host", "--dry-run")
    (folder / "source.toml").rename(job)


def race(folder: Path, parameters: int, groups: Sequence[str], seed: int, *, is_lean: bool) -> list[str]:
    """Print the worths of `groups`. Returns the names of all runs."""
    settings = as_flags([*SETTINGS, f"run.seed={seed}"])
    one = cluster_text([REFERENCE_GFLOPS], parameters)
    simulate = partial(simulated, prelude=AS_ON_CARDS)
    *_, alone = simulate(folder, "alone", one, *settings)
    steps = alone["step"]
    shorter = {f"alone-{steps >> halvings}": steps >> halvings for halvings in range(1, HALVINGS + 1)}
    losses = [alone["held_out_loss"]]
    for name, count in shorter.items():
        *_, summary = simulate(folder, name, one, "--steps", str(count), *settings)
        losses.append(summary["held_out_loss"])
    print(f"one machine, with {steps} steps and ever half of them:", ", ".join(f"{loss:.3f}" for loss in losses))
    print(f"{'group':24}{'speed-up':>9}{'loss':>8}{'cost':>7}{'worth':>7}{'summary':>9}")
    names = ["alone", *shorter, *(group + "-lean" * is_lean for group in groups)]
    for group in groups:
        times = [steps * step_s(card) / FASTER for card in cards_of(group)]
        cluster = cluster_text([REFERENCE_GFLOPS * alone["seconds"] / seconds for seconds in times], parameters)
        memory = as_flags(['memory.name="lean"']) if is_lean else []
        *_, summary = simulate(folder, group + "-lean" * is_lean, cluster, "--open", *settings, *memory)
        speed_up = times[0] / summary["seconds"]
        cost = 2 ** float(np.interp(summary["held_out_loss"], losses, range(len(losses)), right=np.inf))
        figures = f"{speed_up:9.2f}{summary['held_out_loss']:8.3f}{cost:7.2f}{speed_up / cost:7.2f}"
        print(f"{group:24}{figures}{summary['speed_up']:9.2f}", flush=True)
    return names


def fine_tuned(folder: Path, name: str, records: Path) -> float:
    """The held-out loss on the text of `records`, after the result of the run `name` has learned it."""
    result = folder / f"{name}-tuned.json"
    if not result.exists():
        problems = map(json.loads, records.read_text().splitlines())
        text = "".join(f"{each['question']}\n{each['answer']}\n\n" for each in problems)
        (folder / "problems.txt").write_text(text)
        (run,) = (folder / name).glob("*/*/")
        shoal(folder, "export", str(run), "--out", f"{name}-model")
        words = "finetune", f"./{name}-model", "problems.txt", "--runs", f"{name}-tuned", "--json"
        result.write_text(shoal(folder, *words, *as_flags([*SETTINGS, *FINE_TUNING])))
        (folder / "problems.toml").unlink()
    return json.loads(result.read_text().splitlines()[-1])["held_out_loss"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("job", choices=PARAMETERS)
    parser.add_argument("groups", nargs="*", help="cards with counts, joined by +")
    parser.add_argument("--steps", type=int, help="for pretrain: the length of the run, at the same batch")
    parser.add_argument("--lean", action="store_true", help="for Muon: the groups store their momenta in bfloat16")
    parser.add_argument("--seed", type=int, default=0, help="of all runs; each seed needs its own folder")
    parser.add_argument("--fine-tune", type=Path, metavar="RECORDS", help="for pretrain: GSM8K's test set")
    parser.add_argument("--keep", type=Path, help="a folder for the runs of one job; those in it are not repeated")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        folder = (options.keep or Path(scratch)).resolve()
        folder.mkdir(parents=True, exist_ok=True)
        write_job(folder, options.job, options.steps)
        names = race(folder, PARAMETERS[options.job], options.groups, options.seed, is_lean=options.lean)
        for name in names if options.fine_tune else ():
            print(f"after fine-tuning, {name}: {fine_tuned(folder, name, options.fine_tune):.3f}", flush=True)


if __name__ == "__main__":
    main()
