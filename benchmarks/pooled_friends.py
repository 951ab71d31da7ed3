"""Friends with 1 GB each fine-tune SmolLM2-360M with LoRA while members fail, join and sleep.

    python benchmarks/pooled_friends.py test.jsonl         about twenty minutes on two cores; needs the lab

Every member has its own folder, caches and home router, and meets the others through a relay; only the first host has
the model. Each process runs under `ulimit -d`. The first host is killed, a fifth member joins, another one is suspended
and returns. The fifth exports the adapter. Its held-out loss is compared with that of one undisturbed process, and the
adapter is loaded with peft. Exits with 1 if the losses differ by more than 0.1 %.
"""

from __future__ import annotations

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from shoal import cluster as clusters
from shoal.runtime.launch.logs import read_events
from shoal.simulation import lab as labs
from shoal.simulation.lab.nat import Kind

JOB = """
name = "pooled"
model = {{ pretrained = "{model}", adapt = {{ name = "lora" }} }}
data = {{ source = "records", files = ["{data}"], sequence = {sequence} }}
batch = {{ size = 2, micro = 1 }}
optimizer.lr = 1e-3
schedule.warmup = 2
compress.name = "none"
[run]
steps = {steps}
log_every = 1
eval_batches = 2
checkpoint_every = 4
sample = 0
threads = 1
precision = "float32"
peer_deadline = "{silence} s"
"""
CLUSTER = """
defaults.within_island = { latency = "20 ms", bandwidth = "%s" }
device = [{ name = "h", count = 6, speed = "40 GFLOP/s", memory = "1 GB" }]
"""
PATIENCE_S = 900.0
Line = dict[str, Any]
BEGAN = time.monotonic()


def say(text: str) -> None:
    print(f"{time.monotonic() - BEGAN:6.1f}  {text}", flush=True)


class Member:
    """A command on one host of the lab, and the lines that it prints."""

    def __init__(self, lab: labs.Lab, host: str, home: Path, *words: str, kilobytes: int, hub: bool = False) -> None:
        home.mkdir()
        self.home, self.lines, self._seen = home, list[Line](), 0
        own = {f"XDG_{name}_HOME": str(home / name.lower()) for name in ("CONFIG", "CACHE", "STATE")}
        cache = os.environ.get("HF_HOME", str(Path.home() / ".cache" / "huggingface")) if hub else str(home / "hub")
        self.environment = os.environ | own | {"HF_HUB_OFFLINE": "1", "HF_HOME": cache}
        limited = ["sh", "-c", f'ulimit -d {kilobytes} && exec "$@"', "sh", sys.executable, "-m", "shoal"]
        argv = lab.command(host, [*limited, *words, "--name", home.name, "--json"])
        self.process = subprocess.Popen(argv, cwd=home, env=self.environment, stdout=subprocess.PIPE, text=True)
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        for text in self.process.stdout:
            self.lines.append(line := json.loads(text) | {"at": time.monotonic()})
            shown = {
                key: line[key] for key in ("step", "loss", "text", "layers", "spares", "rolled_back") if key in line
            }
            if line.get("kind") in ("plan", "waiting", "step", "eval", "unsaved"):
                say(f"{self.home.name} {line['kind']} {shown}")

    def until(self, kind: str | None, fits: Callable[[Line], bool] = lambda line: True) -> Line:
        deadline = time.monotonic() + PATIENCE_S
        while time.monotonic() < deadline:
            ended = self.process.poll() is not None
            time.sleep(0.05)
            while self._seen < len(self.lines):
                line, self._seen = self.lines[self._seen], self._seen + 1
                if line.get("kind") == kind and fits(line):
                    return line
            if ended:
                break
        sys.exit(f"{self.home.name} has not reported {kind}")

    def from_now(self) -> Member:
        self._seen = len(self.lines)
        return self

    def signal(self, number: int) -> None:
        """To the launcher and its worker."""
        pid = self.process.pid
        for process in (*map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split()), pid):
            os.kill(process, number)

    def end(self) -> None:
        self.process.kill()
        self.process.wait()


def with_members(count: int) -> Callable[[Line], bool]:
    return lambda plan: len(plan["layers"]) + len(plan["spares"]) == count


