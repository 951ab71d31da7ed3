"""The cost of each codec compared with the transfer time that it saves.

    python benchmarks/codecs.py

Encodes and decodes 4 MB of float32 in one thread. Prints MB/s of the dense tensor, then milliseconds for encoding,
decoding, and transferring the payload at 10, 100 and 1000 Mbit/s. Figures are medians of thread CPU time, so other load
on the machine does not affect them. Takes a few seconds.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable

import torch
from torch import Generator

from shoal import compress

NAMES = ("none", "fp16", "int8/256", "int4/256", "top-k/0.01", "top-k/0.1", "random-k/0.01", "random-k/0.1", "sign")
NUMEL = 1_000_000
REPEATS = 9
LINKS_MBIT = (10, 100, 1000)


def computed(act: Callable[[], object]) -> float:
    """Median thread CPU seconds per call."""
    times: list[float] = []
    for _ in range(REPEATS + 1):
        began = time.thread_time()
        act()
        times.append(time.thread_time() - began)
    return statistics.median(times[1:])  # the first call meets cold caches


def row(name: str) -> str:
    codec, generator = compress.parse(name), Generator().manual_seed(0)
    x = torch.randn(NUMEL, generator=generator)
    packet = codec.encode(x, generator)
    encode_s, decode_s = computed(lambda: codec.encode(x, generator)), computed(lambda: codec.decode(packet, x))
    dense_mb, sent_bits = 4 * NUMEL / 1e6, 8 * packet.nbytes
    figures = [dense_mb / encode_s, dense_mb / decode_s, packet.nbytes / 1e3, 1e3 * encode_s, 1e3 * decode_s]
    transfers = [sent_bits / (mbit * 1e3) for mbit in LINKS_MBIT]
    return f"{name:14}" + "".join(f"{figure:10.1f}" for figure in [*figures, *transfers])


def main() -> None:
    torch.set_num_threads(1)
    heads = ["enc MB/s", "dec MB/s", "sent kB", "enc ms", "dec ms", *(f"{mbit}M ms" for mbit in LINKS_MBIT)]
    print(f"{'codec':14}" + "".join(f"{head:>10}" for head in heads))
    for name in NAMES:
        print(row(name))


if __name__ == "__main__":
    main()
