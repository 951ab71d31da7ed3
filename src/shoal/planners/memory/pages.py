"""Split a segment's parameters into pages, the units of offloading."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from torch import nn

from shoal.core.graph.layers import repeated
from shoal.core.plan import BlockSpec, Page
from shoal.memory import is_large


def pages_of(
    model: nn.Module, blocks: Sequence[BlockSpec], *, saved_bytes: float, wanted: Collection[str] | None = None
) -> tuple[Page, ...]:
    """One page per bucket and per large frozen parameter, in model order.

    Compute and saved activations are assumed to be proportional to the number of elements.

    Args:
        saved_bytes: activations that the whole segment saves per sample.
        wanted: the segment's parameter names; None for the whole model.
    """
    block_of = {piece.name: block.name for block in blocks for piece in block.slices}
    sizes: dict[str, list[float]] = {}
    repeats = {id(p): n for n, part in enumerate(repeated(model)) for p in part.parameters()}
    units: dict[str, int | None] = {}
    for name, p in model.named_parameters():
        if name in block_of or (not p.requires_grad and is_large(p) and (wanted is None or name in wanted)):
            page = block_of.get(name, name)
            units.setdefault(page, repeats.get(id(p)) if wanted is None else 0)  # a stage is recomputed as a whole
            size = sizes.setdefault(page, [0.0, 0.0, 0.0])
            size[0] += p.nbytes
            size[1] += p.nbytes * p.requires_grad
            size[2] += p.numel()
    total = sum(numel for *_, numel in sizes.values()) or 1.0
    return tuple(
        Page(
            nbytes=nbytes,
            gradient_bytes=gradient,
            saved_bytes=saved_bytes * numel / total,
            share=numel / total,
            unit=units[name],
        )
        for name, (nbytes, gradient, numel) in sizes.items()
    )
