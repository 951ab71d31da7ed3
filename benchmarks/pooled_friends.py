"""Friends with 1 GB each fine-tune SmolLM2-360M with LoRA while members fail, join and sleep.

    python benchmarks/pooled_friends.py test.jsonl         about twenty minutes on two cores; needs the lab

Every member has its own folder, caches and home router, and meets the others through a relay; only the first two have
the model. Each process runs under `ulimit -d`. The first host is killed, a fifth member joins, another one is suspended
and returns. The fifth exports the adapter. Its held-out loss is compared with that of one undisturbed process, and the
adapter is loaded with peft. Exits with 1 if the losses differ by more than 0.1 %.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

sys.path.append(str(Path(__file__).parents[1] / "tests"))
import friends  # pyright: ignore[reportMissingImports]
from shoal.devices.heap import build_data_bytes

JOB = """
name = "pooled"
model = {{ pretrained = "{model}", adapt = {{ name = "lora" }} }}
data = {{ source = "records", files = ["{data}"], sequence = {sequence} }}
batch = {{ size = 2, micro = 1 }}
optimizer.lr = 1e-3
schedule.warmup = 2
compress.name = "none"
plan.name = "op-fence"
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


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-360M-Instruct")
    parser.add_argument("--steps", type=int, default=20)
    parser.add_argument("--sequence", type=int, default=96)
    parser.add_argument(
        "--kilobytes", type=int, default=int(1e9 + build_data_bytes()) // 1024, help="ulimit -d of each process"
    )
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
        with friends.homes(root, options.bandwidth, kilobytes=options.kilobytes) as start:
            fifth, pooled = friends.scenario(start, root / "job.toml", suspend_s=2 * options.silence)
        found = friends.check(fifth, root / "job.toml", options.model)
    error = abs(pooled / found.alone - 1)
    friends.say(f"peft loads the adapter: {sum(found.trained)} of {len(found.trained)} B factors are trained")
    friends.say(f"held-out loss {pooled:.6f}; one undisturbed process {found.alone:.6f}; off by {error:.1e}")
    sys.exit(error > 1e-3 or not all(found.trained))


if __name__ == "__main__":
    main()
