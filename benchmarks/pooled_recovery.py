"""What fault tolerance costs in a pooled run: replicating checkpoints, and the pause after a member is killed.

    python benchmarks/pooled_recovery.py test.jsonl         about five minutes on two cores; needs the lab

SmolLM2-135M with LoRA in two stages, one core each, behind home routers at 50 Mbit/s. All members have the model on
disk and use the default deadline for silent members.

* replication: steps that overlap a checkpoint against steps that do not, spread over the interval that the
  defaults choose for copies of this duration.
* recovery: a third member joins, and a stage's only holder is killed; the time until the other two train again.

Results, measured once: copying checkpoints costs 5.9 % of the time. Training resumes 9.1 s after the kill, of which 4 s
are for detection.
"""

from __future__ import annotations

import argparse
import signal
import statistics
import sys
import tempfile
import time
from itertools import pairwise
from pathlib import Path

from shoal.devices.heap import build_bytes
from shoal.elastic.stages.checkpoint_timer import REPLICATE_S, REPLICATION_SHARE

sys.path.append(str(Path(__file__).parents[1] / "tests"))
import friends  # pyright: ignore[reportMissingImports]

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
JOB = """
name = "pooled"
model = {{ pretrained = "{model}", adapt = {{ name = "lora" }} }}
data = {{ source = "records", files = ["{data}"], sequence = 128 }}
batch = {{ size = 2, micro = 1 }}
plan = {{ name = "op-fence", replicas = 1 }}
[run]
steps = 1000
log_every = 1
eval_batches = 1
checkpoint_every = {every}
checkpoint_interval = "0 s"
sample = 0
threads = 1
precision = "float32"
"""
EVERY, CYCLES = 4, 4
OVERLAPPING = 2
"""Steps after a checkpoint that are charged to it."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--keep", type=Path, help="work in this existing folder, and keep it")
    options = parser.parse_args()
    from huggingface_hub import snapshot_download

    snapshot_download(MODEL, allow_patterns=["*.json", "*.txt", "model.safetensors"])
    with (
        tempfile.TemporaryDirectory() as scratch,
        friends.homes(root := options.keep or Path(scratch), "50 Mbps") as start,
    ):
        (job := root / "job.toml").write_text(JOB.format(model=MODEL, data=options.data.resolve(), every=EVERY))
        relay = start("relay", "relay").until(None)["invitation"]
        flags = ("--memory", f"{850e6 + build_bytes():.0f} B", "--threads", "1")
        witness = start("first", "host", str(job), "--relay", relay, *flags, hub=True)
        invitation = witness.until("invitation")["invitation"]
        victim = start("second", "join", invitation, *flags, hub=True)
        witness.until("plan", friends.with_members(2))
        steps = range(EVERY, (CYCLES + 1) * EVERY + 1)
        ends = [witness.until("step", lambda line, n=n: line["step"] == n) for n in steps]
        start("third", "join", invitation, *flags, hub=True)
        plan = witness.until("plan", friends.with_members(3))
        if not any(peer.startswith("second") for peer in plan["layers"]):
            sys.exit(f"the member to be killed holds no layers: {plan['layers']}")
        witness.until("step")
        victim.signal(signal.SIGKILL)
        killed = time.monotonic()
        resumed = witness.from_now().until("plan")
        stepped = witness.until("step")
    seconds = [b["seconds"] - a["seconds"] for a, b in pairwise(ends)]
    usual = statistics.median(s for n, s in enumerate(seconds) if n % EVERY >= OVERLAPPING)
    cost = statistics.median(
        sum(seconds[n : n + OVERLAPPING]) - OVERLAPPING * usual for n in range(0, len(seconds), EVERY)
    )
    saved = {line["step"]: line["at"] for line in witness.lines if line.get("kind") == "checkpoint"}
    copying = statistics.median(saved[end["step"]] - end["at"] for end in ends[:-1:EVERY])
    interval = max(REPLICATE_S, copying / REPLICATION_SHARE)
    print(f"step {usual:.2f} s; a replicated checkpoint takes {copying:.1f} s and adds {cost:.2f} s,", end=" ")
    print(f"{cost / interval:.1%} of the default interval of {interval:.0f} s")
    print(
        f"training resumed {resumed['at'] - killed:.1f} s after the kill, {resumed['rolled_back']} steps back;", end=" "
    )
    print(f"the next step was done after {stepped['at'] - killed:.1f} s")


if __name__ == "__main__":
    main()
