"""One QLoRA step on a checkpoint with a 7B Llama's shapes, in four stages: the peak memory of every process.

    python benchmarks/large_checkpoint.py
    python benchmarks/large_checkpoint.py --layers 4

The checkpoint has random bfloat16 shards, 13.5 GB in all, in a folder in ``TMPDIR`` that is removed afterwards.
Exits with 1 if training fails or a process exceeds 3 GB, mapped file pages included.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from pathlib import Path

import _memory
import torch

from shoal.data.tokenizer import save_bytes
from shoal.models import weight_files

LIMIT = 3e9
STAGES = 4
WIDTH, INNER, HEADS, VOCABULARY, LAYERS = 4096, 11008, 32, 32000, 32
LAYER = {
    **{f"self_attn.{name}_proj": (WIDTH, WIDTH) for name in "qkvo"},
    "mlp.gate_proj": (INNER, WIDTH),
    "mlp.up_proj": (INNER, WIDTH),
    "mlp.down_proj": (WIDTH, INNER),
    "input_layernorm": (WIDTH,),
    "post_attention_layernorm": (WIDTH,),
}
ENDS = {"model.embed_tokens": (VOCABULARY, WIDTH), "model.norm": (WIDTH,), "lm_head": (VOCABULARY, WIDTH)}
CLUSTER = f"""
defaults.within_island = {{ latency = "20 ms", bandwidth = "50 Mbps" }}
device = [{{ name = "pc", count = {STAGES}, speed = "40 GFLOP/s", memory = "3 GB" }}]
"""
JOB = """
cluster = "cluster.toml"
model = {{ pretrained = "llama", adapt = {{ name = "lora", frozen = "nf4" }} }}
data = {{ source = "files", files = ["text.txt"], sequence = {sequence}, held_out = 0.0 }}
batch = {{ size = 1, micro = 1 }}
plan.name = "even"
compress.name = "none"
run = {{ steps = 1, log_every = 1, threads = 1, sample = 0 }}
"""


def write_checkpoint(folder: Path, layers: int) -> int:
    """Write a shard for each layer and one for the rest; returns the number of parameters."""
    generator = torch.Generator().manual_seed(0)
    pool = torch.empty(VOCABULARY * WIDTH + 2**20, dtype=torch.bfloat16).normal_(std=0.02, generator=generator)

    def values(tensor: torch.Tensor) -> torch.Tensor:
        """Matrices are windows at random offsets of one pool, which is far quicker than drawing each."""
        start = int(torch.randint(2**20, (), generator=generator))
        return torch.ones(tensor.shape) if tensor.ndim == 1 else pool[start : start + tensor.numel()].view(tensor.shape)

    shards = [*({f"model.layers.{k}.{name}": shape for name, shape in LAYER.items()} for k in range(layers)), ENDS]
    files, count = dict[str, str](), 0
    folder.mkdir()
    for number, shapes in enumerate(shards, start=1):
        file = f"model-{number:05}-of-{len(shards):05}.safetensors"
        tensors = {f"{name}.weight": torch.empty(s, dtype=torch.bfloat16, device="meta") for name, s in shapes.items()}
        weight_files.write(folder / file, tensors, values)
        files |= dict.fromkeys(tensors, file)
        count += sum(tensor.numel() for tensor in tensors.values())
        print(f"wrote {file}", flush=True)
    config = {
        "model_type": "llama",
        "architectures": ["LlamaForCausalLM"],
        "dtype": "bfloat16",
        "hidden_size": WIDTH,
        "intermediate_size": INNER,
        "num_attention_heads": HEADS,
        "num_hidden_layers": layers,
        "vocab_size": VOCABULARY,
    }
    (folder / "config.json").write_text(json.dumps(config))
    (folder / "model.safetensors.index.json").write_text(json.dumps({"metadata": {}, "weight_map": files}))
    save_bytes(folder)
    return count


def main() -> int:
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--layers", type=int, default=LAYERS, help="fewer, for a quick trial")
    parser.add_argument("--sequence", type=int, default=32, help="tokens in the step")
    asked = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="shoal-large-") as name:
        folder = Path(name)
        count = write_checkpoint(folder / "llama", asked.layers)
        (folder / "text.txt").write_text("".join(f"{n} squared is {n * n}\n" for n in range(1000)))
        (folder / "cluster.toml").write_text(CLUSTER)
        (folder / "job.toml").write_text(JOB.format(sequence=asked.sequence))
        measured = _memory.run(
            [sys.executable, "-m", "shoal", "train", "job.toml"],
            cwd=folder,
            show=lambda seconds, line: print(f"{seconds:5.0f} s  {line}", flush=True),
        )
    largest = max(process.resident for process in measured.processes)
    print(f"\n{count / 1e9:.2f} billion parameters, {2 * count / 1e9:.1f} GB of bfloat16 files, nf4 in {STAGES} stages")
    print(measured.table())
    print(f"exit code {measured.code} after {measured.seconds:.0f} s; largest process {largest / 1e9:.2f} GB of 3 GB")
    return int(measured.code != 0 or largest > LIMIT)


if __name__ == "__main__":
    sys.exit(main())
