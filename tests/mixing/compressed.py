"""Helpers for the tests of compressed algorithms: codecs on [n, D], mixing matrices, and comparing runs."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import pairwise

import numpy as np
import torch

from mixing.harness import SHAPES, Array, Problem, Setting, Trained, owners_of, topology_of, train
from shoal.compress import parse
from shoal.simulation.virtual.faults import Delay, Jitter
from shoal.topology import matrix

BLOCK = 8
"""Elements per bucket: each parameter is one bucket (bucket_bytes = 1), padded to 64 bytes."""
CUTS = np.cumsum([0, *(int(np.prod(shape)) for shape in SHAPES.values())])
SLICES = [slice(a, b) for a, b in pairwise(CUTS)]


def lossy(codec: str) -> Callable[[Array], Array]:
    """x [D], or each row of X [n, D], after encoding and decoding each parameter as a padded bucket."""
    made = parse(codec)

    def of_block(part: Array) -> Array:
        padded = torch.zeros(BLOCK, dtype=torch.float64)
        padded[: len(part)] = torch.from_numpy(part)
        return made.decode(made.encode(padded), padded)[: len(part)].numpy()

    def of_row(x: Array) -> Array:
        return np.concatenate([of_block(x[s].copy()) for s in SLICES])

    return lambda X: of_row(X) if X.ndim == 1 else np.stack([of_row(x) for x in X])


def weights_of_step(setting: Setting, n: int) -> Callable[[int], Array]:
    """t → W(t), [n, n]."""
    owners, topology = owners_of(n, setting.island_size), topology_of(setting)
    assert topology is not None
    return lambda t: matrix(topology, owners.peers, owners.island, t)


def assert_close(got: Sequence[Array], want: Sequence[Array], tolerance: float = 1e-12) -> None:
    assert len(got) == len(want)
    for a, b in zip(got, want, strict=True):
        np.testing.assert_allclose(a, np.broadcast_to(b, a.shape), rtol=0, atol=tolerance)


def assert_same_bits(got: Sequence[Array], want: Sequence[Array]) -> None:
    assert len(got) == len(want)
    assert all(np.array_equal(a, b) for a, b in zip(got, want, strict=True))


def assert_same_however_it_runs(problem: Problem, setting: Setting) -> None:
    """The run is bit-identical if it drains after every step, resumes from a checkpoint, or suffers random delays."""
    whole = train(problem, setting).xs
    assert_same_bits(train(problem, replace(setting, settle_each_step=True)).xs, whole)
    first = train(problem, replace(setting, steps=3))
    rest = train(problem, replace(setting, first=3, steps=setting.steps - 3, resume=first.saved)).xs
    assert_same_bits([*first.xs[:-1], *rest], whole)
    storm = {"fuzz": True, "faults": [Delay(0.3, 1)], "jitter": Jitter(kind="exponential", spread=0.9)}
    assert_same_bits(train(problem, replace(setting, simulation=storm)).xs, whole)


def state_of(run: Trained, name: str) -> Array:
    """The vector that every worker keeps under this name at the end, [n, D]."""
    rows = [[tensors[f"mixing.{name}/{p}"].double().numpy().reshape(-1) for p in SHAPES] for tensors, _ in run.saved]
    return np.stack([np.concatenate(row) for row in rows])


def grads(problem: Problem, t: int, X: Array) -> Array:
    """Every worker's gradient at its own parameters, [n, D]."""
    return np.stack([problem.gradient(t, i, x) for i, x in enumerate(X)])


def chunked(codec: str, n: int) -> Callable[[Array], Array]:
    """One bucket's padded vector after encoding and decoding it in n chunks."""
    made, size = parse(codec), -(-BLOCK // n)

    def of(x: Array) -> Array:
        parts = [torch.from_numpy(x[k : k + size].copy()) for k in range(0, BLOCK, size)]
        return np.concatenate([made.decode(made.encode(part), part).numpy() for part in parts])

    return of


def padded(x: Array) -> list[Array]:
    return [np.concatenate([x[s], np.zeros(BLOCK - len(x[s]))]) for s in SLICES]


class DoubleSqueeze:
    """A reference two-hop sum of every bucket over workers, with both residuals."""

    def __init__(self, codec: str, n: int, feedback: bool) -> None:
        self.C, self.n, self.feedback = chunked(codec, n), n, feedback
        self.worker = np.zeros((n, len(SLICES), BLOCK))
        self.server = np.zeros((len(SLICES), BLOCK))

    def __call__(self, G: Array) -> Array:
        return np.concatenate([self.of(s, G[:, s]) for s in SLICES])

    def of(self, s: slice, parts: Array) -> Array:
        """The sum of the bucket with elements `s`, from every worker's part [n, size]."""
        b, size = SLICES.index(s), s.stop - s.start
        real = np.arange(BLOCK) < size
        total = self.server[b].copy() if self.feedback else np.zeros(BLOCK)
        for i in range(self.n):
            wanted = np.pad(parts[i], (0, BLOCK - size)) + (self.worker[i, b] if self.feedback else 0.0)
            told = self.C(wanted)
            self.worker[i, b] = (wanted - told) * real
            total = total + told
        told = self.C(total)
        self.server[b] = (total - told) * real
        return told[:size]
