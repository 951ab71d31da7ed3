"""Pins programs to cores, and samples the speed of those. Linux only.

The cores of a virtual machine change their speed with the load of its neighbours, so two times can be compared only
together with the speed of the cores meanwhile.
"""

from __future__ import annotations

import os
import statistics
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

import torch

SIZE = 384
INTERVAL_S = 1.0


@dataclass
class Speeds:
    """`samples` are FLOP/s of a matrix product."""

    samples: list[float] = field(default_factory=list)

    def mean(self) -> float:
        return statistics.harmonic_mean(self.samples)


def pinned(numbers: Iterable[int], *program: str) -> list[str]:
    """`program` on these of the available cores."""
    cores = sorted(os.sched_getaffinity(0))
    return ["taskset", "-c", ",".join(str(cores[number]) for number in numbers), *program]


@contextmanager
def speeds(count: int) -> Iterator[Speeds]:
    """Samples the first `count` cores in turn. A sample takes about 4 ms."""
    found = Speeds()
    over = threading.Event()

    def sample() -> None:
        torch.set_num_threads(1)
        matrix = torch.ones(SIZE, SIZE)
        cores = sorted(os.sched_getaffinity(0))[:count]
        while not over.wait(INTERVAL_S):
            os.sched_setaffinity(0, [cores[len(found.samples) % count]])  # of this thread alone
            product = matrix @ matrix
            began = time.thread_time()
            torch.mm(matrix, matrix, out=product)
            found.samples.append(2 * SIZE**3 / (time.thread_time() - began))

    thread = threading.Thread(target=sample, daemon=True)
    thread.start()
    try:
        yield found
    finally:
        over.set()
        thread.join()
