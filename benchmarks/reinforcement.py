"""How soon GRPO reaches a reward: Shoal alone, with a friend, and TRL's GRPOTrainer. About 25 minutes; needs the lab.

    python benchmarks/reinforcement.py
    python benchmarks/reinforcement.py alone friend --set batch.size=32

SmolLM2-135M-Instruct learns the task of docs/reinforcement.md, with one unpaced core per machine. The target is a mean
reward of 0.9 in two consecutive training steps.

* alone: `shoal finetune` with its defaults.
* friend: the same with a second machine behind a home router, 10 Mbit/s and 40 ms away, which joins at once.
* shuffled: alone, with the rewards of each group in random order. The held-out reward must not rise.
* trl: the settings of `alone`, which must come first, with the generation of transformers. It stops at the target.

Results, measured once in float32 on Xeon cores. Times include the start, and 47 % of the held-out answers are right
before training.

                to the target     median step   right after 16 steps
    alone       144 s, 9 steps    10.5 s        100 %
    friend      164 s, 10 steps   9.9 s         100 %
    trl         816 s, 9 steps    86.4 s
    shuffled    never             12.1 s        6 %

A friend does not pay on so small a job. Generating for four prompts takes two thirds as long as for eight, and the sum
takes over a second.
"""

from __future__ import annotations

import argparse
import json
import os
import runpy
import statistics
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Sequence
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from typing import Any

import _cores
from with_a_friend import CLUSTER, DEADLINE_S, Command

from shoal import cluster as clusters
from shoal.simulation import lab as labs

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
EXAMPLE = Path(__file__).resolve().parent.parent / "examples" / "reinforcement"
DATA = EXAMPLE / "colours.jsonl"
ROWS = ("alone", "friend", "shuffled", "trl")
STEPS = 16
TARGET = 0.9
Report = dict[str, Any]


def at_target(steps: Sequence[Report]) -> Report | None:
    return next((last for first, last in pairwise(steps) if first["reward"] + last["reward"] >= 2 * TARGET), None)


def with_trl(job_file: str) -> None:
    """Prints a report like Shoal's for the start and for each step."""
    import datasets
    import peft
    import transformers
    import trl

    steps: list[Report] = []

    class Reporting(transformers.TrainerCallback):
        def on_train_begin(self, *_: Any, **__: Any) -> None:
            print(json.dumps({"kind": "eval", "at": time.monotonic()}))

        def on_log(self, args: Any, state: Any, control: Any, logs: Any = None, **_: Any) -> None:
            if "reward" in logs:
                steps.append({"kind": "step", "step": state.global_step, "reward": logs["reward"]})
                print(json.dumps(steps[-1] | {"at": time.monotonic()}))
                control.should_training_stop = at_target(steps) is not None

    job = tomllib.loads(Path(job_file).read_text(encoding="utf-8"))
    records = [json.loads(line) for line in DATA.read_text(encoding="utf-8").splitlines()]
    prompts = [record | {"prompt": [{"role": "user", "content": record["prompt"]}]} for record in records]
    adapt = job["model"]["adapt"]
    config = trl.GRPOConfig(  # pyright: ignore[reportPrivateImportUsage]
        str(Path(job_file).with_name("trl")),
        max_steps=STEPS,
        learning_rate=job["optimizer"]["lr"],
        lr_scheduler_type="cosine_with_min_lr",
        lr_scheduler_kwargs={"min_lr_rate": job["schedule"]["floor"]},
        num_generations=job["grpo"]["group"],
        per_device_train_batch_size=job["grpo"]["group"],
        gradient_accumulation_steps=job["batch"]["size"],
        max_completion_length=job["grpo"]["max_tokens"],
        scale_rewards="none",
        gradient_checkpointing=False,
        bf16=job["run"]["precision"] == "bfloat16",
        use_cpu=True,
        logging_steps=1,
        save_strategy="no",
        report_to="none",
    )
    trl.GRPOTrainer(  # pyright: ignore[reportPrivateImportUsage]
        transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype=job["run"]["precision"]),
        reward_funcs=runpy.run_path(str(EXAMPLE / "rewards.py"))["matches"],
        args=config,
        train_dataset=datasets.Dataset.from_list(prompts),
        peft_config=peft.LoraConfig(r=adapt["rank"], lora_alpha=adapt["alpha"], target_modules="all-linear"),
        callbacks=[Reporting()],
    ).train()


