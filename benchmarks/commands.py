"""CPU time and memory of commands, compared with another version of Shoal in one interleaved run.

    git worktree add /tmp/other bc442e9
    python benchmarks/commands.py /tmp/other/src

Each command runs in its own process, at a typical size and at about ten times that. A command that exceeds `--limit`
CPU seconds or 16 GB is killed.
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from statistics import median

ROOT = Path(__file__).parents[1]
JOB = ROOT / "examples" / "first-light" / "job.toml"
MOST_KB = 16_000_000
"""Memory limit of one command."""
CLUSTER = """
defaults.within_island = {{ latency = "0.1 ms", bandwidth = "10 Gbps" }}
[[device]]
name = "d"
count = {count}
speed = "100 TFLOP/s"
memory = "40 GB"
memory_bandwidth = "1500 GB/s"
"""
GPT = """
cluster = "{count}.toml"
model = {{ factory = "shoal.models.gpt:GPT", args = {{ layers = {layers}, width = {width}, heads = {heads} }} }}
data = {{ source = "stdlib", sequence = 1024 }}
batch = {{ size = 16, micro = 2 }}
"""


def commands(folder: Path) -> dict[str, list[str]]:
    """The commands to measure. Writes their input files to `folder`."""
    for count in (3, 8, 256, 1024):
        (folder / f"{count}.toml").write_text(CLUSTER.format(count=count))
    (folder / "small.toml").write_text(GPT.format(count=3, layers=12, width=768, heads=12))
    (folder / "large.toml").write_text(GPT.format(count=8, layers=32, width=4096, heads=32))
    job, small, large = str(JOB), str(folder / "small.toml"), str(folder / "large.toml")
    many = ["--set", "batch.size=1024", "--cluster"]
    summed = ["--set", 'mixing={name="all-reduce"}']
    return {
        "`--help`": ["--help"],
        "`list`": ["list"],
        "`plan`: 4 workers": ["plan", job],
        "– 256 workers that gossip": ["plan", job, *many, str(folder / "256.toml")],
        "– 1,024 workers, all-reduce": ["plan", job, *many, str(folder / "1024.toml"), *summed],
        "– a GPT-2 small on 3 devices": ["plan", small, *summed],
        "– 7 billion parameters cut for 8": ["plan", large, *summed, "--set", "plan.name=op-fence"],
        "`plan --compare`: 4 workers, all mixings": ["predict", job],
        "– a GPT-2 small, both all-reduces": [
            "predict",
            small,
            "--mixing",
            "all-reduce",
            "--mixing",
            "direct-all-reduce",
        ],
        "`simulate --timing`: 4 workers, 20 steps": ["simulate", job, "--timing", "--steps", "20"],
        "– 200 steps": ["simulate", job, "--timing", "--steps", "200"],
    }


def measure(source: Path, words: list[str], folder: Path, limit: int) -> tuple[float, float] | None:
    """CPU seconds and MB of one run; None if it was killed."""
    bounded = f'ulimit -t {limit}; ulimit -v {MOST_KB}; exec "$@"'
    program = ["sh", "-c", bounded, "sh", sys.executable, "-m", "shoal", *words]
    environment = {**os.environ, "PYTHONPATH": str(source), "OMP_NUM_THREADS": "1"}
    quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL, "cwd": folder, "env": environment}
    started = subprocess.Popen(program, **quiet)
    _, status, used = os.wait4(started.pid, 0)
    started.returncode = os.waitstatus_to_exitcode(status)
    return (used.ru_utime + used.ru_stime, used.ru_maxrss / 1024) if started.returncode == 0 else None


def said(runs: list[tuple[float, float] | None], limit: int) -> tuple[str, str]:
    """Format the medians, or note that the command did not finish."""
    ended = [run for run in runs if run is not None]
    if len(ended) < len(runs):
        return f"over {limit} s or 16 GB", "–"
    pick: list[Callable[[tuple[float, float]], float]] = [lambda run: run[0], lambda run: run[1]]
    seconds, megabytes = (median(map(each, ended)) for each in pick)
    return f"{seconds:.2f} s", f"{megabytes:,.0f} MB"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("other", type=Path, help="the other version's src folder")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--limit", type=int, default=120, help="CPU seconds of one command")
    chosen = parser.parse_args()
    print("| | CPU | CPU, other version | memory | memory, other version |\n|---|---|---|---|---|")
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        for label, words in commands(folder).items():
            runs: dict[Path, list[tuple[float, float] | None]] = {ROOT / "src": [], chosen.other.resolve(): []}
            for _ in range(chosen.rounds):
                for source, found in runs.items():
                    if None not in found:
                        found.append(measure(source, words, folder, chosen.limit))
            (now, held), (before, held_before) = (said(found, chosen.limit) for found in runs.values())
            print(f"| {label} | {now} | {before} | {held} | {held_before} |", flush=True)


if __name__ == "__main__":
    main()
