"""Which codec on which link: the same everywhere, or the harder the slower the link."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace

from shoal.compress import rotated
from shoal.compress._protocol import Codec
from shoal.compress.none import Dense
from shoal.compress.top_k import Options, TopK, Values
from shoal.errors import UserError

Link = tuple[str, str]
"""Sender, receiver."""
Policy = Callable[[Mapping[Link, float], Mapping[Link, float]], dict[Link, Codec]]
"""From the seconds and the bytes of what every link carries, dense, to its codec."""


def uniform(codec: Codec, links: Iterable[Link]) -> dict[Link, Codec]:
    """`codec` on every link."""
    return dict.fromkeys(sorted(links), codec)


def adaptive_top_k(
    dense_s: Mapping[Link, float],
    factor: float,
    *,
    itemsize: int = 4,
    numel: int = 1 << 20,
    values: Values = "same",
) -> dict[Link, Codec]:
    """AdaTopK: compress a link only as far as it holds up the others.

    With R_e the seconds of link e when dense, link e sends factor · R_e / max R times fewer bytes: as many of the
    largest elements as this leaves room for, with their places. So every compressed link takes max R / factor seconds.
    A link that is as fast already, ``factor · R_e ≤ max R``, is dense: with a factor of 1, every link.

    Args:
        dense_s: link → R_e, seconds. Latency in it is compressed too in this model, and in no real network: leave it
            out where it counts.
        factor: how many times fewer bytes on the slowest link, at least 1.
        itemsize: bytes of a dense element.
        numel: elements of a typical message, which decide how wide an index is.
        values: how `top-k` sends values.

    Raises:
        UserError: `factor` is below 1, or a time is negative or not finite.

    Source: Tang et al., FusionLLM (2024): there link e keeps one element in max(1, 3 · factor · R_e / max R), a float32
    value and an 8-byte index being three times an element.
    """
    codec = TopK(Options(values=values))
    chosen: dict[Link, Codec] = {}
    for link, fewer in _ratios(dense_s, factor).items():
        share = codec.ratio_for(itemsize / fewer, numel, itemsize) if fewer > 1 else 1.0
        chosen[link] = TopK(Options(ratio=share, values=values)) if fewer > 1 else Dense()
    return chosen


def by_slowness(
    seconds: Mapping[Link, float], nbytes: Mapping[Link, float], *, factor: float, values: Values
) -> dict[Link, Codec]:
    """`adaptive_top_k` between the stages of a route.

    A gradient comes back at the elements that were sent, so the slower way decides for both.

    Args:
        nbytes: link → bytes of its dense messages; the most of them are a typical message.
    """
    return adaptive_top_k(_slower_way(seconds), factor, numel=int(max(nbytes.values(), default=4)) // 4, values=values)


def adaptive_rotated(
    seconds: Mapping[Link, float], nbytes: Mapping[Link, float], *, factor: float
) -> dict[Link, Codec]:
    """`by_slowness` for pretrained models: a link reaches its ratio, relative to float32, by fewer bits per element
    instead of fewer elements. No link gets fewer than 4 bits."""

    def codec(fewer: float) -> Codec:
        bits = 8 if fewer <= 32 / 8 else 6 if fewer <= 32 / 6 else 4
        return rotated.Rotated(rotated.Options(bits=bits)) if fewer > 1 else Dense()

    return {link: codec(fewer) for link, fewer in _ratios(_slower_way(seconds), factor).items()}


def _slower_way(seconds: Mapping[Link, float]) -> dict[Link, float]:
    return {(src, dst): max(s, seconds.get((dst, src), 0.0)) for (src, dst), s in seconds.items()}


def _ratios(dense_s: Mapping[Link, float], factor: float) -> dict[Link, float]:
    """Link → factor · R_e / max R. Errors as for `adaptive_top_k`."""
    if not (math.isfinite(factor) and factor >= 1):
        raise UserError("not a compression ratio", key="compress.factor", value=factor, hint="write a number from 1 up")
    for link, seconds in dense_s.items():
        if not (math.isfinite(seconds) and seconds >= 0):
            raise UserError(f"link {'>'.join(link)} cannot take this many seconds", value=seconds)
    slowest = max(dense_s.values(), default=0.0)
    return {link: factor * (dense_s[link] / slowest) if slowest else 1.0 for link in sorted(dense_s)}


def values_of(options: Mapping[str, object]) -> Values:
    """How a job's top-k sends values, of a job's validated options by seam."""
    chosen = options.get("compress")
    return chosen.values if isinstance(chosen, Options) else "same"


@dataclass(frozen=True, slots=True, kw_only=True)
class Reestimate:
    """How slow the links have proved to be: R_e for `adaptive_top_k` while running.

    A state without a clock: `observe` makes the next one of a measurement. Of each link it keeps an exponentially
    weighted mean of seconds per byte, so that a measurement n measurements ago counts ``weight · (1 − weight)^n``.

    Args:
        nbytes: link → bytes that a dense message has there.
        seconds_per_byte: link → the mean so far.
        weight: of a new measurement, in (0, 1]. Raise it if codecs lag behind the network, lower it if they flutter.
    """

    nbytes: Mapping[Link, float]
    seconds_per_byte: Mapping[Link, float]
    weight: float = 0.1

    @classmethod
    def start(cls, dense_s: Mapping[Link, float], nbytes: Mapping[Link, float], *, weight: float = 0.1) -> Reestimate:
        """From what was estimated before the run: the seconds that `nbytes`, more than 0, take on every link."""
        if not 0 < weight <= 1:
            raise ValueError(f"a weight of {weight} is not in (0, 1]")
        rates = {link: dense_s[link] / nbytes[link] for link in sorted(dense_s)}
        return cls(nbytes=dict(nbytes), seconds_per_byte=rates, weight=weight)

    def observe(self, link: Link, nbytes: float, seconds: float) -> Reestimate:
        """The state after a message of `nbytes`, as sent, took `seconds`.

        Raises:
            ValueError: the link is unknown, or these are no measurement.
        """
        if link not in self.seconds_per_byte:
            raise ValueError(f"no link {'>'.join(link)} in this plan")
        if not (0 < nbytes < math.inf and 0 <= seconds < math.inf):
            raise ValueError(f"{nbytes} bytes in {seconds} s is no measurement")
        old = self.seconds_per_byte[link]
        new = old + self.weight * (seconds / nbytes - old)
        return replace(self, seconds_per_byte={**self.seconds_per_byte, link: new})

    def dense_s(self) -> dict[Link, float]:
        """Link → R_e, the seconds of a dense message."""
        return {link: rate * self.nbytes[link] for link, rate in self.seconds_per_byte.items()}
