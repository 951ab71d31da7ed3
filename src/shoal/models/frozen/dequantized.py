"""Reads checkpoints that were published in FP8, in MXFP4 or by bitsandbytes as ordinary weights.

Each weight is dequantised when it is read. transformers never sees the quantisation: depending on the GPU it would keep
layers that cannot be trained, download their kernels, or dequantise the whole model at once.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from shoal.errors import UserError
from shoal.models import weight_files
from shoal.models.frozen.quantize import level_pairs
from shoal.models.weight_files import Computed, Source

Sources = dict[str, Source]
Settings = Mapping[str, Any]

_HALVES = (torch.bfloat16, torch.float16)
_E2M1 = (0.0, 0.5, 1.0, 1.5, 2.0, 3.0, 4.0, 6.0, -0.0, -0.5, -1.0, -1.5, -2.0, -3.0, -4.0, -6.0)
_EXPONENT_BIAS = 127
_ACTIVATION_SCALES = ("activation_scale", "input_scale", "k_scale", "v_scale")
_QUANT_STATE = ".quant_state.bitsandbytes__"
_HINT = 'name the unquantised model, and write model.adapt.frozen = "nf4" or "int8" to save as much memory'


def settings_in(config: Settings) -> Settings:
    """The quantisation settings in the content of a ``config.json``; empty without any."""
    for table in (config, config.get("text_config")):
        if isinstance(table, dict) and isinstance(settings := table.get("quantization_config"), dict):
            by_bitsandbytes = settings.get("load_in_4bit") or settings.get("load_in_8bit")
            return {**settings, "quant_method": "bitsandbytes"} if by_bitsandbytes else settings
    return {}


def take_settings(config: Any, where: Mapping[str, Any]) -> Settings:
    """Remove the quantisation settings from a transformers configuration, and return them.

    Raises:
        UserError: Shoal cannot read that format.
    """
    parts = [vars(part) for part in (config, config.get_text_config())]
    settings = settings_in(parts[0]) or settings_in(parts[1])
    for part in parts:
        part.pop("quantization_config", None)
    if settings and (method := str(settings.get("quant_method"))) not in _READERS:
        problem = f"its weights are quantised with {method!r}, whose format Shoal cannot read"
        raise UserError(problem, **where, hint=_HINT)
    if settings and config.dtype is None:
        config.dtype = torch.bfloat16
    return settings


def dequantized(sources: Sources, settings: Settings, dtype: Any, where: Mapping[str, Any]) -> Sources:
    """The tensors of a checkpoint, with one `Computed` weight in place of each quantised one and its scales.

    Args:
        dtype: that of the configuration.

    Raises:
        UserError: the tensors do not have the format that the `settings` name.
    """
    if not settings:
        return sources
    method = settings["quant_method"]
    result = dict(sources)
    try:
        _READERS[method](result, settings, dtype if dtype in _HALVES else torch.bfloat16)
    except (LookupError, ValueError, TypeError, AttributeError) as error:
        cause = f"{error} is missing" if isinstance(error, KeyError) else error
        problem = f"its weights are quantised with {method}, in a form that Shoal cannot read: {cause}"
        raise UserError(problem, **where, hint=_HINT) from error
    return result


def _read_fp8(sources: Sources, settings: Settings, dtype: torch.dtype) -> None:
    for name, source in list(sources.items()):
        stem = name.removesuffix(".weight")
        scale_names = (f"{name}_scale_inv", f"{name}_scale", f"{stem}.qscale_weight", f"{stem}.scale")
        if name.endswith(_ACTIVATION_SCALES):
            del sources[name]
        elif source.dtype.is_floating_point and source.dtype.itemsize == 1 and source.dtype != torch.float8_e8m0fnu:
            scales = sources.pop(next((each for each in scale_names if each in sources), scale_names[0]))
            block = _block_of(name, source.shape, scales.shape, settings.get("weight_block_size"))
            sources[name] = Computed((source, scales), partial(_fp8, block, dtype), source.shape, dtype)
        elif scale_names[0] in sources:
            raise ValueError(f"{name} has scales, but is stored as {source.dtype}")


def _block_of(name: str, shape: torch.Size, grid: torch.Size, stated: Any) -> tuple[int, int]:
    """The rows and columns that share a scale. The last blocks of a matrix may be smaller."""
    rows, columns = shape[-2:]
    if grid.numel() == shape[:-2].numel():
        return rows, columns
    if stated and (-(-rows // stated[0]), -(-columns // stated[1])) == grid[-2:]:
        return stated[0], stated[1]
    if len(grid) != len(shape) or rows % grid[-2] or columns % grid[-1]:
        raise ValueError(f"{name} has the shape {tuple(shape)}, and its scales {tuple(grid)}")
    return rows // grid[-2], columns // grid[-1]


def _fp8(block: tuple[int, int], dtype: torch.dtype, codes: Tensor, scales: Tensor) -> Tensor:
    rows, columns = codes.shape[-2:]
    factors = _powers_of_two(scales) if scales.dtype == torch.uint8 else scales.float()
    factors = factors.reshape(-1, -(-rows // block[0]), -(-columns // block[1]))
    result = torch.empty(codes.shape, dtype=dtype)
    for target, matrix, grid in zip(*(t.view(-1, rows, columns) for t in (result, codes)), factors, strict=True):
        by_column = grid.repeat_interleave(block[1], 1)[:, :columns]
        for into, band, factor in zip(target.split(block[0]), matrix.split(block[0]), by_column, strict=True):
            into.copy_(band.float() * factor)
    return result


def _read_mxfp4(sources: Sources, settings: Settings, dtype: torch.dtype) -> None:
    """bfloat16 holds these values exactly."""
    for name in [name.removesuffix("_blocks") for name in sources if name.endswith("_blocks")]:
        blocks = sources.pop(f"{name}_blocks")
        scales = sources.pop(f"{name}_scales")
        experts, outputs, groups, nbytes = blocks.shape
        if scales.shape != blocks.shape[:-1]:
            raise ValueError(f"{name} has {tuple(blocks.shape)} blocks and {tuple(scales.shape)} scales")
        shape = torch.Size((experts, 2 * groups * nbytes, outputs))
        sources[name] = Computed((blocks, scales), partial(_mxfp4, shape), shape, torch.bfloat16)


def _mxfp4(shape: torch.Size, blocks: Tensor, exponents: Tensor) -> Tensor:
    result = torch.empty(shape, dtype=torch.bfloat16)
    pairs = level_pairs(torch.tensor(_E2M1)).flip(1)
    for target, codes, exponent in zip(result, blocks, exponents, strict=True):
        values = F.embedding(codes.int(), pairs).flatten(-2) * _powers_of_two(exponent)[..., None]
        target.copy_(values.flatten(1).T)
    return result


def _read_bitsandbytes(sources: Sources, settings: Settings, dtype: torch.dtype) -> None:
    four_bits = [name for name in sources if _QUANT_STATE in name]
    eight_bits = [name.removesuffix(".SCB") for name in sources if name.endswith(".SCB")]
    if not (four_bits or eight_bits):
        raise ValueError("none of its tensors has scales")
    for state_name in four_bits:
        name = state_name.partition(_QUANT_STATE)[0]
        state = json.loads(weight_files.read(sources.pop(state_name)).numpy().tobytes())
        suffixes = ["", ".absmax", ".quant_map"]
        if "nested_blocksize" in state:
            suffixes += [".nested_absmax", ".nested_quant_map"]
        parts = tuple(sources.pop(name + suffix) for suffix in suffixes)
        own_dtype = {"float32": torch.float32, "float16": torch.float16, "bfloat16": torch.bfloat16}[state["dtype"]]
        sources[name] = Computed(parts, partial(_four_bits, state, own_dtype), torch.Size(state["shape"]), own_dtype)
    for layer in eight_bits:
        sources.pop(f"{layer}.weight_format", None)
        parts = (sources[f"{layer}.weight"], sources.pop(f"{layer}.SCB"))
        sources[f"{layer}.weight"] = Computed(parts, partial(_eight_bits, dtype), parts[0].shape, dtype)


def _four_bits(
    state: Settings, dtype: torch.dtype, codes: Tensor, scales: Tensor, levels: Tensor, *nested: Tensor
) -> Tensor:
    """With `nested` scales and levels, `scales` are 8-bit codes themselves."""
    if nested:
        scales = _scaled(nested[1][scales.int()], nested[0], state["nested_blocksize"]) + state["nested_offset"]
    fractions = F.embedding(codes.view(-1).view(torch.uint8).int(), level_pairs(levels)).view(-1)
    shape = torch.Size(state["shape"])
    return _scaled(fractions, scales, state["blocksize"])[: shape.numel()].view(shape).to(dtype)


def _eight_bits(dtype: torch.dtype, codes: Tensor, largest: Tensor) -> Tensor:
    return (codes * (largest.float()[:, None] / 127)).to(dtype)


def _scaled(fractions: Tensor, scales: Tensor, block: int) -> Tensor:
    padded = F.pad(fractions, (0, -len(fractions) % block))
    return padded.view(-1, block).mul_(scales[:, None]).view(-1)[: len(fractions)]


def _powers_of_two(exponents: Tensor) -> Tensor:
    return (exponents.float() - _EXPONENT_BIAS).exp2()


_READERS: Mapping[str, Callable[[Sources, Settings, torch.dtype], None]] = {
    "fp8": _read_fp8,
    "mxfp4": _read_mxfp4,
    "bitsandbytes": _read_bitsandbytes,
}
"""By ``quant_method``. Each replaces the quantised tensors among its sources."""
