"""LoRA beside full fine-tuning: loss at equal samples, time and bytes behind slow links, frozen weights in few bits.

    python benchmarks/claims/lora.py           # losses, in virtual time; about two minutes on two cores
    python benchmarks/claims/lora.py --tune    # all rows at several learning rates
    python benchmarks/claims/lora.py --far     # simulated step times of GPT-2 in its real size behind slow links
    python benchmarks/claims/lora.py --lab     # measured ones of the small GPT-2, in a lab; needs what a lab needs

A small GPT-2 that has learnt Python, as that of `examples/adapt` has, is adapted to English: the help texts of Python's
own `pydoc`. Four workers share 32 samples a step. Model and text are made first, in the system's temporary folder.

Results after 100 steps with one seed. The loss falls from 2.25 to 1.82 with all weights, and to 2.04 with LoRA in any
format of the frozen weights. Averaged every 8 steps, LoRA reaches 2.07 with "plain", and 2.10 with "alternate" or
"frozen-a". With `--far`, a step of 85 M parameters at 50 Mbit/s takes 83 s, or 1.7 s with LoRA.
"""

from __future__ import annotations

import json
import statistics
import subprocess
import sys
import tempfile
from dataclasses import replace
from itertools import product
from pathlib import Path
from pydoc_data.topics import topics

from rows import ADAMW, EXAMPLES, Row, cluster_of, job_of, run, run_all, tune

from shoal import cluster as clusters
from shoal import job as jobs
from shoal.processes.logs import last_session, read_events
from shoal.simulation import lab as labs

HERE = EXAMPLES / "adapt"
MADE = Path(tempfile.gettempdir()) / "shoal-lora"
TEXT, TRAINED = MADE / "topics.txt", MADE / "pretrained"
SIZES = "kind='gpt2', n_layer=2, n_embd=64, n_head=4, attn_pdrop=0.0, resid_pdrop=0.0, embd_pdrop=0.0"
FAR = ("40 ms", "50 Mbps")
STEPS, WARMUP, ROUNDS = 20, 3, 3


def row(mixing: str, rate: float, *adapt: str) -> Row:
    """Full fine-tuning without `adapt`."""
    lora = ", ".join(('name="lora"', "rank=8", *adapt)) if adapt else 'name="none"'
    settings = (
        *(f"data.files={json.dumps([str(TEXT)])}", "batch={size=32, micro=8}", "schedule.warmup=10"),
        *(f"model.pretrained={TRAINED}", f"data.tokenizer={TRAINED}", f"model.adapt={{{lora}}}"),
        *("run.eval_every=20", "run.eval_batches=12", "run.seed=1"),
    )
    return Row(
        mixing=mixing,
        rate=rate,
        steps=100,
        workers=4,
        job=HERE / "job.toml",
        settings=settings,
        near=FAR,
        optimizer=ADAMW,
    )


EVERY, RARELY = 'name="all-reduce"', 'name="local-sgd", period=8'
ROWS = {
    "full": row(EVERY, 6e-3),
    "LoRA": row(EVERY, 1e-2, "alpha=16"),
    "LoRA, bfloat16": row(EVERY, 1e-2, 'frozen="bfloat16"'),
    "LoRA, int8": row(EVERY, 1e-2, 'frozen="int8"'),
    "LoRA, nf4": row(EVERY, 1e-2, 'frozen="nf4"'),
    "full, 8 local steps": row(RARELY, 3e-3),
    "LoRA, 8 local steps, one factor after the other": row(RARELY, 1e-2, 'average="alternate"'),
    "LoRA, 8 local steps, A frozen": row(RARELY, 1e-2, 'average="frozen-a"'),
    "LoRA, 8 local steps, mean of both factors": row(RARELY, 1e-2, 'average="plain"'),
}


