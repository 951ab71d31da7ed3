"""Read a checkpoint under another plan: other cuts, another number of workers or another synchronisation algorithm.

Shards are keyed by parameter name, so a device finds its part in any of them; all must be on its disk. Parameters,
buffers and optimizer vectors that several devices held are combined by their `Role`: floats are averaged, equal
replicas stay bit-identical, and counters take the maximum. The synchronisation algorithm's state refers to the old
plan's peers and steps, so it is reset, except for `OWN_MOMENTS`. Sliced parameters are joined, and sliced again as
the new plan needs.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from shoal.core.state import checkpoint, snapshot
from shoal.core.state.checkpoint import Found, Scalar, Shard
from shoal.core.world import Peer
from shoal.errors import UserError
from shoal.models import weight_files
from shoal.models.weight_files import Stored
from shoal.tensors import placeholders, slices
from shoal.tensors.storage import Role, role_of

OWN_MOMENTS = ("mixing.adam.m", "mixing.adam.v")
"""The optimizer state of an algorithm that implements AdamW itself. A frozen variance could not be learned again."""
KEPT = (snapshot.MODEL, "optimizer", *OWN_MOMENTS)
"""The fields, or their prefixes, that carry over to another plan."""


def names_of(tensors: Mapping[str, Tensor]) -> set[str]:
    """The parameters and buffers in a shard."""
    prefix = f"{snapshot.MODEL}/"
    return {key.removeprefix(prefix) for key in tensors if key.startswith(prefix)}


def merged(
    found: Found, names: Collection[str] | None = None, *, fields: Collection[str] = KEPT
) -> tuple[dict[str, Tensor], dict[str, Scalar]]:
    """Tensors and scalars of the parameters, slices and buffers `names`, as `snapshot.restore` takes them.

    Means are taken in float64, in the order of peers; one shard is in memory at a time.

    Args:
        names: None: all that were written, whole.

    Raises:
        UserError: a shard is damaged or not on this disk, no shard has one of `names`, or its shapes differ between
            shards.
    """
    shards = ((peer, checkpoint.read_shard(found, peer)) for peer in sorted(found.shards))
    return _combined(str(found.path), shards, names, fields)


def model_placeholders(found: Found, peers: Collection[Peer]) -> dict[str, nn.Parameter]:
    """The model's tensors as `merged` gives them, as placeholders that each read and combine only their own part.

    Raises:
        UserError: a shard is damaged or not on this disk.
    """
    stored: dict[str, dict[Peer, dict[str, Stored]]] = {}
    for peer in sorted(peers):
        for key, tensor in weight_files.index(checkpoint.shard_file(found, peer)).items():
            if is_wanted(key, None, (snapshot.MODEL,)):
                stored.setdefault(slices.whole(key), {}).setdefault(peer, {})[key] = tensor

    def combine(key: str, read: Callable[[Stored], Tensor]) -> Tensor | None:
        shards = (
            (peer, Shard(tensors={name: read(tensor) for name, tensor in held.items()}, scalars={}, meta={}))
            for peer, held in stored[key].items()
        )
        return _combined(str(found.path), shards, None, (snapshot.MODEL,))[0].get(key)

    result = {}
    for key, held in stored.items():
        outline = next(iter(held.values())).get(key)
        outline = outline or combine(key, lambda t: torch.empty(t.shape, dtype=t.dtype, device="meta"))
        if outline is not None:  # else a slice is missing
            read: Any = partial(combine, key, Stored.read)
            result[key] = placeholders.placeholder(outline.shape, outline.dtype, read)
    return result


def combined(pieces: Iterable[Mapping[str, Tensor | Scalar]], names: Collection[str]) -> dict[str, Tensor | Scalar]:
    """As `merged`, from in-memory pieces of several shards."""

    def shard(piece: Mapping[str, Tensor | Scalar]) -> Shard:
        tensors = {key: value.cpu() for key, value in piece.items() if isinstance(value, Tensor)}
        return Shard(tensors=tensors, scalars={k: v for k, v in piece.items() if not isinstance(v, Tensor)}, meta={})

    tensors, scalars = _combined(None, (("a member", shard(piece)) for piece in pieces), names, KEPT)
    return {**tensors, **scalars}


def _combined(
    where: str | None, shards: Iterable[tuple[Peer, Shard]], names: Collection[str] | None, fields: Collection[str]
) -> tuple[dict[str, Tensor], dict[str, Scalar]]:
    wanted = None if names is None else {*names, *map(slices.whole, names)}
    means: dict[str, Tensor] = {}
    apart: dict[str, Tensor] = {}  # sums of differences from the first, so that equal replicas stay exact
    counts = Counter[str]()
    scalars: dict[str, Scalar] = {}
    for peer, shard in shards:
        for key, tensor in shard.tensors.items():
            if not is_wanted(key, wanted, fields):
                continue
            counts[key] += 1
            first = means.setdefault(key, tensor)
            if first is tensor:
                continue
            if tensor.shape != first.shape:
                raise UserError(
                    f"checkpoint: {key.partition('/')[2]} is {tuple(tensor.shape)} at {peer} and {tuple(first.shape)} "
                    "at others, so they cannot be averaged",
                    file=where,
                    hint="resume on the devices that wrote it",
                )
            role = role_of(tensor)
            if role is Role.AVERAGED:
                apart[key] = _wide(tensor) - _wide(first) + apart.get(key, 0.0)
            elif role is Role.LARGEST:
                means[key] = torch.maximum(first, tensor)
        for key, number in shard.scalars.items():
            if is_wanted(key, wanted, fields):
                scalars[key] = max(number, scalars.get(key, number))
    for key, total in apart.items():
        means[key] = (_wide(means[key]) + total / counts[key]).to(means[key].dtype)
    means, scalars = _cut(means, names), _cut_scalars(scalars, names)
    for name in sorted(names or ()):
        if f"{snapshot.MODEL}/{name}" not in means:
            hint = "resume with the model that was saved"
            raise UserError(f"checkpoint: no shard has {name}", file=where, hint=hint)
    return means, scalars


def _cut(tensors: dict[str, Tensor], names: Collection[str] | None) -> dict[str, Tensor]:
    """`tensors` with the parameters whole, or in the slices that `names` wants."""
    for key, pieces in slices.by_whole(tensors).items():
        parts = [tensors.pop(piece.name) for piece in pieces]
        ends = [0, *(piece.stop for piece in pieces)]
        if [piece.start for piece in pieces] == ends[:-1]:  # otherwise a slice is missing
            tensors[key] = torch.cat(parts, pieces[0].dim) if parts[0].ndim else torch.stack(parts).amax()
    for piece in filter(None, map(slices.parse, names or ())):
        for key in [key for key in tensors if key.partition("/")[2] == piece.whole]:
            values = tensors[key]
            mine = values.narrow(piece.dim, piece.start, piece.stop - piece.start).clone() if values.ndim else values
            tensors[f"{key.partition('/')[0]}/{piece.name}"] = mine
    return tensors if names is None else {key: x for key, x in tensors.items() if key.partition("/")[2] in names}


def _cut_scalars(scalars: Mapping[str, Scalar], names: Collection[str] | None) -> dict[str, Scalar]:
    """A slice has the same scalars as its whole parameter."""
    found: dict[str, Scalar] = {}
    for key, number in scalars.items():
        found[slices.whole(key)] = max(number, found.get(slices.whole(key), number))
    if names is None:
        return found
    fields = {key.partition("/")[0] for key in found}
    mine = {f"{field}/{name}": f"{field}/{slices.whole(name)}" for field in fields for name in names}
    return {key: found[whole] for key, whole in mine.items() if whole in found}


def _wide(tensor: Tensor) -> Tensor:
    return tensor.to(torch.complex128 if tensor.is_complex() else torch.float64)


def is_wanted(key: str, names: Collection[str] | None, fields: Collection[str]) -> bool:
    field, _, name = key.partition("/")
    return (names is None or slices.whole(name) in names) and (field in fields or field.partition(".")[0] in fields)
