"""What a spike of the loss costs, and whether sound runs raise a false alarm. Real losses, so the load does not matter.

    python benchmarks/spikes.py spikes GSM8K/test.jsonl
    python benchmarks/spikes.py alarms GSM8K/test.jsonl

Each takes about five minutes of one core. The model is the miniature of 60,000 parameters that `shoal pretrain` makes,
trained for 200 steps with a checkpoint every 20.

`spikes` multiplies every member's learning rate for four steps, alone and in a simulated club of six that streams
deltas. It fails unless each run ends within 2 % of the undisturbed held-out loss, with at most a quarter more steps.

`alarms` fine-tunes that miniature with ten seeds for each of four noisy tasks, and pretrains on a corpus that is sorted
by subject. It fails if any run returns to a checkpoint.

Results, simulated, with one seed for each spike: the eight runs end at 0.997 to 1.005 times the undisturbed loss of
the same members, after one return and 221 to 232 steps. None of the 50 runs of `alarms` returns. Rewards are not
judged, so GRPO could return only after gradients that are not finite.
"""

from __future__ import annotations

import argparse
import io
import json
import sys
import sysconfig
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import chdir, contextmanager, redirect_stderr, redirect_stdout
from pathlib import Path
from typing import Any
from unittest import mock

from all_weights_groups import FASTER, PACKAGES, cluster_text, step_s
from worth import as_flags

from shoal.cli.main import main as command
from shoal.runtime.step.trainer import Trainer

PARAMETERS = 60_000
STEPS = 200
SEEDS = 10
SPIKES = {"code": ((90, 30.0), (110, 1e3), (110, 1e25)), "sums": ((90, 40.0),)}
"""Text → the first step and the factor of each spike."""
COMMON = ("run.precision=float32", "run.threads=1", "run.sample=0", "run.eval_every=0")
PRETRAINING = (*COMMON, "run.checkpoint_every=20", "run.eval_batches=128", "data.sequence=32", "batch.size=32")
QWEN3 = ("model.factory=shoal.models.pretraining:qwen3", "model.args.head_dim=32")
"""The classifier's base, since transformers has no classifier for LFM2."""
REWARD = """\
def digits(completions, **columns):
    return [float(sum(map(str.isdigit, str(text)))) for text in completions]
"""
MOST_LOSS = 1.02
MOST_STEPS = 1.25


def shoal(*words: str) -> list[dict[str, Any]]:
    """Run a command in this process, and return its lines of JSON."""
    output, errors = io.StringIO(), io.StringIO()
    try:
        with redirect_stdout(output), redirect_stderr(errors):
            command(words)
    except SystemExit as ending:
        if ending.code:
            sys.exit(f"shoal {words[0]} failed: {errors.getvalue().strip()[-400:]}")
    return [json.loads(line) for line in output.getvalue().splitlines() if line.startswith("{")]


def returns_in(reports: Sequence[dict[str, Any]]) -> int:
    return len({report["text"] for report in reports if "going back to" in report.get("text", "")})


@contextmanager
def spiking(first: int, times: float) -> Iterator[set[tuple[int, int]]]:
    """Gives the steps that are taken, each with the number of returns before it."""
    prepare = Trainer._prepare_step
    taken = set[tuple[int, int]]()

    def prepared(trainer: Trainer, t: int) -> None:
        prepare(trainer, t)
        returns = len(trainer.returns.targets)
        taken.update((returns, step) for step in range(t, trainer.drawn.after_turn(t)))
        if not returns and first <= t < first + 4:
            for block in trainer.blocks:
                block.lr *= times

    with mock.patch.object(Trainer, "_prepare_step", prepared):
        yield taken


def write_texts(problems: Sequence[dict[str, str]]) -> None:
    library = Path(sysconfig.get_path("stdlib"))
    files = [file for package in PACKAGES for file in sorted((library / package).rglob("*.py"))]
    Path("code.txt").write_bytes(b"".join(file.read_bytes() for file in files))
    Path("sums.txt").write_text("".join(f"{each['question']}\n{each['answer']}\n\n" for each in problems), "utf-8")


def write_job(*texts: str) -> None:
    size = "--size", str(PARAMETERS), "--steps", str(STEPS)
    shoal("pretrain", *texts, *size, *as_flags(PRETRAINING), "--host", "--dry-run")


