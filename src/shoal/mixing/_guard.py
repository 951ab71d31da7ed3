"""Validates workers' contributions before they are averaged; unusable ones are excluded and reported.

The `Guard` is on in an elastic run, where peers are not trusted, and whenever the job sets `mean`. If it is off,
contributions are averaged as they are, and an unusable one ends the run.

A contribution is excluded if it has the wrong shape or codec, a non-finite element, or far too large a norm:

* a neighbour's parameters are compared with this worker's own;
* a contribution to a global mean is compared with the median norm, as SparseLoCo's authors do, allowing more for a
  worker that did more than the median work. A median needs three contributions to single one out.

Sources: Karimireddy, He and Jaggi, "Learning from History for Byzantine Robust Optimization", ICML 2021 (centred
clipping); Yin, Chen, Ramchandran and Bartlett, "Byzantine-Robust Distributed Learning: Towards Optimal Statistical
Rates", ICML 2018 (the trimmed mean).
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from statistics import median
from typing import Annotated

import torch
from pydantic import AfterValidator, Field
from torch import Tensor

from shoal.core.world import Peer, World
from shoal.errors import BadMessage
from shoal.tensors.finite import finite
from shoal.utils import registry, schema
from shoal.utils.units import WrongValueError

EXPLODED = 10.0
"""A norm above this multiple of the expected one is rejected. Replicas' parameters differ by a few percent, and their
deltas in a round by the ratio of their step counts."""
SMALL = 0.01
"""Floor on the expected root mean square of parameters, for those that start at zero, such as biases."""
MEANS = {"plain": None, "guarded": None, "centred-clipping": None, "trimmed-mean": 0.2}
"""Name → default parameter."""


Read = Callable[[], Tensor]
"""Returns the vector of a message, or raises `BadMessage`."""


def _checked_mean(text: str) -> str:
    name, slash, number = text.partition("/")
    if name not in MEANS:
        raise WrongValueError("there is no such mean", schema.nearest(name, list(MEANS)))
    if not slash:
        return text
    examples = {"centred-clipping": "centred-clipping/0.5", "trimmed-mean": "trimmed-mean/0.2"}
    if name not in examples:
        raise WrongValueError(f"{name} takes no number", f'write "{name}"')
    try:
        fits = 0.0 < float(number) < (0.5 if name == "trimmed-mean" else math.inf)
    except ValueError:
        fits = False
    if not fits:
        what = "a fraction between 0 and 0.5" if name == "trimmed-mean" else "a positive radius"
        raise WrongValueError(f"the number after {name} must be {what}", f'write e.g. "{examples[name]}"')
    return text


class GuardOptions(registry.Options):
    """Options of an algorithm that reads contributions individually."""

    mean: Annotated[str, AfterValidator(_checked_mean)] = Field(
        default="plain",
        description='How contributions are averaged: "plain", "guarded", "centred-clipping[/RADIUS]" or'
        ' "trimmed-mean/SHARE". See "Robust aggregation" in docs/reference/mixing.md.',
    )


class Guard:
    """Checks and averages the contributions of other workers. Call every method except `flush` inside a computation.

    Args:
        mean: see `GuardOptions`.
        report: called with the peer, step and reason for each excluded contribution.
    """

    def __init__(self, world: World, mean: str, report: Callable[[Peer, int, str], None]) -> None:
        self._world = world
        self._report = report
        self._name, _, number = mean.partition("/")
        self._number = float(number) if number else MEANS[self._name]
        self.on = mean != "plain" or (world is not None and world.open)
        self.robust = self._name in ("centred-clipping", "trimmed-mean")
        """Whether the mean needs individual contributions, which rules out summing them in transit."""
        self._exclusions: deque[tuple[Peer, int, str]] = deque()

    def near(self, t: int, own: Tensor, others: Mapping[Peer, Read]) -> dict[Peer, Tensor]:
        """The parameters of `others` that are finite and not far larger than `own`, in peer order."""
        usual = max(length(own), SMALL * math.sqrt(own.numel()))
        vectors = self._read(t, others)
        return self._filter_by_norm(
            t, vectors, {peer: length(x) for peer, x in vectors.items()}, dict.fromkeys(vectors, usual)
        )

    def row(self, own: Tensor, others: Mapping[Peer, Tensor], weights: Mapping[Peer, float]) -> Tensor:
        """The robust mean of `own` and `others`, weighted by this worker's row of W."""
        if self._name == "trimmed-mean":
            return self._mean({self._world.me: own, **others}, weights, own)
        share = sum(weights[peer] for peer in others)
        return torch.lerp(own, self._mean(others, weights, own), share) if share else own.clone()

    def mean(self, t: int, all_: Mapping[Peer, Read], weights: Mapping[Peer, float], *, centre: Tensor) -> Tensor:
        """The weighted mean of the usable contributions; bit-identical on all peers that received the same.

        A robust mean caps weights at their median, because a Byzantine worker can also overstate its work.

        Args:
            centre: the previous mean or zero, equal on all peers. Returned if nothing is usable.
        """
        good = self.usable(t, all_, weights)
        if self.robust and good:
            most = median(weights[peer] for peer in good)
            weights = {peer: min(weights[peer], most) for peer in good}
        if not any(weights[peer] for peer in good):
            return centre.clone()
        return self._mean(good, weights, centre)

    def usable(self, t: int, all_: Mapping[Peer, Read], weights: Mapping[Peer, float]) -> dict[Peer, Tensor]:
        """The usable contributions to a global mean, in peer order."""
        vectors = self._read(t, all_)
        lengths = {peer: length(x) for peer, x in vectors.items()}
        usual = median([lengths[peer] for peer in vectors if math.isfinite(lengths[peer])] or [0.0])
        work = median([weights[peer] for peer in vectors] or [0.0])
        most = {p: usual * max(1.0, weights[p] / work) if usual and work else math.inf for p in vectors}
        return self._filter_by_norm(t, vectors, lengths, most)

    def finite(self, t: int, all_: Mapping[Peer, Read]) -> dict[Peer, Tensor]:
        """`usable` without the norm check, for terms of a sum, whose norms grow with their sample counts."""
        vectors = self._read(t, all_)
        lengths = {peer: 0.0 if finite(x) else math.inf for peer, x in vectors.items()}
        return self._filter_by_norm(t, vectors, lengths, dict.fromkeys(vectors, 0.0))

    def refuse(self, peer: Peer, t: int, why: str) -> None:
        """Record that the contribution of `peer` to step `t` is excluded."""
        self._exclusions.append((peer, t, why))

    def flush(self) -> None:
        """Report the recorded exclusions. Call it on the event loop; computations may run in other threads."""
        while self._exclusions:
            self._report(*self._exclusions.popleft())

    def _read(self, t: int, reads: Mapping[Peer, Read]) -> dict[Peer, Tensor]:
        vectors: dict[Peer, Tensor] = {}
        for peer in sorted(reads):
            try:
                vectors[peer] = reads[peer]()
            except BadMessage as error:
                self.refuse(peer, t, error.why)
        return vectors

    def _filter_by_norm(
        self, t: int, vectors: Mapping[Peer, Tensor], lengths: Mapping[Peer, float], usual: Mapping[Peer, float]
    ) -> dict[Peer, Tensor]:
        good: dict[Peer, Tensor] = {}
        for peer, x in vectors.items():
            if math.isfinite(lengths[peer]) and lengths[peer] <= EXPLODED * usual[peer]:
                good[peer] = x
            elif bool(x.isfinite().all()):
                why = f"its norm is {lengths[peer] / usual[peer]:.3g} times the expected one"
                self.refuse(peer, t, why)
            else:
                self.refuse(peer, t, "not finite")
        return good

    def _mean(self, vectors: Mapping[Peer, Tensor], weights: Mapping[Peer, float], centre: Tensor) -> Tensor:
        peers = sorted(vectors)
        xs = [vectors[peer] for peer in peers]
        shares = [weights[peer] for peer in peers]
        if self._name == "trimmed-mean":
            assert self._number is not None
            return trimmed_mean(xs, shares, self._number)
        if self._name == "centred-clipping":
            return centred_clipping(xs, shares, centre, self._number)
        total = torch.zeros_like(xs[0])
        for x, share in zip(xs, shares, strict=True):
            total.add_(x, alpha=share)
        return total.div_(sum(shares))


