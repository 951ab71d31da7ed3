"""What others send is judged before it is averaged: whose cannot be used is left out, and named.

A mixing that reads contributions one by one has its `Guard` average them. It is on in an open run, where nobody vouches
for the others, and wherever the job names a mean of its own. Off, contributions are taken as they are, and one that
cannot be used ends the run.

Left out is who sends another shape or codec, an element that is not finite, or a vector that is far too long:

* a neighbour's parameters are measured by my own;
* a share in a common mean by the median of all, as SparseLoCo's makers do. Who has done more work than the median may
  have moved further. Of two shares none is the longer by a median, so this takes three.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Mapping
from statistics import median
from typing import Annotated

import torch
from pydantic import AfterValidator, Field
from torch import Tensor

from shoal.core.world import Peer, World
from shoal.errors import BadMessage
from shoal.mixing._robust import centred_clipping, length, trimmed_mean
from shoal.utils import registry, schema
from shoal.utils.finite import finite
from shoal.utils.units import WrongValueError

EXPLODED = 10.0
"""Times as long as usual that no honest vector is. Workers' parameters differ by percents; what they have moved in a
round differs by as much as their numbers of steps do."""
SMALL = 0.01
"""Root mean square of parameters that may just have grown from zero, as biases do: my own say nothing then."""
MEANS = {"plain": None, "guarded": None, "centred-clipping": None, "trimmed-mean": 0.2}
"""Name → its number where none is given."""


Read = Callable[[], Tensor]
"""Gives the vector of a message, or raises `BadMessage`."""


def _known(text: str) -> str:
    name, slash, number = text.partition("/")
    if name not in MEANS:
        raise WrongValueError("there is no such mean", schema.nearest(name, list(MEANS)))
    if not slash:
        return text
    examples = {"centred-clipping": "centred-clipping/0.5", "trimmed-mean": "trimmed-mean/0.2"}
    if name not in examples:
        raise WrongValueError(f"{name} has no number", f'write "{name}"')
    try:
        fits = 0.0 < float(number) < (0.5 if name == "trimmed-mean" else math.inf)
    except ValueError:
        fits = False
    if not fits:
        what = "a share below a half" if name == "trimmed-mean" else "a length"
        raise WrongValueError(f"the number of {name} is {what}", f'write e.g. "{examples[name]}"')
    return text


class GuardOptions(registry.Options):
    """Options of a mixing that reads what each worker sends."""

    mean: Annotated[str, AfterValidator(_known)] = Field(
        default="plain",
        description='How what workers send is averaged: "guarded" leaves out what cannot be right and names its sender'
        ' (an open run always does). Write "centred-clipping" or "trimmed-mean/0.2" if up to a fifth of them may lie.',
    )


class Guard:
    """All but `flush` is called inside computations.

    Args:
        mean: as `GuardOptions` has it.
        tell: told whose contribution is left out, at which step and why.
    """

    def __init__(self, world: World, mean: str, tell: Callable[[Peer, int, str], None]) -> None:
        self._world, self._tell = world, tell
        self._name, _, number = mean.partition("/")
        self._number = float(number) if number else MEANS[self._name]
        self.on = mean != "plain" or (world is not None and world.open)
        self.robust = self._name in ("centred-clipping", "trimmed-mean")
        """The job asks for more than a sum: no sum may be made on the way."""
        self._found: deque[tuple[Peer, int, str]] = deque()

    def near(self, t: int, own: Tensor, others: Mapping[Peer, Read]) -> dict[Peer, Tensor]:
        """The parameters of `others` that can be averaged with `own`, in the order of peers."""
        usual = max(length(own), SMALL * math.sqrt(own.numel()))
        found = self._read(t, others)
        return self._judge(t, found, {peer: length(x) for peer, x in found.items()}, dict.fromkeys(found, usual))

    def row(self, own: Tensor, others: Mapping[Peer, Tensor], weights: Mapping[Peer, float]) -> Tensor:
        """The robust mean of `own` and others' parameters, weighted by my row of W."""
        if self._name == "trimmed-mean":
            return self._mean({self._world.me: own, **others}, weights, own)
        share = sum(weights[peer] for peer in others)
        return torch.lerp(own, self._mean(others, weights, own), share) if share else own.clone()

    def mean(self, t: int, all_: Mapping[Peer, Read], weights: Mapping[Peer, float], *, centre: Tensor) -> Tensor:
        """The weighted mean of what all brought: the same, to the bit, for all who got the same.

        In a robust mean nobody counts for more than the median: who lies may lie about its work, too.

        Args:
            centre: where it should be, the same for all: the mean of the round before, or zero. It is the mean of none.
        """
        good = self.usable(t, all_, weights)
        if self.robust and good:
            most = median(weights[peer] for peer in good)
            weights = {peer: min(weights[peer], most) for peer in good}
        if not any(weights[peer] for peer in good):
            return centre.clone()
        return self._mean(good, weights, centre)

    def usable(self, t: int, all_: Mapping[Peer, Read], weights: Mapping[Peer, float]) -> dict[Peer, Tensor]:
        """Of what all brought to a common mean, in the order of peers: what can be averaged."""
        found = self._read(t, all_)
        lengths = {peer: length(x) for peer, x in found.items()}
        usual = median([lengths[peer] for peer in found if math.isfinite(lengths[peer])] or [0.0])
        work = median([weights[peer] for peer in found] or [0.0])
        most = {p: usual * max(1.0, weights[p] / work) if usual and work else math.inf for p in found}
        return self._judge(t, found, lengths, most)

    def finite(self, t: int, all_: Mapping[Peer, Read]) -> dict[Peer, Tensor]:
        """The same of parts of a sum, whose lengths say nothing: they grow with the samples behind them."""
        found = self._read(t, all_)
        lengths = {peer: 0.0 if finite(x) else math.inf for peer, x in found.items()}
        return self._judge(t, found, lengths, dict.fromkeys(found, 0.0))

    def refuse(self, peer: Peer, t: int, why: str) -> None:
        """What `peer` brings to step `t` is left out."""
        self._found.append((peer, t, why))

    def flush(self) -> None:
        """Tell what computations have found. They may have threads of their own; this is for the loop's."""
        while self._found:
            self._tell(*self._found.popleft())

    def _read(self, t: int, reads: Mapping[Peer, Read]) -> dict[Peer, Tensor]:
        found: dict[Peer, Tensor] = {}
        for peer in sorted(reads):
            try:
                found[peer] = reads[peer]()
            except BadMessage as error:
                self.refuse(peer, t, error.why)
        return found

    def _judge(
        self, t: int, found: Mapping[Peer, Tensor], lengths: Mapping[Peer, float], usual: Mapping[Peer, float]
    ) -> dict[Peer, Tensor]:
        good: dict[Peer, Tensor] = {}
        for peer, x in found.items():
            if math.isfinite(lengths[peer]) and lengths[peer] <= EXPLODED * usual[peer]:
                good[peer] = x
            elif bool(x.isfinite().all()):
                why = f"{lengths[peer] / usual[peer]:.3g} times as long as it should be"
                self.refuse(peer, t, why)
            else:
                self.refuse(peer, t, "not finite")
        return good

    def _mean(self, found: Mapping[Peer, Tensor], weights: Mapping[Peer, float], centre: Tensor) -> Tensor:
        peers = sorted(found)
        xs, shares = [found[peer] for peer in peers], [weights[peer] for peer in peers]
        if self._name == "trimmed-mean":
            assert self._number is not None
            return trimmed_mean(xs, shares, self._number)
        if self._name == "centred-clipping":
            return centred_clipping(xs, shares, centre, self._number)
        total = torch.zeros_like(xs[0])
        for x, share in zip(xs, shares, strict=True):
            total.add_(x, alpha=share)
        return total.div_(sum(shares))