def simulated(text: str, gflops: Sequence[float]) -> list[dict[str, Any]]:
    Path("cluster.toml").write_text(cluster_text(gflops, PARAMETERS))
    club = ("--open", "--set", "mixing.period=2") if len(gflops) > 1 else ()
    return shoal("simulate", f"{text}.toml", "--cluster", "cluster.toml", *club, "--json")


def spikes() -> bool:
    print(f"{'text':6}{'members':>8}{'factor':>8}{'loss':>8}{'of undisturbed':>16}{'steps':>7}{'returns':>9}")
    is_met = True
    for text, cases in SPIKES.items():
        write_job(f"{text}.txt")
        alone = simulated(text, [1.0])[-1]
        gflops = alone["seconds"] / (STEPS * step_s("4090") / FASTER)
        for members in (1, 6):
            undisturbed = alone if members == 1 else simulated(text, [gflops] * members)[-1]
            for first, times in cases:
                with spiking(first, times) as taken:
                    reports = simulated(text, [gflops] * members)
                loss = reports[-1]["held_out_loss"]
                ratio = loss / undisturbed["held_out_loss"]
                figures = f"{loss:8.3f}{ratio:16.3f}{len(taken):7}{returns_in(reports):9}"
                print(f"{text:6}{members:8}{times:8g}{figures}", flush=True)
                is_met &= ratio <= MOST_LOSS and len(taken) <= MOST_STEPS * STEPS
    return is_met


def write_records(name: str, records: Sequence[dict[str, Any]]) -> None:
    Path(f"{name}.jsonl").write_text("".join(json.dumps(record) + "\n" for record in records), "utf-8")


def noisy_jobs(problems: Sequence[dict[str, str]]) -> dict[str, list[str]]:
    """Name → the command that writes its job. The short problems fit the miniature's context."""
    short = sorted(problems, key=lambda each: len(each["question"] + each["answer"]))[:400]
    questions = [each["question"] for each in short]
    answers = [each["answer"] for each in short]
    write_records("answers", short)
    write_records("labels", [{"text": text, "label": int("$" in text)} for text in questions])
    pairs = zip(questions, answers, [*answers[1:], answers[0]], strict=True)
    write_records("pairs", [{"prompt": prompt, "chosen": good, "rejected": bad} for prompt, good, bad in pairs])
    write_records("prompts", [{"prompt": question[-60:]} for question in questions])
    Path("scores.py").write_text(REWARD)
    single = as_flags(("batch.size=1", f"run.steps={STEPS}"))
    sampled = as_flags(("grpo.max_tokens=4", "batch.size=8", "run.steps=30"))
    return {
        "answers": ["finetune", "./base", "answers.jsonl", *single],
        "labels": ["finetune", "./qwen3", "labels.jsonl", *single],
        "pairs": ["finetune", "./base", "pairs.jsonl", *as_flags(("batch.size=2", "run.steps=100"))],
        "prompts": ["finetune", "./base", "prompts.jsonl", "--reward", "scores.py:digits", *sampled],
    }


def alarms(problems: Sequence[dict[str, str]]) -> bool:
    base = as_flags((*COMMON, "data.sequence=256", "batch.size=8"))
    for name, settings in (("base", ()), ("qwen3", QWEN3)):
        size = "--size", str(PARAMETERS), "--steps", str(STEPS)
        shoal("pretrain", "sums.txt", *size, *base, *as_flags(settings), "--runs", f"{name}-run")
        shoal("export", f"{name}-run/sums", "--out", name)
        Path("sums.toml").unlink()
    for words in (jobs := noisy_jobs(problems)).values():
        shoal(*words, *as_flags(COMMON), "--dry-run")
    write_job("code.txt", "sums.txt")
    total = 0
    for name in (*jobs, "code"):
        seeds = (as_flags([f"run.seed={seed}"]) for seed in range(SEEDS))
        returns = sum(
            returns_in(shoal("simulate", f"{name}.toml", *seed, "--workers", "1", "--json")) for seed in seeds
        )
        print(f"{name:8} {returns} returns in {SEEDS} runs", flush=True)
        total += returns
    return not total


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", choices=("spikes", "alarms"))
    parser.add_argument("records", type=Path, help="GSM8K's test set")
    options = parser.parse_args()
    problems = [json.loads(line) for line in options.records.read_text("utf-8").splitlines()]
    with tempfile.TemporaryDirectory() as scratch, chdir(scratch):
        write_texts(problems)
        is_met = spikes() if options.part == "spikes" else alarms(problems)
    sys.exit(not is_met)


if __name__ == "__main__":
    main()