def length(x: Tensor) -> float:
    """The L2 norm, in at least float32; non-finite if an element is, or if the squares overflow."""
    return float(torch.linalg.vector_norm(x, dtype=torch.promote_types(x.dtype, torch.float32)))


def centred_clipping(
    xs: Sequence[Tensor], weights: Sequence[float], centre: Tensor, radius: float | None = None
) -> Tensor:
    """``c + sum_j w_j (x_j - c) min(1, radius / |x_j - c|)``, with the weights normalised.

    Args:
        centre: a trusted nearby point, such as the previous mean or the worker's own parameters.
        radius: the clipping distance; by default the median distance.
    """
    away = [x.to(centre.dtype) - centre for x in xs]
    distances = [length(d) for d in away]
    radius = median(distances) if radius is None else radius
    mean = centre.clone()
    total = sum(weights)
    for d, distance, weight in zip(away, distances, weights, strict=True):
        mean.add_(d, alpha=weight / total * min(1.0, radius / distance if distance else 1.0))
    return mean


def trimmed_mean(xs: Sequence[Tensor], weights: Sequence[float], share: float) -> Tensor:
    """The elementwise mean without the ``b = ceil(share n)`` largest and b smallest values; the middle one or two
    always remain."""
    values, order = torch.stack(tuple(xs)).sort(dim=0, stable=True)
    b = min(math.ceil(share * len(xs) - 1e-9), (len(xs) - 1) // 2)
    kept = slice(b, len(xs) - b)
    weight = torch.tensor(weights, dtype=values.dtype, device=values.device)[order[kept]]
    return (values[kept] * weight).sum(0) / weight.sum(0)
