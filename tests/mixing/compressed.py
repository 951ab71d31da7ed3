"""Helpers for the tests of compressed algorithms: codecs on [n, D], mixing matrices, and comparing runs."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import pairwise

import numpy as np
import torch
from numpy.typing import NDArray

from mixing.harness import SHAPES, Array, Problem, Setting, Trained, owners_of, topology_of, train
from shoal.compress import parse
from shoal.simulation.virtual.faults import Delay, Jitter
from shoal.topology import matrix

BLOCK = 8
"""Elements that a parameter takes in its bucket, where it is padded to 64 bytes."""
CUTS = np.cumsum([0, *(int(np.prod(shape)) for shape in SHAPES.values())])
SLICES = [slice(a, b) for a, b in pairwise(CUTS)]
"""The elements of each parameter, and so of each of 3 buckets."""
HALVES = [slice(0, CUTS[1]), slice(CUTS[1], CUTS[-1])]
"""The elements of each of 2 buckets."""
STORM = {"fuzz": True, "network_seed": 1, "faults": [Delay(0.3, 1)], "jitter": Jitter(kind="exponential", spread=0.9)}


def occupied(bucket: slice) -> NDArray[np.bool_]:
    """Which elements of the padded bucket belong to parameters."""
    return np.concatenate(
        [np.arange(BLOCK) < s.stop - s.start for s in SLICES if bucket.start <= s.start < bucket.stop]
    )


def padded(part: Array, real: NDArray[np.bool_]) -> Array:
    vector = np.zeros(len(real))
    vector[real] = part
    return vector


def lossy(codec: str, buckets: Sequence[slice] = HALVES) -> Callable[[Array], Array]:
    """x [D], or each row of X [n, D], after encoding and decoding each padded bucket."""
    made = parse(codec)

    def of_block(part: Array, real: NDArray[np.bool_]) -> Array:
        vector = torch.from_numpy(padded(part, real))
        return made.decode(made.encode(vector), vector).numpy()[real]

    def of_row(x: Array) -> Array:
        return np.concatenate([of_block(x[s], occupied(s)) for s in buckets])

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


def assert_same_if_cut(problem: Problem, setting: Setting, cuts: Sequence[int], whole: Sequence[Array]) -> None:
    """A run that stops and resumes from its checkpoint at each of `cuts` has the bits of `whole`."""
    saved = None
    for first, stop in pairwise([0, *cuts, setting.steps]):
        part = train(problem, replace(setting, first=first, steps=stop - first, resume=saved))
        assert_same_bits(part.xs, whole[first : stop + 1])
        saved = part.saved


def assert_same_however_it_runs(problem: Problem, setting: Setting) -> Trained:
    """The run is bit-identical if it resumes from a checkpoint and then drains after every step, or suffers delays."""
    whole = train(problem, setting)
    first = train(problem, replace(setting, steps=3))
    rest = replace(setting, first=3, steps=setting.steps - 3, resume=first.saved, settle_each_step=True)
    assert_same_bits([*first.xs[:-1], *train(problem, rest).xs], whole.xs)
    assert_same_bits(train(problem, replace(setting, simulation=STORM)).xs, whole.xs)
    return whole


def state_of(run: Trained, name: str) -> Array:
    """The vector that every worker keeps under this name at the end, [n, D]."""
    rows = [[tensors[f"mixing.{name}/{p}"].double().numpy().reshape(-1) for p in SHAPES] for tensors, _ in run.saved]
    return np.stack([np.concatenate(row) for row in rows])


def grads(problem: Problem, t: int, X: Array) -> Array:
    """Every worker's gradient at its own parameters, [n, D]."""
    return np.stack([problem.gradient(t, i, x) for i, x in enumerate(X)])


def chunked(codec: str, n: int) -> Callable[[Array], Array]:
    """One bucket's padded vector after encoding and decoding it in n chunks."""
    made = parse(codec)

    def of(x: Array) -> Array:
        size = -(-len(x) // n)
        parts = [torch.from_numpy(x[k : k + size].copy()) for k in range(0, len(x), size)]
        return np.concatenate([made.decode(made.encode(part), part).numpy() for part in parts])

    return of


class DoubleSqueeze:
    """A reference two-hop sum of every bucket over workers, with both residuals."""

    def __init__(self, codec: str, n: int, feedback: bool, buckets: Sequence[slice] = HALVES) -> None:
        self.buckets = buckets
        self.C, self.n, self.feedback = chunked(codec, n), n, feedback
        self.worker = [np.zeros((n, len(occupied(s)))) for s in buckets]
        self.server = [np.zeros(len(occupied(s))) for s in buckets]

    def __call__(self, G: Array) -> Array:
        return np.concatenate([self.of(s, G[:, s]) for s in self.buckets])

    def of(self, s: slice, parts: Array) -> Array:
        """The sum of the bucket with elements `s`, from every worker's part [n, size]."""
        b, real = self.buckets.index(s), occupied(s)
        total = self.server[b].copy() if self.feedback else np.zeros(len(real))
        for i in range(self.n):
            wanted = padded(parts[i], real) + (self.worker[b][i] if self.feedback else 0.0)
            told = self.C(wanted)
            self.worker[b][i] = (wanted - told) * real
            total = total + told
        told = self.C(total)
        self.server[b] = (total - told) * real
        return told[real]
