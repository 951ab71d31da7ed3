"""The speed of each codec against a plain copy, and the transfer time that it saves.

    python benchmarks/codecs.py

Encodes and decodes 16 MB of float32 in one thread, through `shoal.compress.parse`. Each call alternates with a copy of
the same tensor; speeds are medians of the ratios of their thread CPU times, so 1.0 is memory speed. Also shown: the
torch reference of the codecs that have fused kernels, a whole exchange with error feedback, and what loading the
kernels costs. Takes half a minute.

Results on one EPYC thread, whose copy reaches 7.0 GB/s: `int8` has a speed of about 0.85, `int4` 1.2, and `top-k/0.01`
and `rotated` 0.5 to 0.9. Loading the kernels takes 0.6 s and 45 MB.
"""

from __future__ import annotations

import math
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from unittest import mock

import torch
from torch import Generator

from shoal import compress
from shoal.compress import _fused, rotated

FUSED = ("int8/256", "int4/256", "top-k/0.01", "rotated/8", "rotated/4")
OTHERS = ("none", "fp16", "random-k/0.01", "sign")
SHAPE = (4096, 1024)
REPEATS = 31
LINK_BITS_PER_S = 100e6

LOADING = """
import time, torch
from shoal import compress
def private_mb():
    return next(int(line.split()[1]) for line in open("/proc/self/status") if line.startswith("RssAnon")) / 1e3
x, codec = torch.ones(1 << 16), compress.parse("int4")
codec.decode(codec.encode(x[:999]), x[:999])
before, began = private_mb(), time.process_time()
codec.decode(codec.encode(x), x)
print(f"{time.process_time() - began:.2f} s and {private_mb() - before:.0f} MB")
"""


def seconds(act: Callable[[], object]) -> float:
    began = time.thread_time()
    act()
    return time.thread_time() - began


def row(name: str, label: str, x: torch.Tensor, repeats: int) -> str:
    codec, generator, flat = compress.parse(name), Generator().manual_seed(0), x.view(-1)
    carried, error, total = (torch.zeros_like(flat) for _ in range(3))
    packet = codec.encode(x, generator)

    def exchange() -> None:
        compress.decode_into(codec, compress.encode_with_error(codec, flat, carried, error, generator), total, add=True)

    speeds = []
    for act in (lambda: codec.encode(x, generator), lambda: codec.decode(packet, x), exchange):
        act()
        speeds.append(statistics.median(seconds(x.clone) / seconds(act) for _ in range(repeats)))
    transfer_ms = 8e3 * packet.nbytes / LINK_BITS_PER_S
    return (
        f"{label:22}"
        + "".join(f"{speed:10.2f}" for speed in speeds)
        + f"{packet.nbytes / 1e6:10.2f}{transfer_ms:14.0f}"
    )


def main() -> None:
    torch.set_num_threads(1)
    x = torch.randn(SHAPE, generator=Generator().manual_seed(0))
    copy_s = statistics.median(seconds(x.clone) for _ in range(REPEATS))
    print(f"a copy of {x.nbytes / 1e6:.1f} MB takes {1e3 * copy_s:.2f} ms: {x.nbytes / copy_s / 1e9:.1f} GB/s")
    print(f"{'speed / copy':22}{'encode':>10}{'decode':>10}{'exchange':>10}{'sent MB':>10}{'ms at 100M':>14}")
    for name in FUSED:
        print(row(name, name, x, REPEATS))
        with mock.patch.object(_fused, "LEAST", math.inf), mock.patch.object(rotated, "LEAST_FUSED", math.inf):
            print(row(name, "  torch reference", x, 5))
    for name in OTHERS:
        print(row(name, name, x, 5))
    loading = subprocess.run([sys.executable, "-c", LOADING], capture_output=True, text=True, check=True, timeout=300)
    print(f"loading the compiled kernels in a new process takes {loading.stdout.strip()}")


if __name__ == "__main__":
    main()
