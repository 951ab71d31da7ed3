"""What streamed deltas send: signs with a magnitude per block.

A vector is coded as one row of bytes per block: its signs, and then its magnitude. Any range of rows is thus the code
of a chunk. Rows are kept on the host, where their magnitudes can be read without waiting for the device.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor
from torch.nn import functional as F

from shoal.compress.sign import Options, Sign
from shoal.core.world import Message, Payload, dense
from shoal.devices.gpu import to_device
from shoal.errors import BadMessage
from shoal.mixing.deltas.flat_range import FlatRange

BLOCK = 512
SIGNS = Sign(Options(block=BLOCK))
SIGN_BYTES = BLOCK // 8
MOST_FRAMES = 16
"""A long message travels in several frames, because one that has begun cannot be withdrawn from a stalled link."""
BATCH_ELEMENTS = 1 << 24
"""Messages are decoded together up to this size."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Signs:
    """A machine's delta or an owner's update.

    Args:
        samples: per step, of the machines whose work it holds. Without any, the `rows` mean nothing and are not sent.
        behind: the most steps by which one of its senders had yet to reach the round.
        usual: of an update, the usual size of the deltas in it.
    """

    rows: Tensor
    samples: int
    behind: int = 0
    usual: float = 0.0

    def chunk(self, cut: slice) -> Signs:
        """For the elements `cut`, which begin with a block."""
        return replace(self, rows=rows_of(self.rows, cut))

    def without(self, cuts: Sequence[slice]) -> Signs:
        """A copy in which these chunks are zero."""
        copy = replace(self, rows=self.rows.clone())
        for cut in cuts:
            copy.chunk(cut).rows.zero_()
        return copy

    def frames(self, frame_bytes: int) -> Sequence[Tensor]:
        count = min(MOST_FRAMES, len(self.rows), self.rows.numel() // frame_bytes)
        return self.rows.tensor_split(count) if count > 1 else [self.rows]

    def bodies(self, frame_bytes: int) -> list[Payload]:
        """The messages that carry it, in their order. The first has the numbers in place of a codec's name."""
        header = f"{self.samples} {self.behind} {self.usual:g}"
        if not self.samples:
            return [Payload((), 0, header)]
        first, *others = map(dense, self.frames(frame_bytes))
        return [replace(first, codec=header), *others]

    @classmethod
    def announced(cls, first: Message, rows: Tensor) -> Signs:
        """Those whose `first` message has arrived, with `rows` yet to be filled.

        Raises:
            BadMessage: its numbers are not readable.
        """
        try:
            samples, behind, usual = first.body.codec.split()
            signs = cls(rows=rows, samples=int(samples), behind=int(behind), usual=float(usual))
        except ValueError:
            signs = None
        if signs is None or not (0 <= signs.samples < 10**9 and signs.behind >= 0 and 0 <= signs.usual < math.inf):
            raise BadMessage(first.source, first.tag.step, f"{first.tag.kind}: not readable")
        return signs


@dataclass(frozen=True, slots=True)
class Sum:
    """A vector that is not decoded yet: the weights and the rows of its terms."""

    terms: Sequence[tuple[float, Tensor]]

    def part(self, cut: slice, span: FlatRange) -> Tensor:
        """The elements `cut`, which are those of `span`."""
        terms = [(weight, rows_of(rows, cut)) for weight, rows in self.terms]
        return decode(terms, span) if len(terms) == 1 else weighted_sum(terms, span)


def rows_of(rows: Tensor, cut: slice) -> Tensor:
    """The code of the elements `cut`, which begin with a block."""
    return rows[cut.start // BLOCK : count_rows(cut.stop)]


def joined(parts: Sequence[tuple[float, Tensor]], span: FlatRange) -> Tensor:
    """These rows laid end to end, each multiplied by its factor."""
    rows = torch.cat([each for _, each in parts])
    if any(factor != 1 for factor, _ in parts):
        rows[:, SIGN_BYTES:] = _scales(parts, span).view(torch.uint8).view(len(rows), -1)
    return rows


def count_rows(numel: int) -> int:
    return -(-numel // BLOCK)


def empty_rows(span: FlatRange, *, numeric: bool) -> Tensor:
    shape = count_rows(span.numel), SIGN_BYTES + span.dtype.itemsize
    return torch.empty(shape, dtype=torch.uint8, device="cpu" if numeric else "meta")


def encode(values: Tensor) -> Tensor:
    """The rows of a vector. This waits for its device."""
    bits, magnitudes = SIGNS.pack(values, None)
    signs = F.pad(bits, (0, -len(bits) % SIGN_BYTES)).view(-1, SIGN_BYTES)
    return torch.cat([signs, magnitudes.view(torch.uint8).view(len(signs), -1)], 1).cpu()


def encode_slabs(span: FlatRange, rows_for: Callable[[slice, FlatRange], Tensor]) -> Tensor:
    """The rows of `span`, from those that ``rows_for(cut, slab)`` gives for each of its slabs."""
    parts = [rows_for(cut, slab) for cut, slab in span.slabs()]
    return parts[0] if len(parts) == 1 else torch.cat(parts)


def magnitudes_of(rows: Tensor, span: FlatRange) -> Tensor:
    return rows[:, SIGN_BYTES:].flatten().clone().view(span.dtype)


def decode(parts: Sequence[tuple[float, Tensor]], span: FlatRange) -> Tensor:
    """The vector of `span` that is these rows laid end to end, each multiplied by its factor."""
    return _decoded(parts, span)[: span.numel]


def weighted_sum(terms: Sequence[tuple[float, Tensor]], span: FlatRange) -> Tensor:
    """Of the vectors of `span` with these weights and rows. All devices give the same bits: each term is exact, and
    they are added in their order."""
    total = torch.zeros(span.numel, dtype=span.dtype, device=span.device)
    size = max(1, BATCH_ELEMENTS // span.numel)
    for start in range(0, len(terms), size):
        batch = terms[start : start + size]
        for term in _decoded(batch, span).view(len(batch), -1):
            total.add_(term[: span.numel])
    return total


def _decoded(parts: Sequence[tuple[float, Tensor]], span: FlatRange) -> Tensor:
    """In whole blocks. A factor of 0 gives zeros, whatever the rows hold."""
    bits = torch.cat([rows[:, :SIGN_BYTES] for _, rows in parts]).flatten()
    on_device = to_device(bits, span.device), to_device(_scales(parts, span), span.device)
    return SIGNS.unpack(on_device, 8 * len(bits), span.dtype)


def _scales(parts: Sequence[tuple[float, Tensor]], span: FlatRange) -> Tensor:
    scales = [(factor, magnitudes_of(rows, span)) for factor, rows in parts]
    return torch.cat([each.mul_(factor) if factor else each.zero_() for factor, each in scales])
