"""Whether everything that a member of an elastic run starts stays within its ``--memory``.

    python benchmarks/member_memory.py          the guide's pool; about two minutes on two cores; needs Linux and root

A host and a friend with separate homes train for three steps, in a network that has only loopback. The friend's model
cache is empty. A member's memory is the sum over its processes of their proportional set size, so pages that forked
processes share count once. Mapped files, such as libraries, are left out. Exits with 1 if a member exceeds its offer.

Results, measured once with one step. With torch 2.16's build for CUDA and offers of 1.1 GB, the members peak at 1.07
and 1.01 GB. With torch 2.10's build for CPUs and offers of 800 MB, they peak at 788 and 752 MB.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import ExitStack, suppress
from pathlib import Path

from shoal.utils.text import size
from shoal.utils.units import byte_count

ROOT = Path(__file__).parents[1]
sys.path.append(str(ROOT / "tests"))
from offline import offline  # noqa: E402  # pyright: ignore[reportMissingImports]

SAMPLE_S = 0.15
"""Between two samples, on the clock and in CPU time of the member. A sample walks its page tables, which is costly."""
DEADLINE_S = 900.0
SHORT = ("--set=run.eval_batches=1", "--set=run.sample=4", "--set=run.peer_deadline=60 s")


class Member:
    """A running command, and the peak memory of its processes."""

    def __init__(self, home: Path, model_cache: Path, *words: str) -> None:
        home.mkdir()
        self.name = home.name
        self.invitation: str | None = None
        self.peak_bytes = 0
        self._sampled_at_cpu_s = 0.0
        folders = {f"XDG_{kind}_HOME": str(home / kind.lower()) for kind in ("CONFIG", "CACHE", "STATE")}
        environment = os.environ | folders | {"HF_HOME": str(model_cache), "HF_HUB_OFFLINE": "1"}
        argv = [sys.executable, "-m", "shoal", *words, "--threads=1", f"--name={self.name}", "--json"]
        self.process = subprocess.Popen(argv, cwd=home, env=environment, stdout=subprocess.PIPE, text=True)
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self) -> None:
        for line in self.process.stdout or ():
            self.invitation = json.loads(line).get("invitation", self.invitation)

    def sample(self) -> None:
        with suppress(OSError):  # a process has just ended
            processes = process_tree(self.process.pid)
            used_s = sum(map(cpu_seconds, processes))
            if abs(used_s - self._sampled_at_cpu_s) >= SAMPLE_S:
                self.peak_bytes = max(self.peak_bytes, sum(map(proportional_bytes, processes)))
                self._sampled_at_cpu_s = used_s


def process_tree(pid: int) -> list[Path]:
    """The folders in ``/proc`` of a process and its descendants."""
    process = Path(f"/proc/{pid}")
    children = [int(child) for file in process.glob("task/*/children") for child in file.read_text().split()]
    return [process, *(descendant for child in children for descendant in process_tree(child))]


def cpu_seconds(process: Path) -> float:
    user, system = (process / "stat").read_text().rpartition(")")[2].split()[11:13]
    return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


def proportional_bytes(process: Path) -> int:
    """Its anonymous and shared memory."""
    lines = (process / "smaps_rollup").read_text().splitlines()
    return sum(1024 * int(line.split()[1]) for line in lines if line.startswith(("Pss_Anon:", "Pss_Shmem:")))


def measure(job: Path, memory: str, steps: int, root: Path) -> list[Member]:
    """Run a host and a friend to the end."""
    model_cache = Path(os.environ.get("HF_HOME", Path.home() / ".cache" / "huggingface"))
    offer = f"--memory={memory}"
    deadline = time.monotonic() + DEADLINE_S
    with ExitStack() as stack:
        host = Member(root / "host", model_cache, "host", str(job.resolve()), offer, f"--steps={steps}", *SHORT)
        stack.callback(host.process.kill)
        members = [host]
        while None in (statuses := [member.process.poll() for member in members]) and not any(statuses):
            if time.monotonic() > deadline:
                sys.exit(f"the run has not ended within {DEADLINE_S:g} s")
            if host.invitation is not None and len(members) == 1:
                members.append(Member(root / "friend", root / "empty", "join", host.invitation, offer))
                stack.callback(members[-1].process.kill)
            for member in members:
                member.sample()
            time.sleep(SAMPLE_S)
    if any(statuses):
        sys.exit("a member has failed")
    return members


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("job", nargs="?", type=Path, default=ROOT / "examples" / "finetune" / "job.toml")
    parser.add_argument("--memory", default="1.1 GB")
    parser.add_argument("--steps", type=int, default=3)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as root, offline() as inside:
        if not inside:
            sys.exit("this needs a network namespace of its own")
        members = measure(options.job, options.memory, options.steps, Path(root))
    for member in members:
        print(f"{member.name}: {size(member.peak_bytes)} of {options.memory}")
    sys.exit(any(member.peak_bytes > byte_count(options.memory) for member in members))


if __name__ == "__main__":
    main()
