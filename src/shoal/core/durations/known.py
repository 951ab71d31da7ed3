"""The profiled operators, each with its range of sizes and an example call to time."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor
from torch.nn import functional as F

from shoal.core.durations.sizes import Sizes

SMALL, LARGE = Sizes(4.0, 4.0), Sizes(float(1 << 22), float(1 << 16))


@dataclass(frozen=True, slots=True, kw_only=True)
class Example:
    """A call to time. `values` are activations; `parameters` persist and accumulate gradients. `sizes` are the actual
    ones, after rounding."""

    call: Callable[[], Tensor | tuple[Tensor, ...]]
    values: tuple[Tensor, ...]
    parameters: tuple[Tensor, ...] = ()
    sizes: Sizes


@dataclass(frozen=True, slots=True, kw_only=True)
class Known:
    """An operator to profile at sizes from `low` to `high`, as far as the device computes them in reasonable time."""

    make: Callable[[Sizes, torch.device], Example]
    low: Sizes = SMALL
    high: Sizes = LARGE


def _whole(*numbers: float) -> list[int]:
    return [max(1, round(number)) for number in numbers]


def _eights(number: float) -> int:
    """Round to a multiple of eight, as layer widths are."""
    return max(8, 8 * round(number / 8))


def _tensor(*shape: int, device: torch.device) -> Tensor:
    """A tensor without zeros or denormals, which may be faster or far slower."""
    return torch.full(shape, 0.5, device=device).requires_grad_()


def _of_one(call: Callable[..., Tensor | tuple[Tensor, ...]], sizes: Sizes, device: torch.device) -> Example:
    """A function of one tensor."""
    rows, width = _whole(sizes.rows, sizes.width)
    x = _tensor(rows, width, device=device)
    return Example(call=partial(call, x), values=(x,), sizes=Sizes(rows, width))


def _of_two(call: Callable[..., Tensor], sizes: Sizes, device: torch.device) -> Example:
    rows, width = _whole(sizes.rows, sizes.width)
    values = _tensor(rows, width, device=device), _tensor(rows, width, device=device)
    return Example(call=partial(call, *values), values=values, sizes=Sizes(rows, width))


def _norm(call: Callable[..., Tensor], biased: bool, sizes: Sizes, device: torch.device) -> Example:
    rows, width = _whole(sizes.rows)[0], _eights(sizes.width)
    x, parameters = _tensor(rows, width, device=device), [_tensor(width, device=device) for _ in range(1 + biased)]
    go = partial(call, x, (width,), *parameters)
    return Example(call=go, values=(x,), parameters=tuple(parameters), sizes=Sizes(rows, width))


def _linear(sizes: Sizes, device: torch.device) -> Example:
    rows, width, depth = _whole(sizes.rows)[0], _eights(sizes.width), _eights(sizes.depth)
    x, weight, bias = (_tensor(*shape, device=device) for shape in ((rows, depth), (width, depth), (width,)))
    go = partial(F.linear, x, weight, bias)
    return Example(call=go, values=(x,), parameters=(weight, bias), sizes=Sizes(rows, width, depth))


def _matmul(sizes: Sizes, device: torch.device) -> Example:
    """In batches of eight."""
    rows, width, depth = _whole(sizes.rows / 8)[0], _eights(sizes.width), _eights(sizes.depth)
    values = _tensor(8, rows, depth, device=device), _tensor(8, depth, width, device=device)
    return Example(call=partial(torch.matmul, *values), values=values, sizes=Sizes(8 * rows, width, depth))


def _attention(sizes: Sizes, device: torch.device) -> Example:
    """Causal attention; `depth` is twice the sequence length, since there are two matrix products."""
    length, width = max(8, round(sizes.depth / 2)), _eights(sizes.width)
    heads = max(1, round(sizes.rows / length))
    q, k, v = (_tensor(1, heads, length, width, device=device) for _ in range(3))
    go = partial(F.scaled_dot_product_attention, q, k, v, is_causal=True)
    return Example(call=go, values=(q, k, v), sizes=Sizes(heads * length, width, 2 * length))


def _conv2d(sizes: Sizes, device: torch.device) -> Example:
    """A 3 × 3 convolution of square images, with equally many input and output channels."""
    side, channels = max(4, round(sizes.width)), max(1, round(sizes.depth / 9))
    pictures = max(1, round(sizes.rows / (channels * side)))
    x = _tensor(pictures, channels, side, side, device=device)
    weight = _tensor(channels, channels, 3, 3, device=device)
    go = partial(F.conv2d, x, weight, padding=1)
    return Example(
        call=go, values=(x,), parameters=(weight,), sizes=Sizes(pictures * channels * side, side, 9 * channels)
    )


def _embedding(sizes: Sizes, device: torch.device) -> Example:
    rows, width, table = _whole(sizes.rows)[0], _eights(sizes.width), _whole(sizes.depth)[0]
    weight, ids = _tensor(table, width, device=device), torch.arange(rows, device=device) % table
    go = partial(F.embedding, ids, weight)
    return Example(call=go, values=(), parameters=(weight,), sizes=Sizes(rows, width, table))


def _cross_entropy(sizes: Sizes, device: torch.device) -> Example:
    rows, width = _whole(sizes.rows)[0], _eights(sizes.width)
    x, ids = _tensor(rows, width, device=device), torch.arange(rows, device=device) % width
    return Example(call=partial(F.cross_entropy, x, ids, reduction="sum"), values=(x,), sizes=Sizes(rows, width))


def _cat(sizes: Sizes, device: torch.device) -> Example:
    rows, half = _whole(sizes.rows, sizes.width / 2)
    values = _tensor(rows, half, device=device), _tensor(rows, half, device=device)
    return Example(call=partial(torch.cat, values, dim=-1), values=values, sizes=Sizes(rows, 2 * half))


def _unbind(sizes: Sizes, device: torch.device) -> Example:
    rows, width = _whole(sizes.rows / 3, sizes.width)
    x = _tensor(3, rows, width, device=device)
    return Example(call=partial(torch.unbind, x), values=(x,), sizes=Sizes(3 * rows, width))


def _copied(x: Tensor) -> Tensor:
    return x.t().contiguous()


_DEEP = {"low": Sizes(16.0, 16.0, 16.0), "high": Sizes(float(1 << 18), 16384.0, 16384.0)}

KNOWN: Mapping[str, Known] = {
    "linear": Known(make=_linear, **_DEEP),
    "matmul": Known(make=_matmul, **_DEEP),
    "scaled_dot_product_attention": Known(
        make=_attention, low=Sizes(64.0, 8.0, 32.0), high=Sizes(float(1 << 20), 128.0, 8192.0)
    ),
    "conv2d": Known(make=_conv2d, low=Sizes(32.0, 4.0, 9.0), high=Sizes(float(1 << 20), 256.0, 9.0 * 1024)),
    "embedding": Known(make=_embedding, low=Sizes(16.0, 16.0, 16.0), high=Sizes(float(1 << 18), 8192.0, 131072.0)),
    "layer_norm": Known(make=partial(_norm, F.layer_norm, True)),
    "rms_norm": Known(make=partial(_norm, F.rms_norm, False)),
    "cross_entropy_loss": Known(make=_cross_entropy),
    "softmax": Known(make=partial(_of_one, partial(torch.softmax, dim=-1))),
    "dropout": Known(make=partial(_of_one, partial(F.dropout, p=0.1))),
    "relu": Known(make=partial(_of_one, torch.relu)),
    "gelu": Known(make=partial(_of_one, F.gelu)),
    "silu": Known(make=partial(_of_one, F.silu)),
    "tanh": Known(make=partial(_of_one, torch.tanh)),
    "add": Known(make=partial(_of_two, torch.add)),
    "mul": Known(make=partial(_of_two, torch.mul)),
    "cat": Known(make=_cat),
    "unbind": Known(make=_unbind),
    "chunk": Known(make=partial(_of_one, partial(torch.chunk, chunks=2, dim=-1))),
    "clone": Known(make=partial(_of_one, _copied)),
    "view": Known(make=partial(_of_one, partial(torch.Tensor.view, size=(-1,)))),
}

ALIKE = {
    "sub": "add", "rsub": "add", "div": "mul", "bmm": "matmul", "mm": "matmul", "addmm": "linear",
    "log_softmax": "softmax", "sigmoid": "tanh", "exp": "tanh", "pow": "mul", "neg": "relu", "leaky_relu": "relu",
    "split": "chunk", "split_with_sizes": "chunk", "concat": "cat", "stack": "cat", "reshape": "clone",
    "contiguous": "clone", "flatten": "clone", "to": "clone", "_to_copy": "clone", "nll_loss": "cross_entropy_loss",
    "native_layer_norm": "layer_norm", "native_dropout": "dropout", "convolution": "conv2d",
}  # fmt: skip
"""Operators that take about as long as one that is profiled."""
