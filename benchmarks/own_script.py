"""What `shoal.share` costs a script that trains alone, and what a friend is worth to it.

    python benchmarks/own_script.py records.jsonl worth     25 minutes on two cores; needs the lab
    python benchmarks/own_script.py records.jsonl cost      10 minutes
    python benchmarks/own_script.py records.jsonl rates     20 minutes

The script is `_sft_script.py`, on short records. Each machine has one unpaced core, and the model on its disk.

* worth: distilgpt2. Two machines run the script without the line, one of them for half of the steps. Then they share
  it, each behind a home router; the friend starts it when the host has printed its invitation. The worth is the time in
  which one machine would reach their held-out loss, divided by the host's time. The loss is interpolated in the
  logarithm of the steps. Times are of the whole script, with its imports and its evaluation.
* cost: SmolLM2-135M with and without the line, at the same time. Shoal's child processes count.
* rates: the loss of one machine after half of the steps, at multiples of the learning rate.

docs/benchmarks.md has the worth. Alone, the script has equal losses with and without the line. Measured once, the line
adds 1 to 2 % to its 13.9 CPU seconds per step, and 6 CPU seconds at the start.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any, NoReturn

import _cores

from shoal import cluster as clusters
from shoal.simulation import lab as labs

CLUSTER = """
defaults.within_island = {{ latency = "20 ms", bandwidth = "{link}" }}
device = [{{ name = "pc", count = 3, speed = "40 GFLOP/s", memory = "8 GB" }}]
"""
"""The third machine only runs `shoal relay`, which introduces the others."""
SCRIPT = Path(__file__).with_name("_sft_script.py")
COST_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
COST_STEPS = 30
WORTH_MODEL = "distilbert/distilgpt2"
LONGEST_LINE = 450
HELD_OUT = 48
DEADLINE_S = 3600.0


class Program:
    """Python on a host of the lab, with a home of its own. The first two hosts have one core each."""

    def __init__(self, lab: labs.Lab, number: int, home: Path, words: Sequence[str], invitation: str = "") -> None:
        self.home = home
        environment = os.environ | {
            **{f"XDG_{kind}_HOME": str(home / kind.lower()) for kind in ("CONFIG", "CACHE", "STATE")},
            "HF_HUB_OFFLINE": "1",
            "HF_HOME": os.environ.get("HF_HOME", str(Path.home() / ".cache/huggingface")),
            "SHOAL_INVITATION": invitation,
        }
        argv = lab.command(list(lab.hosts)[number], _cores.pinned([number % 2], sys.executable, *words))
        self._began = time.monotonic()
        with (home / "output.txt").open("w") as output:
            self.process = subprocess.Popen(argv, cwd=home, env=environment, stdout=output, stderr=output)

    def said(self, pattern: str) -> list[str]:
        return re.findall(pattern, (self.home / "output.txt").read_text(encoding="utf-8"))

    def says(self, pattern: str) -> str:
        while not (found := self.said(pattern)):
            if self.process.poll() is not None or time.monotonic() > self._began + DEADLINE_S:
                self._give_up()
            time.sleep(0.1)
        return found[0]

    def result(self) -> dict[str, Any]:
        """That of the script. Its ``seconds`` end with this call, so ask before the script has ended."""
        if self.process.wait(DEADLINE_S):
            self._give_up()
        seconds = time.monotonic() - self._began
        return json.loads((self.home / "result.json").read_text(encoding="utf-8")) | {"seconds": seconds}

    def _give_up(self) -> NoReturn:
        sys.exit("\n".join(["a program has failed:", *self.said(".+")[-20:]]))


@dataclass(frozen=True)
class Machines:
    lab: labs.Lab
    root: Path
    stack: ExitStack

    def start(self, number: int, model: str, steps: int, rate: float, *more: str, invitation: str = "") -> Program:
        words = (str(SCRIPT), model, str(self.root), f"--steps={steps}", f"--rate={rate}", *more)
        return self._program(number, f"{steps}-{rate}", words, invitation)

    def relay(self) -> str:
        return self._program(2, "relay", ("-m", "shoal", "relay"), "").says(r"--relay (shoal\w+)\s")

    def _program(self, number: int, name: str, words: Sequence[str], invitation: str) -> Program:
        home = Path(tempfile.mkdtemp(prefix=f"{name}-", dir=self.root))
        program = Program(self.lab, number, home, words, invitation)
        self.stack.callback(program.process.terminate)
        return program


def measure_cost(machines: Machines) -> None:
    scripts = [machines.start(n, COST_MODEL, COST_STEPS, 1e-3, *more) for n, more in enumerate([(), ("--share",)])]
    plain, shared = (script.result() for script in scripts)
    own, children = shared["own_cpu_s"], shared["children_cpu_s"]
    is_equal = all(plain[key] == shared[key] for key in ("losses", "held_out"))
    print(f"without the line: {plain['own_cpu_s']:.3f} CPU seconds per step")
    print(f"with it: {own:.3f} in the script and {children:.3f} in its children")
    print(f"the line adds {(own + children) / plain['own_cpu_s'] - 1:.1%}, and {shared['start_cpu_s']:.1f} s once")
    print(f"the losses {'are equal' if is_equal else 'DIFFER'}", flush=True)


def measure_rates(machines: Machines, steps: int, rate: float) -> None:
    for rates in ((rate / 4, rate / 2), (rate, 2 * rate)):
        scripts = {each: machines.start(n, WORTH_MODEL, steps // 2, each) for n, each in enumerate(rates)}
        for each, script in scripts.items():
            print(f"alone, {steps // 2} steps at {each}: loss {script.result()['held_out']:.4f}", flush=True)


def timed_alone(machines: Machines, steps: int, rate: float) -> list[dict[str, Any]]:
    """For half of the steps, and for all."""
    counts = (steps // 2, steps)
    with _cores.speeds(2) as speeds:
        scripts = [machines.start(n, WORTH_MODEL, count, rate) for n, count in enumerate(counts)]
        results = [script.result() for script in scripts]
    for count, result in zip(counts, results, strict=True):
        show(f"alone, {count} steps", result, speeds)
    return results


def timed_together(machines: Machines, steps: int, rate: float) -> dict[str, Any]:
    relay = machines.relay()
    with _cores.speeds(2) as speeds:
        host = machines.start(0, WORTH_MODEL, steps, rate, "--share", f"--relay={relay}")
        invitation = host.says(r"SHOAL_INVITATION=(\S+)\n")
        friend = machines.start(1, WORTH_MODEL, steps, rate, "--share", invitation=invitation)
        result = host.result()
    friend.result()
    show("with a friend", result, speeds)
    print(*host.said(r"shoal: (?!friends join).*"), sep="\n")
    adapters = {(script.home / "out" / "adapter_model.safetensors").read_bytes() for script in (host, friend)}
    print(f"the adapters {'are equal' if len(adapters) == 1 else 'DIFFER'}")
    return result


def show(row: str, result: dict[str, Any], speeds: _cores.Speeds) -> None:
    figures = f"{result['seconds']:.0f} s, loss {result['held_out']:.4f}"
    print(f"{row}: {figures}, cores at {speeds.mean() / 1e9:.0f} GFLOP/s", flush=True)


def measure_worth(machines: Machines, steps: int, rate: float) -> None:
    half, alone = timed_alone(machines, steps, rate)
    together = timed_together(machines, steps, rate)
    halvings = (together["held_out"] - alone["held_out"]) / (half["held_out"] - alone["held_out"])
    equal_s = alone["seconds"] - 2 * (alone["seconds"] - half["seconds"]) * (1 - 2**-halvings)
    print(f"speed-up {alone['seconds'] / together['seconds']:.2f}, worth {equal_s / together['seconds']:.2f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path, help="questions and answers, as those of GSM8K")
    parser.add_argument("part", nargs="?", default="worth", choices=("worth", "cost", "rates"))
    parser.add_argument("--steps", type=int, default=128)
    parser.add_argument("--rate", type=float, default=0.008)
    parser.add_argument("--link", default="0.35 Mbps", help="the default is to a core as 20 Mbit/s are to a T4")
    parser.add_argument("--keep", type=Path, help="work in this existing folder, and keep it")
    options = parser.parse_args()
    from huggingface_hub import snapshot_download

    for model in (COST_MODEL, WORTH_MODEL):
        snapshot_download(model, allow_patterns=["*.json", "*.txt", "model.safetensors"])
    cluster = clusters.parse(CLUSTER.format(link=options.link))
    settings = labs.Settings(routers=tuple((host, "home") for host in list(cluster.hosts)[:2]))
    with tempfile.TemporaryDirectory() as scratch, labs.up(cluster, settings) as lab, ExitStack() as stack:
        root = (options.keep or Path(scratch)).resolve()
        with options.data.open(encoding="utf-8") as lines:
            records = (line for line in lines if len(line) <= LONGEST_LINE)
            (root / "held-out.jsonl").write_text("".join(islice(records, HELD_OUT)), encoding="utf-8")
            (root / "train.jsonl").write_text("".join(records), encoding="utf-8")
        machines = Machines(lab, root, stack)
        if options.part == "cost":
            measure_cost(machines)
        else:
            measure = measure_worth if options.part == "worth" else measure_rates
            measure(machines, options.steps, options.rate)


if __name__ == "__main__":
    main()
