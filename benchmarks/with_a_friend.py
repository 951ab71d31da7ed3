"""How much sooner `shoal finetune` ends with a second machine: whole commands, with their defaults.

    python benchmarks/with_a_friend.py records.jsonl                 30 to 60 minutes on two cores; needs the lab
    python benchmarks/with_a_friend.py records.jsonl alone stages    only these rows

LoRA on SmolLM2-135M for one epoch. Each machine has one unpaced core and the model on its disk. The second is behind a
home router, and joins as soon as the invitation is printed.

* alone: one machine.
* limit: two independent short runs at once, which shows what the second core of this machine can add.
* friend: data parallel.
* slower: the same, while a busy loop takes half of the second machine's core.
* stages: a pipeline with ample memory.
* pool: a pipeline of machines that each offer `--memory`.

The host's notes say which method it has chosen. With these options it streams deltas, and both rows take a few minutes:

    alone friend --model distilbert/distilgpt2 --longest 320 --link "1 Mbps"

The cores of a virtual machine change their speed with the load of its neighbours. Each row therefore shows the speed of
a matrix product meanwhile. Compare rows only if those are similar.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import islice, pairwise
from pathlib import Path
from typing import Any

import _cores

from shoal import cluster as clusters
from shoal.devices.heap import build_bytes
from shoal.simulation import lab as labs

CLUSTER = """
defaults.within_island = {{ latency = "{latency}", bandwidth = "{link}" }}
device = [{{ name = "pc", count = 2, speed = "40 GFLOP/s", memory = "8 GB" }}]
"""
ROWS = ("alone", "limit", "friend", "slower", "stages", "pool")
HELD_OUT = 16
LIMIT_STEPS = 6
LIMIT_SETTINGS = ("run.sample=0", "run.eval_batches=1", f"run.eval_every={LIMIT_STEPS}", "run.log_every=3")
"""No evaluation falls among the timed steps."""
DEADLINE_S = 3600.0
POOL = ("--set", "plan.name=op-fence")
PIPELINE = (*POOL, "--set", "plan.replicas=1")


@dataclass(frozen=True)
class Result:
    """`steps` has the mean duration of the steps up to each progress report, since the report before it."""

    command_s: float
    steps: dict[int, float]
    loss: float
    notes: list[str]

    @property
    def step_s(self) -> float:
        return statistics.median(self.steps.values())


class Command:
    """`shoal` on one core of a host of the lab, with a home of its own."""

    def __init__(self, lab: labs.Lab, number: int, home: Path, words: Sequence[str]) -> None:
        home.mkdir()
        environment = os.environ | {
            f"XDG_{kind}_HOME": str(home / kind.lower()) for kind in ("CONFIG", "CACHE", "STATE")
        }
        environment |= {
            "HF_HUB_OFFLINE": "1",
            "HF_HOME": os.environ.get("HF_HOME", str(Path.home() / ".cache/huggingface")),
        }
        program = _cores.pinned([number], sys.executable, "-m", "shoal", *words, "--json")
        self.lines: list[dict[str, Any]] = []
        self._began = self._ended = time.monotonic()
        argv = lab.command(list(lab.hosts)[number], program)
        self.process = subprocess.Popen(argv, cwd=home, env=environment, stdout=subprocess.PIPE, text=True)
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        for text in self.process.stdout:
            self.lines.append(json.loads(text) | {"at": time.monotonic()})
        self._ended = time.monotonic()

    def reports(self, kind: str) -> list[dict[str, Any]]:
        return [line for line in self.lines[:] if line.get("kind") == kind]

    def invitation(self) -> str:
        while not self.reports("invitation"):
            if self.process.poll() is not None or time.monotonic() > self._began + DEADLINE_S:
                sys.exit("the host has printed no invitation")
            time.sleep(0.1)
        return self.reports("invitation")[0]["invitation"]

    def result(self) -> Result:
        if status := self.process.wait(DEADLINE_S):
            sys.exit(f"a command has ended with status {status}")
        self._reader.join()
        windows = pairwise(self.reports("step"))
        steps = {last["step"]: (last["at"] - first["at"]) / (last["step"] - first["step"]) for first, last in windows}
        notes = [f"step {note['step']}: {note['text']}" for note in self.reports("note")]
        return Result(self._ended - self._began, steps, self.reports("summary")[0]["held_out_loss"], notes)


def measure(row: str, lab: labs.Lab, root: Path, job: Sequence[str], memory: str) -> Result:
    with ExitStack() as stack:

        def start(number: int, *words: str) -> Command:
            command = Command(lab, number, root / f"{row}-{number}", words)
            stack.callback(command.process.terminate)
            return command

        if row == "alone":
            return start(0, *job, "--epochs", "1").result()
        if row == "limit":
            settings = [word for setting in LIMIT_SETTINGS for word in ("--set", setting)]
            runs = [start(number, *job, "--steps", str(LIMIT_STEPS), *settings) for number in (0, 1)]
            return max((run.result() for run in runs), key=lambda result: result.step_s)
        if row == "slower":
            program = _cores.pinned([1], sys.executable, "-c", "while True: pass")
            busy_loop = stack.enter_context(subprocess.Popen(program))
            stack.callback(busy_loop.kill)
        offer = ("--memory", memory) if row == "pool" else ()
        planner = {"stages": PIPELINE, "pool": POOL}.get(row, ())
        host = start(0, *job, "--epochs", "1", "--host", "--name", "host", *offer, *planner)
        start(1, "join", host.invitation(), "--name", "friend", "--threads", "1", *offer).result()
        return host.result()


def comparison(row: str, result: Result, alone: Result) -> str:
    if row == "limit":  # the same records as those steps of the longer run
        same = alone.steps.get(LIMIT_STEPS, alone.step_s)
        return f"limit: two cores compute {2 * same / result.step_s:.2f} times as much as one"
    command = alone.command_s / result.command_s
    step = alone.step_s / result.step_s
    return (
        f"{row}: command {command:.2f} times as fast, steps {step:.2f} times, loss {result.loss / alone.loss - 1:+.2%}"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path, help=f"its first records are trained on, and the next {HELD_OUT} held out")
    parser.add_argument("rows", nargs="*", default=ROWS, help=f"of {', '.join(ROWS)} (default: all)")
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--records", type=int, default=256)
    parser.add_argument("--longest", type=int, default=sys.maxsize, help="skip lines of more characters than this")
    parser.add_argument("--link", default="50 Mbps")
    parser.add_argument(
        "--memory", default=f"{990e6 + build_bytes():.0f} B", help="the default is just too little for one member"
    )
    parser.add_argument("--keep", type=Path, help="work in this existing folder, and keep it")
    options = parser.parse_args()
    if unknown := {*options.rows} - {*ROWS}:
        parser.error(f"no such row: {', '.join(sorted(unknown))}")
    from huggingface_hub import snapshot_download

    snapshot_download(options.model, allow_patterns=["*.json", "*.txt", "model.safetensors"])
    cluster = clusters.parse(CLUSTER.format(link=options.link, latency="20 ms"))
    settings = labs.Settings(routers=((list(cluster.hosts)[1], "home"),))
    results: dict[str, Result] = {}
    with tempfile.TemporaryDirectory() as scratch, labs.up(cluster, settings) as lab:
        root = (options.keep or Path(scratch)).resolve()
        with options.data.open(encoding="utf-8") as lines:
            records = (line for line in lines if len(line) <= options.longest)
            (root / "train.jsonl").write_text("".join(islice(records, options.records)), encoding="utf-8")
            (root / "held-out.jsonl").write_text("".join(islice(records, HELD_OUT)), encoding="utf-8")
        files = (str(root / "train.jsonl"), "--validation", str(root / "held-out.jsonl"))
        job = ("finetune", options.model, *files, "--set", "run.threads=1")
        for row in options.rows:
            with _cores.speeds(1 if row == "alone" else 2) as speeds:
                result = results[row] = measure(row, lab, root, job, options.memory)
            figures = f"{result.command_s:.0f} s, step {result.step_s:.2f} s, loss {result.loss:.4f}"
            print(f"{row}: {figures}, cores at {speeds.mean() / 1e9:.0f} GFLOP/s", flush=True)
            for note in result.notes:
                print(f"  {note}", flush=True)
    if (alone := results.pop("alone", None)) is not None:
        for row, result in results.items():
            print(comparison(row, result, alone))


if __name__ == "__main__":
    main()
