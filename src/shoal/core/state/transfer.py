"""Transfer a bucket's state to an owner that is new or has fallen behind.

State is keyed by parameter name, as in a checkpoint, and serialised by `shoal.core.state.packing`. States from several
senders are averaged as in `shoal.core.state.merge`, but with weights.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor, nn

from shoal.core.state import snapshot
from shoal.core.state.block import Block
from shoal.core.state.layout import slice_key
from shoal.core.state.local_optimizer import Value
from shoal.devices.gpu import device_for
from shoal.devices.torch_private import own_buffers
from shoal.errors import UserError
from shoal.tensors.storage import Role, fill, is_dense, role_of

OPTIMIZER = "optimizer."
MOMENTS = tuple(f"{OPTIMIZER}{name}/" for name in ("exp_avg", "exp_avg_sq", "max_exp_avg_sq", "momentum_buffer"))
"""The optimizer state that tolerates rounding. Other vectors may be copies of parameters."""
COMPACT = "compact."
"""Prefix of a float32 vector that is sent in bfloat16."""
CHUNK = 1 << 22
"""The elements that are averaged at once, in float64."""
State = Mapping[str, Value]
"""``"FIELD/NAME"`` → value, as in `snapshot.capture`."""


def export_state(block: Block, common: Sequence[str], *, equal: bool, whole: bool) -> dict[str, Value]:
    """The state of `block` that another owner needs. These are views: use them before the next step.

    Args:
        common: keys of `Block.mixing_state` that all owners share; parameters continue from the first that exists.
        equal: all owners hold the same parameters and optimizer state.
        whole: the receiver has no state yet.
    """
    known = [key for key in common if key in block.mixing_state]
    wanted = {f"{kind}.{key}" for key in known for kind in ("mixing", "mixing-number")}
    wanted |= {"optimizer"} if equal or whole else set()
    wanted |= {snapshot.MODEL} if equal or not known else set()
    return {
        f"{field}/{name}": value
        for name, state in block.state().items()
        for field, value in state.items()
        if field in wanted or field.partition(".")[0] in wanted
    }


def compacted(state: State) -> dict[str, Value]:
    """`state` with its optimizer's moments in bfloat16, which loses nothing after `round_moments`."""
    compact: dict[str, Value] = {}
    for key, value in state.items():
        if key.startswith(MOMENTS) and isinstance(value, Tensor) and value.dtype == torch.float32:
            compact[COMPACT + key] = value.bfloat16()
        else:
            compact[key] = value
    return compact


def expanded(state: State) -> dict[str, Value]:
    """The inverse of `compacted`. Any other state is returned as it is."""
    return {
        key.removeprefix(COMPACT): value.float() if key.startswith(COMPACT) and isinstance(value, Tensor) else value
        for key, value in state.items()
    }


def round_moments(block: Block) -> None:
    """Round the optimizer's moments to the values of bfloat16."""
    take(block, expanded(compacted(export_state(block, (), equal=True, whole=True))), (), goes_on=False)


def buffers(model: nn.Module) -> dict[str, Value]:
    """The model's persistent buffers."""
    kept = model.state_dict(keep_vars=True)
    return {f"{snapshot.MODEL}/{name}": b.detach() for name, b in model.named_buffers() if name in kept and is_dense(b)}


def mean(states: Sequence[tuple[float, State]]) -> dict[str, Value]:
    """The weighted mean of several states, summed in order; counters and scalars take the maximum.

    The optimizer state is taken from the state with the largest weight that has any, since its moments belong to its
    own step count. Algorithm state that only some have, from an exchange in flight, is dropped.

    Args:
        states: with weights that sum to 1.

    Raises:
        ValueError: their keys or shapes differ.
    """
    if len(states) == 1:
        return dict(states[0][1])
    weights, each = [weight for weight, _ in states], [state for _, state in states]
    _, most = max(states, key=lambda pair: (any(key.startswith(OPTIMIZER) for key in pair[1]), pair[0]))
    found = {key: value for key, value in most.items() if key.startswith(OPTIMIZER)}
    for key in sorted({key for state in each for key in state if not key.startswith(OPTIMIZER)}):
        values = [state[key] for state in each if key in state]
        if len(values) == len(each):
            found[key] = _mean(key, values, weights)
        elif not key.startswith("mixing"):
            raise ValueError(f"{key} is not in all of them")
    return found