def measure(row: str, lab: labs.Lab, root: Path, settings: Sequence[str]) -> list[Report]:
    """The progress reports of the first machine."""
    if row == "trl":
        program = _cores.pinned([0], sys.executable, __file__, "--trl", str(next(root.glob("alone/runs/*/1/job.toml"))))
        output = subprocess.run(program, stdout=subprocess.PIPE, text=True, timeout=DEADLINE_S, check=True).stdout
        return [json.loads(line) for line in output.splitlines() if line.startswith('{"kind"')]
    reward = "rewards:shuffled" if row == "shuffled" else "pattern"
    words = ["finetune", MODEL, str(DATA), "--reward", reward, "--steps", str(STEPS)]
    words += [f"--set={each}" for each in ("grpo.max_tokens=10", "run.threads=1", f"run.eval_every={STEPS}", *settings)]
    with ExitStack() as stack:
        host = Command(lab, 0, root / row, [*words, "--host", "--name", "host"] if row == "friend" else words)
        stack.callback(host.process.terminate)
        if row == "friend":
            friend = Command(lab, 1, root / "guest", ["join", host.invitation(), "--name", "friend", "--threads", "1"])
            stack.callback(friend.process.terminate)
            friend.result()
        host.result()
    return host.lines


def summary(reports: Sequence[Report], began: float) -> str:
    steps = [report for report in reports if report["kind"] == "step"]
    first, *later = (report for report in reports if report["kind"] == "eval")
    step_s = statistics.median(last["at"] - before["at"] for before, last in pairwise(steps[:9]))
    text = "never at the target"
    if (reached := at_target(steps)) is not None:
        seconds = f"{reached['at'] - began:.0f} s, {reached['at'] - first['at']:.0f} s of them training"
        text = f"at the target after {reached['step']} steps and {seconds}"
    held_out = f"; held-out reward from {first['reward']:.2f} to {later[-1]['reward']:.2f}" if later else ""
    return f"{text}; steps 2 to 9 take {step_s:.1f} s{held_out}"


def main() -> None:
    from huggingface_hub import snapshot_download

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("rows", nargs="*", default=ROWS, help=f"of {', '.join(ROWS)} (default: all)")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE")
    parser.add_argument("--keep", type=Path, help="work in this existing folder, and keep it")
    options = parser.parse_args()
    if unknown := {*options.rows} - {*ROWS}:
        parser.error(f"no such row: {', '.join(sorted(unknown))}")
    snapshot_download(MODEL, allow_patterns=["*.json", "*.txt", "model.safetensors"])
    os.environ |= {"PYTHONPATH": str(EXAMPLE), "HF_HUB_OFFLINE": "1"}
    cluster = clusters.parse(CLUSTER.format(link="10 Mbps", latency="40 ms"))
    settings = labs.Settings(routers=((list(cluster.hosts)[1], "home"),))
    with tempfile.TemporaryDirectory() as scratch, labs.up(cluster, settings) as lab:
        for row in options.rows:
            began = time.monotonic()
            with _cores.speeds(2 if row == "friend" else 1) as speeds:
                reports = measure(row, lab, (options.keep or Path(scratch)).resolve(), options.set)
            print(f"{row}: {summary(reports, began)}; cores at {speeds.mean() / 1e9:.0f} GFLOP/s", flush=True)


if __name__ == "__main__":
    with_trl(sys.argv[2]) if sys.argv[1:2] == ["--trl"] else main()
