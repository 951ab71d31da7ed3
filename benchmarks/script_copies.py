"""The CPU time that `shoal.share` adds to a step of a script's process, while it trains with friends.

    python benchmarks/script_copies.py     20 seconds

The script has the shapes of LoRA of rank 16 on Qwen3-8B, 175 MB in float32, and takes its steps on the CPU. This
program plays its worker: it sends the orders of streamed deltas, and of summed gradients, through the real files and
socket. All that Shoal does in the script between an order and its answer is timed. A GPU's transfers are not included.

Measured once, on one thread: 0.008 CPU seconds per step at a period of 16, as the mean of 128 steps including a first
of 0.48. Summed gradients take 0.031.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import time
from dataclasses import replace
from multiprocessing import Pipe
from pathlib import Path
from statistics import mean

import torch
from torch import nn

from shoal.api.sharing.orders import OrderFollower
from shoal.api.sharing.weights import TrainableWeights
from shoal.mixing.deltas.agreed import OVERLAP
from shoal.mixing.deltas.owners import piece_of
from shoal.shared_scripts import channel
from shoal.shared_scripts.messages import Answer, Order

LAYERS = 36
RANK = 16
WIDTHS = ((4096, 4096), (4096, 1024), (4096, 1024), (4096, 4096), (4096, 12288), (4096, 12288), (12288, 4096))
GRADIENT_STEPS = 4


class Link:
    """A script's `WorkerLink`, and the worker's end of it."""

    def __init__(self, folder: Path, size: int) -> None:
        self.vectors = channel.ChannelFolder(folder).vectors(size, create=True)
        self._own, self.worker = Pipe()

    def now(self) -> float:
        return time.process_time()

    def receive(self) -> Order | None:
        return Order(**json.loads(self._own.recv_bytes())) if self._own.poll() else None

    def send(self, answer: Answer, report: bytes = b"") -> None:
        channel.send(self._own, answer)  # pyright: ignore[reportArgumentType]


def adapter() -> nn.Module:
    shapes = [shape for inputs, outputs in WIDTHS for shape in ((RANK, inputs), (outputs, RANK))]
    return nn.ParameterList(torch.full(shape, 0.01) for _ in range(LAYERS) for shape in shapes)


def orders_of(size: int, period: int, steps: int) -> list[Order]:
    """With a `period` of 0, gradients are summed."""
    whole = [(0, size)]
    first = Order(kind="step", step=0, spans=[(0, 4)], batch=8, seed=0, member="a", members=2, loads=whole, due=whole)
    if not period:
        return [replace(first, step=step) for step in range(steps)]

    def piece(step: int) -> list[tuple[int, int]]:
        cut = piece_of(size, period, step)
        return [(cut.start, cut.stop)]

    return [
        replace(first, step=step, loads=piece(step - 1 - OVERLAP) if step else whole, due=piece(step), streams=True)
        for step in range(steps)
    ]


def seconds_per_step(follower: OrderFollower, link: Link, orders: list[Order]) -> list[float]:
    seconds = []
    for order in orders:
        channel.send(link.worker, order)  # pyright: ignore[reportArgumentType]
        began = time.process_time()
        assert follower.poll(order.step) and follower.begin(order.step) is not None
        follower.end(order.step, 1.0, b"")
        seconds.append(time.process_time() - began)
        link.worker.recv_bytes()
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--period", type=int, default=16)
    parser.add_argument("--steps", type=int, default=128)
    options = parser.parse_args()
    torch.set_num_threads(1)
    weights = TrainableWeights(adapter())
    with tempfile.TemporaryDirectory() as folder:
        link = Link(Path(folder), weights.size)
        follower = OrderFollower(link, weights, batch=8, is_shared=True)
        copy_s = follower.greeting(0, is_adaptive=True).answer.copy_s
        link.vectors.local.copy_(link.vectors.result)
        whole = seconds_per_step(follower, link, orders_of(weights.size, 0, GRADIENT_STEPS))
        pieces = seconds_per_step(follower, link, orders_of(weights.size, options.period, options.steps))
    print(f"{4 * weights.size / 1e6:.0f} MB; one copy takes {copy_s:.3f} CPU seconds")
    print(f"summed gradients: {mean(whole):.3f} CPU seconds per step")
    print(f"a period of {options.period}: {mean(pieces):.4f}, including the first step with {pieces[0]:.3f}")


if __name__ == "__main__":
    main()