def _mean(key: str, values: Sequence[Value], weights: Sequence[float]) -> Value:
    parts = [value for value in values if isinstance(value, Tensor)]
    if not parts:
        return max(value for value in values if not isinstance(value, Tensor))
    like = parts[0]
    if len(parts) < len(values) or any(part.shape != like.shape for part in parts):
        raise ValueError(f"{key} has different shapes")
    if like.ndim == 0 or role_of(like) is Role.LARGEST:
        return torch.stack([part.to(like) for part in parts]).amax(0)
    if role_of(like) is not Role.AVERAGED:
        return parts[weights.index(max(weights))]
    if all(torch.equal(part.to(like), like) for part in parts[1:]):  # a sum would round a finished model in float64
        return like
    chunks = zip(*(part.reshape(-1).split(CHUNK) for part in parts), strict=True)
    return torch.cat([_weighted_sum(chunk, weights) for chunk in chunks]).view(like.shape)


def _weighted_sum(parts: Sequence[Tensor], weights: Sequence[float]) -> Tensor:
    like = parts[0]
    wide = torch.complex128 if like.is_complex() else torch.float64
    total = torch.zeros_like(like, dtype=wide, device=device_for(wide, like.device))
    for weight, part in zip(weights, parts, strict=True):
        total.add_(part.to(total.device).to(wide), alpha=weight)
    return total.to(like.dtype)


def take(block: Block, state: State, common: Sequence[str], *, goes_on: bool) -> None:
    """Load `state` into `block`; fields that it lacks are kept.

    Args:
        common: as for `export_state`. If `state` has no parameters, they are set from the first of these.
        goes_on: add this worker's local progress since its own copy of that vector.

    Raises:
        UserError: the state belongs to another model.
    """
    mine = block.state()
    origin = next((key for key in common if any(k.startswith(f"mixing.{key}/") for k in state)), None)
    gone = {f"{kind}.{key}" for key in common for kind in ("mixing", "mixing-number")} if origin else ()
    fields = {name: {field: v for field, v in kept.items() if field not in gone} for name, kept in mine.items()}
    for key, value in state.items():
        field, _, name = key.partition("/")
        if name not in fields:
            raise UserError(f"another model: {name} is not in {block.spec.name}", hint="start all peers from one job")
        if field == f"mixing.{origin}" and f"{snapshot.MODEL}/{name}" not in state:
            there = torch.as_tensor(value).to(block.x.device)
            before = mine[name].get(field)
            if goes_on and before is not None:
                there = there + (torch.as_tensor(mine[name]["model"]) - torch.as_tensor(before))
            fields[name]["model"] = there.to(block.x.dtype)
        fields[name][field] = value
    del mine  # so that the old optimizer state is freed before the new one is allocated
    block.load({slice_key(piece): fields[slice_key(piece)] for piece in block.spec.slices})


def take_buffers(model: nn.Module, state: State) -> None:
    """Load the result of `buffers` into `model`, and any frozen parameters that `state` has."""
    mine = {**{name: p.detach() for name, p in model.named_parameters()}, **dict(model.named_buffers())}
    for key, value in state.items():
        name = key.partition("/")[2]
        if name not in mine or not isinstance(value, Tensor):
            raise UserError(f"another model: it has no buffer {name!r} here", hint="start all peers from one job")
        if mine[name].shape == value.shape:
            fill(mine[name], value)
            continue
        path, _, leaf = name.rpartition(".")  # a buffer that grows
        own_buffers(model.get_submodule(path))[leaf] = value.to(mine[name].device, copy=True)
