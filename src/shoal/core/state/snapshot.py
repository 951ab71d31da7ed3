"""Convert between a model with its buckets and the named tensors of a checkpoint.

Keys are ``"FIELD/NAME"`` with the parameter's or buffer's own name: ``"model/head.weight"``,
``"optimizer.exp_avg/head.weight"``. They do not mention buckets, so a checkpoint can be read with another bucket size
or memory format, and ``model/`` is a plain state dict.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor, nn

from shoal.core.state.block import Block
from shoal.core.state.checkpoint import Scalar
from shoal.core.state.layout import slice_key
from shoal.core.state.local_optimizer import Value
from shoal.devices.torch_private import non_persistent_buffers, own_buffers
from shoal.errors import UserError
from shoal.tensors.storage import fill, is_base_weight, is_dense

MODEL = "model"


def capture(model: nn.Module, blocks: Sequence[Block]) -> tuple[dict[str, Tensor], dict[str, int | float]]:
    """Parameters, persistent buffers, and the state of the optimizer and the synchronisation algorithm, as tensors and
    scalars. Frozen parameters are included, except for base weights that the job's files provide.

    The tensors are views: write them before training continues.

    Raises:
        UserError: the model has extra state, or a kind of tensor, that a checkpoint cannot hold.
    """
    tensors: dict[str, Tensor] = {f"{MODEL}/{name}": tensor.detach() for name, tensor in outside(model, blocks).items()}
    scalars: dict[str, int | float] = {}
    for block in blocks:
        for name, fields in block.state().items():
            for field, value in fields.items():
                if isinstance(value, Tensor):
                    tensors[f"{field}/{name}"] = value.detach()
                else:
                    scalars[f"{field}/{name}"] = value
    return tensors, scalars


def restore(
    model: nn.Module, blocks: Sequence[Block], tensors: Mapping[str, Tensor], scalars: Mapping[str, Scalar]
) -> None:
    """Load the result of `capture`. Names, shapes and dtypes are checked before anything is changed; a buffer that is
    empty here may have grown.

    Raises:
        UserError: names the first name, shape or dtype that differs from this model's, or an unexpected key.
    """
    others = outside(model, blocks)
    inside = {slice_key(piece) for block in blocks for piece in block.spec.slices}
    held = {name: kept[MODEL] for block in blocks for name, kept in block.state().items()}
    grown = {name: tensors[f"{MODEL}/{name}"] for name in _empty(model) if f"{MODEL}/{name}" in tensors}
    mine = {**others, **{name: value for name, value in held.items() if isinstance(value, Tensor)}}
    _check_model({**mine, **grown}, tensors)
    fields: dict[str, dict[str, Value]] = {name: {} for name in inside}
    for key, value in (*tensors.items(), *scalars.items()):
        field, _, name = key.partition("/")
        if name in inside:
            fields[name][field] = value
        elif field != MODEL:
            raise UserError("checkpoint: unexpected key", value=key, hint="resume with the job that was saved")
    with torch.no_grad():
        for name, tensor in others.items():
            if name not in grown:
                fill(tensor, tensors[f"{MODEL}/{name}"])
        for name, value in grown.items():
            path, _, leaf = name.rpartition(".")
            own_buffers(model.get_submodule(path))[leaf] = value.to(next(model.parameters()).device, copy=True)
    for block in blocks:
        block.load({slice_key(piece): fields[slice_key(piece)] for piece in block.spec.slices})


def _empty(model: nn.Module) -> list[str]:
    """Buffers that a checkpoint holds, and that have no element yet."""
    return [
        f"{path}.{leaf}" if path else leaf
        for path, module in model.named_modules()
        for leaf, buffer in own_buffers(module).items()
        if leaf not in non_persistent_buffers(module) and (buffer is None or not buffer.numel())
    ]


def outside(model: nn.Module, blocks: Sequence[Block]) -> dict[str, Tensor]:
    """Persistent buffers, and frozen parameters other than base weights, each under its first name."""
    inside = {piece.name for block in blocks for piece in block.spec.slices}
    kept = model.state_dict(keep_vars=True)
    parameters, buffers = dict(model.named_parameters()), dict(model.named_buffers())
    everything = {
        **dict(model.named_parameters(remove_duplicate=False)),
        **dict(model.named_buffers(remove_duplicate=False)),
    }
    for name in kept:
        if name not in everything:
            raise UserError("this module has extra state that a checkpoint cannot hold", value=name)
    found = {
        **{name: p for name, p in parameters.items() if name not in inside and not is_base_weight(p)},
        **{name: buffer for name, buffer in buffers.items() if name in kept},
    }
    for name, tensor in found.items():
        if not is_dense(tensor):
            hint = "make it in the factory, as a buffer with persistent=False"
            raise UserError("a checkpoint holds dense tensors only", value=name, hint=hint)
    return found


def _check_model(mine: Mapping[str, Tensor], tensors: Mapping[str, Tensor]) -> None:
    """The same names, shapes and dtypes; the first difference in order of names is reported."""
    prefix = f"{MODEL}/"
    saved = {key.removeprefix(prefix): tensor for key, tensor in tensors.items() if key.startswith(prefix)}
    for name in sorted(mine.keys() | saved.keys()):
        here, there = (_describe(side.get(name)) for side in (mine, saved))
        if here != there:
            raise UserError(
                f"checkpoint: another model: {name} is {there} in the checkpoint and {here} here",
                hint="resume with the model that was saved",
            )


def _describe(tensor: Tensor | None) -> str:
    return "absent" if tensor is None else f"{tuple(tensor.shape)} {str(tensor.dtype).removeprefix('torch.')}"
