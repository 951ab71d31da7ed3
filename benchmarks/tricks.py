"""What Shoal's process and library tricks gain: `shoal finetune` with each of them turned off.

    python benchmarks/tricks.py    about three minutes on two cores; needs Linux

Each row is one command: six steps of LoRA on SmolLM2-135M with the README's data, in float32. A first command, which is
not shown, fills the caches. The last line times iroh's copy of a message, and opens no connection.

Results, measured once on two EPYC cores, whose times vary by a tenth:

* Tuning malloc (`devices/malloc.py`, `devices/heap.py`): a peak of 1.13 GB instead of 1.22 GB.
* Forking workers after the imports (`processes/forkserver.py`): 9.1 s to start and exit instead of 12.1 s.
* Replacing "sdpa" (`models/lean/attention.py`): 1.13 GB instead of 1.16 GB, and no time on these short records.
* Copying with `memmove` (`transport/peering/engine.py`): a copy is 156 times as fast.
"""

from __future__ import annotations

import importlib
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from itertools import pairwise
from pathlib import Path

from shoal.transport.peering import engine

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
DATA = Path(__file__).resolve().parent.parent / "examples" / "finetune" / "bookings.jsonl"
SETTINGS = ("run.precision=float32", "run.log_every=1", "run.sample=0", "data.held_out=0")
PRELUDES = {
    "with all": "",
    "without tuned malloc": "import os; os.environ['SHOAL_TUNE_MALLOC'] = '0'",
    "without the fork server": "ForkServer.start = lambda *_: None",
    "without substituted attention": """
begin = ForkServer.begin
def begin_without():
    from shoal.models.lean import attention
    attention.install = lambda *_, **__: None
    return begin()
ForkServer.begin = begin_without
""",
}


def measure(prelude: str, steps: int) -> str:
    program = f"from shoal.processes.forkserver import ForkServer\n{prelude}\nfrom shoal.__main__ import run; run()"
    options = [f"--steps={steps}", "--json", *(f"--set={setting}" for setting in SETTINGS)]
    command = [sys.executable, "-c", program, "finetune", MODEL, str(DATA), *options]
    with tempfile.TemporaryDirectory() as folder:
        began = time.monotonic()
        output = subprocess.run(command, cwd=folder, stdout=subprocess.PIPE, timeout=1200, check=True).stdout
        total_s = time.monotonic() - began
        (log,) = Path(folder).glob("runs/*/1/events/*.jsonl")
        peak_bytes = max(json.loads(line).get("host", 0) for line in log.read_bytes().splitlines())
    reports = [json.loads(line) for line in output.splitlines()]
    ends = [report["seconds"] for report in reports if report["kind"] == "step"]
    step_s = statistics.median(end - start for start, end in pairwise(ends))
    return f"start and exit {total_s - reports[-1]['seconds']:4.1f} s, step {step_s:.2f} s, {peak_bytes / 1e9:.2f} GB"


def copy_speed_up() -> float:
    binding = importlib.import_module("iroh.iroh_ffi")
    message = os.urandom(1 << 22)
    times = []
    for _ in range(2):
        builder = binding._UniffiRustBufferBuilder()
        began = time.perf_counter()
        builder.write(message)
        times.append(time.perf_counter() - began)
        builder.discard()
        engine.hasten(binding)
    return times[0] / times[1]


if __name__ == "__main__":
    measure("", steps=2)
    for name, statements in PRELUDES.items():
        print(f"{name:<30}  {measure(statements, steps=6)}", flush=True)
    print(f"iroh copies {copy_speed_up():.0f} times as fast with memmove")
