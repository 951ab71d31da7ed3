"""dPRO: is a run replayed as it was, does "what if" say what the changed run takes, and is a planted fault found?

    python benchmarks/claims/dpro.py          # in virtual time, two rows in processes: a few minutes on two cores
    python benchmarks/claims/dpro.py --lab    # the first table in the lab, with real processes: twelve minutes

Four workers in two islands. First runs of different kinds, with the link between the islands twice as fast by
`shoal explain --what-if` and in a run of its own. Then runs with one thing wrong: what `shoal explain` names first.
"""

from __future__ import annotations

import io
import json
import subprocess
import sys
import tempfile
import textwrap
from collections.abc import Sequence
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path
from statistics import median
from typing import Any

from shoal.cli.main import main as shoal

STEPS = 24
CLUSTER = """
[defaults.between_islands]
latency = "{latency}"
bandwidth = "{between}"
[defaults.within_island]
latency = "0.5 ms"
bandwidth = "400 Mbps"
[[island]]
name = "north"
[[island]]
name = "south"
[[device]]
name = "n"
island = "north"
count = 2
speed = "3 GFLOP/s"
memory = "1 GiB"
memory_bandwidth = "1 GB/s"
[[device]]
name = "s"
island = "south"
count = 2
speed = "{south}"
memory = "1 GiB"
memory_bandwidth = "1 GB/s"
"""
USUAL = {"latency": "10 ms", "between": "30 Mbps", "south": "3 GFLOP/s"}
JOB = """
name = "job"
[model]
args = { layers = 6, width = 64, heads = 4 }
[data]
source = "files"
files = ["text.txt"]
sequence = 64
[batch]
size = 32
micro = 4
[schedule]
warmup = 1
[run]
log_every = 100
eval_batches = 1
threads = 1
[simulate]
jitter = "normal"
spread = 0.1
"""
KINDS = {
    "all-reduce": ['mixing={name="all-reduce"}'],
    "direct all-reduce": ['mixing={name="direct-all-reduce"}'],
    "all-reduce in int8": ['mixing={name="all-reduce", codec="int8"}'],
    "gossip, exponential": ['mixing={name="gossip", topology="one-peer-exponential"}'],
    "gossip, ring": ['mixing={name="gossip", topology="ring"}'],
    "islands": ['mixing={name="hierarchical", topology="complete"}'],
    "local steps": ['mixing={name="local-sgd", period=4}'],
    "Pipe-SGD": ['mixing={name="pipe-sgd"}'],
    "pipeline, 1f1b": ['plan={name="even", schedule="1f1b"}'],
    "pipeline, gpipe": ['plan={name="even", schedule="gpipe"}'],
    "pipeline, zero-bubble": ['plan={name="even", schedule="zero-bubble"}'],
    "hybrid": ['plan={name="op-fence"}'],
}
STARVING = """
import time
from shoal.data import load

class Late:
    def __init__(self, data):
        self.data = data
    def __len__(self):
        return len(self.data)
    def batch(self, samples):
        time.sleep(0.03)
        return self.data.batch(samples)

def starving(base):
    how = {"source": "files", "files": ["text.txt"], "tokenizer": "bytes", "sequence": 64, "held_out": 0.05}
    corpus = load(**how, args={}, base=base)
    corpus.train = Late(corpus.train)
    return corpus
"""
LINE = 'simulate={jitter="normal", spread=0.1, straggler="s-1", slowdown=3.0}'
CUT = 'plan={name="manual", devices=["n-0", "n-1", "s-0", "s-1"], cuts=["blocks.1", "blocks.2", "blocks.3"]}'
FAULTS: dict[str, tuple[str, dict[str, str], list[str]]] = {
    "slow device, all-reduce": ("slow device", {"between": "400 Mbps"}, [*KINDS["all-reduce"], LINE]),
    "slow device, gossip": ("slow device", {"between": "400 Mbps"}, [*KINDS["gossip, ring"], LINE]),
    "slow device, pipeline": ("slow device", {"between": "400 Mbps"}, [*KINDS["pipeline, 1f1b"], LINE]),
    "slow link, all-reduce": ("slow link", {"between": "5 Mbps"}, KINDS["all-reduce"]),
    "slow link, gossip": ("slow link", {"between": "5 Mbps"}, KINDS["gossip, ring"]),
    "slow link, pipeline": ("slow link", {"between": "2 Mbps"}, KINDS["pipeline, 1f1b"]),
    "tiny buckets, processes": (
        "small buckets",
        {"between": "400 Mbps"},
        ['mixing={name="all-reduce", bucket="1 KiB"}', "model.args={layers=12, width=32, heads=4}", "batch.micro=8"],
    ),
    "unbalanced cut, 1f1b": ("unbalanced cut", {"between": "400 Mbps"}, [CUT]),
    "unbalanced cut, gpipe": (
        "unbalanced cut",
        {"between": "400 Mbps"},
        [CUT.replace("}", ', schedule="gpipe"}')],
    ),
    "starving data, processes": (
        "slow data",
        {"between": "400 Mbps"},
        ['data={source="starving:starving"}', *KINDS["all-reduce"]],
    ),
}


