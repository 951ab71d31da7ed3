"""The operators, bytes moved and synchronisations of a micro-batch at Llama-3.1-8B's shapes, for Shoal and for peft.

    python benchmarks/operator_counts.py      a few minutes and 8 GB; needs no GPU

LoRA of rank 16 on 512 tokens under bfloat16 autocast, without activation checkpointing. They are counted on the
stand-in device, as ``tests/gpu/counting.py`` describes. Counts are not times.

Results: in bfloat16, Shoal runs 0.88 of peft's operators, and moves 0.62 of its bytes outside the large products. With
`nf4` the ratios are 0.94 and 0.75. Shoal waits for the GPU twice, and peft once.
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

from shoal.utils.text import aligned

SIZES = {
    "vocab_size": 128256,
    "num_hidden_layers": 32,
    "hidden_size": 4096,
    "intermediate_size": 14336,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
}
TOKENS = 512


def main() -> None:
    command = [sys.executable, "-m", "gpu.counting", json.dumps(SIZES), str(TOKENS)]
    tests = Path(__file__).parents[1] / "tests"
    counts = json.loads(subprocess.run(command, cwd=tests, stdout=subprocess.PIPE, timeout=1800, check=True).stdout)
    rows = [["", "operators", "GB beside large products", "synchronisations"]]
    for name, row in counts.items():
        rows.append([name, f"{row['operators']:,}", f"{row['bytes'] / 1e9:.1f}", str(row["synchronisations"])])
    print("\n".join(aligned(rows)))


if __name__ == "__main__":
    main()