def scenario(lab: labs.Lab, root: Path, stack: ExitStack, options: argparse.Namespace) -> tuple[Member, float]:
    """Returns the member that joined last, and its held-out loss."""
    hosts = iter(lab.hosts)

    def start(name: str, *words: str, hub: bool = False) -> Member:
        member = Member(lab, next(hosts), root / name, *words, kilobytes=options.kilobytes, hub=hub)
        stack.callback(member.end)
        return member

    relay = start("relay", "relay").until(None)["invitation"]
    first = start("first", "host", str(root / "job.toml"), "--relay", relay, hub=True)
    invitation = first.until("invitation")["invitation"]
    second, third, fourth = (start(name, "join", invitation) for name in ("second", "third", "fourth"))
    second.until("plan", with_members(4))
    second.until("checkpoint")
    while not all(prefetched(member) for member in (second, third, fourth)):
        second.until("step")

    first.signal(signal.SIGKILL)
    killed = time.monotonic()
    say("the first host is killed")
    fifth = start("fifth", "join", invitation)
    say(f"training again {second.from_now().until('plan')['at'] - killed:.1f} s after the kill")
    fifth.until("plan", with_members(4))
    fifth.until("step")

    third.signal(signal.SIGSTOP)
    say("the third is suspended")
    time.sleep(2 * options.silence)
    third.signal(signal.SIGCONT)
    say("the third returns")
    third.from_now().until("plan", with_members(4))
    return fifth, fifth.until("summary")["held_out_loss"]


def prefetched(member: Member) -> bool:
    """Has it finished a download in the background?"""
    logs = (member.home / "runs" / "pooled-open" / "1" / "events").glob("*.jsonl")
    return any(e.kind == "fetched" and e.fields.get("background") for log in logs for e in read_events(log))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-360M-Instruct")
    parser.add_argument("--steps", type=int, default=20)
    parser.add_argument("--sequence", type=int, default=96)
    parser.add_argument("--kilobytes", type=int, default=976_562, help="ulimit -d of each process")
    parser.add_argument("--bandwidth", default="200 Mbps")
    parser.add_argument("--silence", type=float, default=10.0, help="seconds after which a member counts as failed")
    parser.add_argument("--keep", type=Path, help="work in this new folder, and keep it")
    options = parser.parse_args()
    from huggingface_hub import snapshot_download

    snapshot_download(options.model, allow_patterns=["*.json", "*.txt", "model.safetensors"])
    with ExitStack() as stack:
        root = options.keep or Path(stack.enter_context(tempfile.TemporaryDirectory()))
        root.mkdir(exist_ok=True)
        (root / "job.toml").write_text(JOB.format(**vars(options) | {"data": options.data.resolve()}))
        (root / "cluster.toml").write_text(CLUSTER % options.bandwidth)
        cluster = clusters.load(root / "cluster.toml")
        routers: tuple[tuple[str, Kind], ...] = tuple((host, "home") for host in list(cluster.hosts)[1:])
        with labs.up(cluster, labs.Settings(routers=routers)) as lab, ExitStack() as members:
            fifth, pooled = scenario(lab, root, members, options)
        shoal = [sys.executable, "-m", "shoal"]
        export = [*shoal, "export", "runs/pooled-open/1", "--layout", "huggingface", "--out", "adapter"]
        subprocess.run(export, cwd=fifth.home, env=fifth.environment, check=True)
        train = [*shoal, "train", "job.toml", "--workers", "1", "--json"]
        lines = subprocess.run(train, cwd=root, check=True, stdout=subprocess.PIPE, text=True).stdout.splitlines()
        alone = json.loads(lines[-1])["held_out_loss"]
        from peft import PeftModel
        from transformers import AutoModelForCausalLM

        loaded = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(options.model), fifth.home / "adapter")
        trained = [bool(p.any()) for name, p in loaded.named_parameters() if "lora_B" in name]
    say(f"peft loads the adapter: {sum(trained)} of {len(trained)} B factors are trained")
    say(f"held-out loss {pooled:.6f}; one undisturbed process {alone:.6f}; off by {abs(pooled / alone - 1):.1e}")
    sys.exit(abs(pooled / alone - 1) > 1e-3 or not all(trained))


if __name__ == "__main__":
    main()