def run(folder: Path, cluster: dict[str, str], settings: Sequence[str], *world: str) -> Path:
    """The folder of a run with these settings."""
    (folder / "cluster.toml").write_text(CLUSTER.format(**{**USUAL, **cluster}), encoding="utf-8")
    sets = [word for setting in settings for word in ("--set", setting)]
    runs = Path(tempfile.mkdtemp(dir=folder))
    files = [str(folder / "job.toml"), "--cluster", str(folder / "cluster.toml"), "--runs", str(runs)]
    called(*world, *files, "--steps", str(STEPS), *sets)
    (found,) = runs.glob("*/1")
    return found


def called(*arguments: str) -> str:
    """What the command says; real workers are children of a process of their own."""
    if arguments[0] == "train":
        command = [sys.executable, "-m", "shoal", *arguments]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode:
            sys.exit(f"shoal {' '.join(arguments)}: {done.stderr}")
        return done.stdout
    out, err = io.StringIO(), io.StringIO()
    with redirect_stdout(out), redirect_stderr(err):
        try:
            shoal(arguments)
        except SystemExit as ended:
            if ended.code:
                sys.exit(f"shoal {' '.join(arguments)}: {err.getvalue()}")
    return out.getvalue()


def explained(run: Path, *more: str) -> dict[str, Any]:
    return json.loads(called("explain", str(run), "--json", *more))


def main(arguments: Sequence[str]) -> None:
    lab = "--lab" in arguments
    world = ("train", "--world", "lab") if lab else ("simulate", "--timing")
    wanted = [argument for argument in arguments if argument != "--lab"]
    off, beside = [], []
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "job.toml").write_text(textwrap.dedent(JOB), encoding="utf-8")
        (folder / "text.txt").write_text("the quick brown fox jumps over the lazy dog. " * 2000, encoding="utf-8")
        (folder / "starving.py").write_text(STARVING, encoding="utf-8")
        print(f"{'':24}step      replayed  link 2x: what if  and run")
        for kind, settings in KINDS.items():
            if wanted and kind not in wanted:
                continue
            found = explained(run(folder, {}, settings, *world), "--what-if", "link north-south 2x")
            again = explained(run(folder, {"between": "60 Mbps"}, settings, *world), "--what-if", "device 0 at 1x")
            off.append(found["replayed_s"] / found["step_s"] - 1.0)
            what_if = found["what_if"][0]["step_s"]
            clocks = f"  clocks within {found['clock_error_s'] * 1e3:.2g} ms" if lab else ""
            beside.append(what_if / again["step_s"] - 1.0)
            print(
                f"{kind:24}{found['step_s']:.3f} s  {off[-1]:+7.2%}  {what_if:.3f} s{'':9}"
                f"{again['step_s']:.3f} s  {beside[-1]:+.2%}{clocks}",
                flush=True,
            )
        for what, errors in (("replayed", off), ("what if", beside)):
            sizes = sorted(map(abs, errors))
            if sizes:
                print(f"{what}: median {median(sizes):.2%} off, worst {sizes[-1]:.2%}")
        if lab:
            return
        right = tried = 0
        for fault, (cause, cluster, settings) in FAULTS.items():
            if wanted and fault not in wanted:
                continue
            tried += 1
            real = cause in ("slow data", "small buckets")  # virtual time knows neither
            found = explained(run(folder, cluster, settings, *(("train",) if real else world)))["advice"]
            said = ", ".join(f"{a['cause']} {a['gain']:.0%}" for a in found[:3])
            right += bool(found) and found[0]["cause"] == cause
            print(f"{fault:28}{said}", flush=True)
        if tried:
            print(f"the right cause first: {right} of {tried}")


if __name__ == "__main__":
    main(sys.argv[1:])
