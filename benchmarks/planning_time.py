"""How long `shoal plan` takes to plan a model with Llama 3 8B's shapes on four unequal GPUs with ``auto``.

    python benchmarks/planning_time.py [--repeats 3]

The model's folder holds only a configuration, and the GPUs exist only in the cluster file. The time is that of the
whole command, imports included; the time to import torch, transformers and peft is printed for comparison.

Result, measured once on two cores: 17 s.
"""

from __future__ import annotations

import argparse
import json
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from shoal.data.tokenizer import save_bytes

TARGET_S = 15.0
CONFIG = {
    "architectures": ["LlamaForCausalLM"],
    "model_type": "llama",
    "hidden_size": 4096,
    "intermediate_size": 14336,
    "num_hidden_layers": 32,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "vocab_size": 128256,
    "max_position_embeddings": 8192,
    "tie_word_embeddings": False,
    "dtype": "bfloat16",
}
CLUSTER = """
defaults.within_host = { bandwidth = "12 GB/s" }
defaults.within_island = { latency = "0.3 ms", bandwidth = "1 Gbps" }
defaults.between_islands = { latency = "20 ms", bandwidth = "40 Mbps" }
island = [{ name = "home" }, { name = "friend" }]
device = [
  { name = "card", island = "home", per_host = 2, kind = "cuda", speed = "80 TFLOP/s", memory = "24 GiB" },
  { name = "laptop", island = "home", kind = "cuda", speed = "12 TFLOP/s", memory = "8 GiB" },
  { name = "pc", island = "friend", kind = "cuda", speed = "15 TFLOP/s", memory = "12 GiB" },
]
"""
JOB = """
cluster = "cluster.toml"
model = { pretrained = "llama", adapt.name = "lora" }
data = { source = "files", files = ["text.txt"], sequence = 1024 }
batch = { size = 16, micro = 1 }
plan.name = "auto"
run.precision = "bfloat16"
"""
IMPORTS = "import gc, os; gc.disable(); import peft, transformers.models.llama.modeling_llama; os._exit(0)"


def write_job(folder: Path) -> None:
    (folder / "llama").mkdir()
    (folder / "llama" / "config.json").write_text(json.dumps(CONFIG))
    save_bytes(folder / "llama")
    for name, text in {"cluster.toml": CLUSTER, "job.toml": JOB, "text.txt": "Some text. " * 10_000}.items():
        (folder / name).write_text(text)


def timed(folder: Path, *arguments: str) -> tuple[float, str]:
    """Seconds that Python takes with these arguments, and its output."""
    began = time.monotonic()
    done = subprocess.run([sys.executable, *arguments], cwd=folder, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(done.stdout + done.stderr)
    return time.monotonic() - began, done.stdout


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--repeats", type=int, default=3)
    repeats = max(1, parser.parse_args().repeats)
    with tempfile.TemporaryDirectory() as name:
        write_job(Path(name))
        plans = [timed(Path(name), "-m", "shoal", "plan", "job.toml") for _ in range(repeats)]
        imports = [timed(Path(name), "-c", IMPORTS) for _ in range(repeats)]
    plan_s, import_s = (statistics.median(seconds for seconds, _ in runs) for runs in (plans, imports))
    print(plans[0][1])
    print(f"median of {repeats}: shoal plan {plan_s:.1f} s (target: {TARGET_S:.0f} s); imports alone {import_s:.1f} s")


if __name__ == "__main__":
    main()