def prepare() -> None:
    """The text and the pretrained model."""
    MADE.mkdir(exist_ok=True)
    TEXT.write_text("\n\n".join(topics[name] for name in sorted(topics)), encoding="utf-8")
    if not (TRAINED / "config.json").is_file():
        with tempfile.TemporaryDirectory() as runs:
            size = ("--set", f"model.args={{{SIZES}}}", "--set", "batch.micro=32", "--set", "run.threads=1")
            shoal("train", HERE / "pretrain.toml", "--workers", 1, "--runs", runs, *size)
            shoal("export", Path(runs) / "pretrain", "--layout", "huggingface", "--out", TRAINED)


def shoal(*arguments: object) -> None:
    subprocess.run([sys.executable, "-m", "shoal", *map(str, arguments)], check=True, capture_output=True)


def losses() -> None:
    """Held-out losses at the end, and when full fine-tuning was there."""
    found = run_all(ROWS)
    base = found["full"]
    print(f"{'before':46}{base.losses[0][1]:8.4f} {'to full':>9}{'steps of full to there':>24}")
    for name, result in found.items():
        there = base.steps_to(result.loss)
        print(f"{name:46}{result.loss:8.4f}{result.loss / base.loss - 1:+10.1%}{there:24.0f}")


def far() -> None:
    """What a step of GPT-2 in its real size would take. Simulated, since there are no values in it."""
    settings = ("model.factory=shoal.models.hugging_face:causal", "model.args={kind='gpt2'}", "data.sequence=512")
    rates = {"speed": "5 TFLOP/s", "memory": "24 GiB", "steps": 16, "timing": True, "near": FAR}
    print(f"{'50 Mbit/s, 40 ms one way':34}{'seconds a step':>16}{'bytes a step':>16}")
    for mixing, adapt in product((EVERY, RARELY), ("'none'", "'lora'", "'lora', average='frozen-a'")):
        more = ("batch={size=32, micro=4}", f"model.adapt={{name={adapt}}}", "run.wait_deadline=50 min")
        took = run(Row(mixing=mixing, job=HERE / "pretrain.toml", workers=4, settings=(*settings, *more), **rates))
        name = f"{mixing.partition(',')[0][5:]}, {adapt}".replace("'", "")
        print(f"{name:34}{took.step_s:16.2f}{took.step_bytes:16,.0f}", flush=True)


def lab() -> None:
    """Four hosts; rounds take turns; the mean from the third step on, over workers."""
    chosen = {name: replace(ROWS[name], steps=STEPS) for name in ("full", "LoRA")}
    taken: dict[str, list[float]] = {name: [] for name in chosen}
    for _ in range(ROUNDS):
        for name, row in chosen.items():
            taken[name].append(seconds(row))
    for name, each in taken.items():
        print(f"{name:46}{statistics.median(each):.3f} s a step [{min(each):.3f}, {max(each):.3f}]")


def seconds(row: Row) -> float:
    """What a step of `row` takes in a lab."""
    with tempfile.TemporaryDirectory() as scratch:
        cluster, job = Path(scratch) / "cluster.toml", Path(scratch) / "job.toml"
        cluster.write_text(cluster_of(row), encoding="utf-8")
        job.write_text(jobs.dump(job_of(row)), encoding="utf-8")
        with labs.up(clusters.load(cluster), labs.Settings(), name="lora") as far:
            shoal("train", job, "--world", "lab", "--lab", far.name, "--cluster", cluster, "--runs", scratch)
        (folder,) = Path(scratch).glob("*/1/events")
        logs = last_session({path.stem: read_events(path) for path in folder.glob("*.jsonl")})
    ends = [[event.at for event in events if event.kind == "step"] for events in logs.values()]
    return statistics.mean((at[-1] - at[WARMUP - 1]) / (len(at) - WARMUP) for at in ends)


def main() -> None:
    prepare()
    if "--tune" in sys.argv[1:]:
        tune(ROWS)
    elif "--far" in sys.argv[1:]:
        far()
    elif "--lab" in sys.argv[1:]:
        lab()
    else:
        losses()


if __name__ == "__main__":
    main()
