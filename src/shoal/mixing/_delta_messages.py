"""What streamed deltas send: signs with a magnitude per block.

A vector is coded as one row of bytes per block: its signs, and then its magnitude. Any range of rows is thus the code
of a chunk. Rows are kept on the host, where their magnitudes can be read without waiting for the device.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor
from torch.nn import functional as F

from shoal.compress.sign import Options, Sign
from shoal.core.world import Message, Payload, dense
from shoal.errors import BadMessage
from shoal.mixing._flat import FlatRange
from shoal.utils.gpu import to_device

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
        return replace(self, rows=self.rows[cut.start // BLOCK : count_rows(cut.stop)])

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
    scales = [magnitudes_of(rows, span) for _, rows in parts]
    scales = [each.mul_(factor) if factor else each.zero_() for (factor, _), each in zip(parts, scales, strict=True)]
    on_device = to_device(bits, span.device), to_device(torch.cat(scales), span.device)
    return SIGNS.unpack(on_device, 8 * len(bits), span.dtype)
