"""Build a plan's parameter buckets around a model's parameters."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence

import torch
from torch import nn

from shoal.core.plan import BlockSpec
from shoal.core.state.block import UPDATE_BYTES_PER_ELEMENT, Block
from shoal.core.state.matrices import divide
from shoal.core.state.sharing import refuse_shared
from shoal.core.state.storage import Home
from shoal.core.world import Owners
from shoal.errors import UserError


def make_blocks(
    model: nn.Module,
    specs: Sequence[BlockSpec],
    owners: Owners | Mapping[tuple[str, ...] | None, Owners],
    optimizer: Callable[[nn.Parameter, bool], torch.optim.Optimizer],
    *,
    update_bytes_per_element: float = UPDATE_BYTES_PER_ELEMENT,
    home: Callable[[BlockSpec], Home | None] = lambda spec: None,
) -> list[Block]:
    """Move the trainable parameters of `model` into buckets, one per spec, in that order.

    A parameter that is a slice of a larger one must have the slice's shape here. Gradients of
    ``nn.Embedding(sparse=True)`` are accumulated densely.

    Args:
        owners: the same for all buckets, or a mapping from ``BlockSpec.owners``.
        optimizer: ``optimizer(flat, decay)`` builds a bucket's optimizer, with weight decay if `decay`.
        home: gives each bucket's `Home`.

    Raises:
        UserError: the specs do not cover the trainable parameters exactly once, or differ from them; or another tensor
            of the model shares their memory.
    """
    trainable = {name: p for name, p in model.named_parameters() if p.requires_grad}
    named = Counter(piece.name for spec in specs for piece in spec.slices)
    for name, times in named.items():
        if name not in trainable or times > 1:
            why = "more than one bucket holds parameter" if name in trainable else "the plan holds an unknown parameter"
            raise UserError(why, value=name, hint="make the plan from this model")
    for name in trainable:
        if name not in named:
            raise UserError("no bucket holds parameter", value=name, hint="make the plan from this model")
    refuse_shared(model, trainable, key="model.factory")
    division = divide(model)
    roles = division.outer_roles
    return [
        Block(
            spec,
            owners if isinstance(owners, Owners) else owners[spec.owners],
            [trainable[piece.name] for piece in spec.slices],
            lambda flat, decay=spec.decay: optimizer(flat, decay),
            home=home(spec),
            update_bytes_per_element=update_bytes_per_element,
            hidden=division.hidden,
            roles=roles,
            untied_heads=division.head - division.tied,
        )
        for spec in specs
    ]
