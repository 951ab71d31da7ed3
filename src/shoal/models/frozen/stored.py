"""Matrix products with frozen weights that are stored at lower precision than they are used in.

A weight is upcast one tile at a time, in the forward pass and again in the backward pass. Only
`shoal.models.frozen.upcasts` keeps copies.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from shoal.devices.kernels import are_plain, multiply_into, planning_for_gpu
from shoal.devices.torch_private import is_fake
from shoal.models.frozen.quantize import BLOCK, dequantize
from shoal.models.frozen.scratch import scratch
from shoal.models.lazy import LazyTensor

CPU_TILE = 2**21
GPU_TILE = 2**25
"""Elements upcast at once. A GPU needs larger tiles to stay busy."""
FEW_ROWS = 16
_trial_tiles: list[int] = []


def tile_elements(like: Tensor) -> int:
    """The size of a tile on the device of `like`, or on the GPU that it stands for."""
    if like.is_cpu and (torch.compiler.is_compiling() or not planning_for_gpu.get()):
        return CPU_TILE
    return min([GPU_TILE, *_trial_tiles])


@contextmanager
def small_gpu_tiles(elements: int) -> Iterator[None]:
    """Make a miniature take the paths of large matrices, in all threads."""
    _trial_tiles.append(elements)
    try:
        yield
    finally:
        _trial_tiles.pop()


@dataclass(frozen=True, eq=False)
class Stored(LazyTensor):
    """A frozen matrix, or a stack of them, that a module's own code can use like a float32 tensor.

    Products and lookups read the stored form. Any other operation upcasts the whole tensor.

    Args:
        data: the values, or their codes if there is a `scale` (see `shoal.models.frozen.quantize`).
        size: the shape it was stored with.
        first: its first row in `data`, if it is one matrix of a stack.
        flipped: its last two dimensions are transposed.
        update: adapter factors whose product is added to it, in the stored orientation.
    """

    data: Tensor
    scale: Tensor | None
    levels: Tensor | None
    size: tuple[int, ...]
    dtype: torch.dtype = torch.float32
    first: int = 0
    flipped: bool = False
    update: tuple[Tensor, Tensor] | None = None

    @property
    def device(self) -> torch.device:
        return self.data.device

    @property
    def shape(self) -> torch.Size:
        return torch.Size((*self.size[:-2], self.size[-1], self.size[-2]) if self.flipped else self.size)

    @property
    def requires_grad(self) -> bool:
        return self.update is not None and any(factor.requires_grad for factor in self.update)

    @property
    def ndim(self) -> int:
        return len(self.size)

    def numel(self) -> int:
        return math.prod(self.size)

    def data_ptr(self) -> int:
        return self.data.data_ptr()

    @property
    def T(self) -> Stored:  # noqa: N802
        return Stored(
            self.data, self.scale, self.levels, self.size, self.dtype, self.first, not self.flipped, self.update
        )

    def transpose(self, one: int, other: int) -> Stored | Tensor:
        last = {one % len(self.size), other % len(self.size)} == {len(self.size) - 2, len(self.size) - 1}
        return self.T if last else self.whole().transpose(one, other)

    def rows(self, start: int, stop: int, dtype: torch.dtype, *, transient: bool = False) -> Tensor:
        """These rows as stored, without the update. The matrices of a stack follow each other.

        Args:
            transient: the result may be overwritten by the next call.
        """
        start, stop, columns = self.first + start, self.first + stop, self.size[-1]
        if self.scale is None:
            part = self.data.flatten(0, -2)[start:stop]
            into = scratch("tile", part, part.numel(), dtype) if transient and part.dtype != dtype else None
            return part.to(dtype) if into is None else into.view(part.shape).copy_(part)
        blocks, skipped = slice(start * columns // BLOCK, -(-stop * columns // BLOCK)), start * columns % BLOCK
        values = dequantize(self.data[blocks], self.scale[blocks], self.levels, dtype, transient=transient).view(-1)
        return values[skipped : skipped + (stop - start) * columns].view(-1, columns)

    def tiles(self, dtype: torch.dtype) -> Iterator[tuple[slice, Tensor]]:
        """The rows of a matrix, a few at a time. Each tile overwrites the one before."""
        count, columns = self.size
        most = tile_elements(self.data)
        if self.scale is not None and self.levels is None and self.data.shape[1] < BLOCK:
            most *= 2  # bitsandbytes needs no index, which is as large as a 16-bit tile
        step = max(1, most // columns)
        step = count if self.scale is None and self.data.dtype == dtype else step - step % 64 or step
        for start in range(0, count, step):
            stop = min(count, start + step)
            yield slice(start, stop), self.rows(start, stop, dtype, transient=True)

    def whole(self, dtype: torch.dtype | None = None) -> Tensor:
        values = self.rows(0, math.prod(self.size[:-1]), dtype or self.dtype).view(self.size)
        values = values if self.update is None else values + (self.update[0] @ self.update[1]).to(values.dtype)
        return values.mT if self.flipped else values

    def times(self, x: Tensor, ends: Tensor | None = None) -> Tensor:
        """``x @ self``. For a stack, `ends` says at which row of `x` the inputs of each matrix end."""
        apply = torch.ops.shoal.product if torch.compiler.is_exporting() else _product
        y = apply(x, self.data, self.scale, self.levels, ends, self.size, self.first, self.flipped)
        if self.update is None:
            return y
        left, right = (self.update[1].mT, self.update[0].mT) if self.flipped else self.update
        return y + (x @ left @ right if ends is None else torch.ops.shoal.low_rank(x, left, right, ends))

    def __getitem__(self, index: Any) -> Stored | Tensor:
        single = isinstance(index, int) or (isinstance(index, Tensor) and index.ndim == 0)
        if not single or len(self.size) == 2:
            return self.whole()[index]
        k = int(index) % self.size[0]
        update = None if self.update is None else (self.update[0][k], self.update[1][k])
        return replace(self, size=self.size[1:], first=k * self.size[1], update=update)

    @classmethod
    def __torch_function__(
        cls, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        if len(args) > 1 and isinstance(args[0], Tensor) and isinstance(args[1], Stored):
            x, weight, name = args[0], args[1], getattr(func, "__name__", "")
            if name == "linear":
                bias = args[2] if len(args) > 2 else kwargs.get("bias")
                y = weight.T.times(x)
                return y if bias is None else y + bias.to(y.dtype)
            if name in ("matmul", "__matmul__", "mm") and len(weight.size) == 2:
                return weight.times(x)
            if name == "bmm":
                ends = torch.arange(1, len(x) + 1, device=x.device) * x.shape[1]
                return weight.times(x.flatten(0, 1), ends).unflatten(0, x.shape[:2])
            if "grouped_mm" in name and kwargs.get("offs") is not None and kwargs.get("bias") is None:
                return weight.times(x, kwargs["offs"])
            if name == "embedding" and weight.scale is None and weight.update is None and not weight.flipped:
                return F.embedding(x, weight.data, *args[2:], **kwargs).to(weight.dtype)
        return super().__torch_function__(func, types, args, kwargs)


def compute_dtype(x: Tensor) -> torch.dtype:
    """The dtype in which a matrix product with `x` is computed."""
    device = x.device.type
    lowered = torch.is_autocast_enabled(device) and x.dtype != torch.float64
    return torch.get_autocast_dtype(device) if lowered else x.dtype


def accumulate(total: Tensor, left: Tensor, right: Tensor, factor: float = 1.0) -> Tensor:
    """``total += factor * left @ right``, outside autograd. torch has no FLOP formula for ``addmm_``."""
    return torch.addmm(total, left, right, alpha=factor, out=total)


def multiply(x: Tensor, matrix: Stored) -> Tensor:
    """``x @ matrix`` in the dtype of `x`, outside autograd and without the matrix's update."""
    data = matrix.data
    if matrix.scale is None and data.dtype == x.dtype and data.shape == matrix.size:
        return _linear(x, data) if matrix.flipped else x @ data
    flat = x.reshape(-1, x.shape[-1])
    y = None
    for rows, tile in (_outline if is_fake(matrix.data) else Stored.tiles)(matrix, x.dtype):
        if len(tile) == matrix.size[0]:
            return _linear(x, tile) if matrix.flipped else x @ tile
        y = x.new_zeros((*x.shape[:-1], matrix.shape[-1])) if y is None else y
        into = y.view(-1, y.shape[-1])
        if matrix.flipped:
            multiply_into(into[:, rows], flat, tile.T)
        elif are_plain():
            into += flat[:, rows] @ tile
        else:
            accumulate(into, flat[:, rows], tile)
    assert y is not None
    return y


def _linear(x: Tensor, weight: Tensor) -> Tensor:
    """``F.linear``. For one token of each of a few answers, a CPU computes the transposed product faster."""
    if x.is_cpu and x.dtype == torch.float32 and x.ndim == 3 and x.shape[1] == 1 and 1 < len(x) <= FEW_ROWS:
        return (weight @ x[:, 0].T).T.contiguous()[:, None]
    return F.linear(x, weight)


def _outline(matrix: Stored, dtype: torch.dtype) -> Iterator[tuple[slice, Tensor]]:
    """Tiles of a fake matrix: the first, then all other rows as a view of it. The planner counts the same operations
    and memory without iterating over every tile."""
    rows, tile = next(matrix.tiles(dtype))
    yield rows, tile
    yield slice(rows.stop, matrix.size[0]), tile[:1].expand(matrix.size[0] - rows.stop, -1)


def _groups(x: Tensor, ends: Tensor) -> list[int]:
    """How many rows of `x` each matrix of a stack gets; last, how many get none. Equal shares if values are unknown."""
    count = len(ends)
    stops = [x.shape[0] * (k + 1) // count for k in range(count)] if is_fake(ends) else ends.tolist()
    return [stop - start for start, stop in zip([0, *stops], [*stops, x.shape[0]], strict=True)]


def _multiply_groups(x: Tensor, stack: Stored, ends: Tensor) -> Tensor:
    y = x.new_zeros((x.shape[0], stack.shape[-1]))
    if torch.compiler.is_exporting():  # only the shape matters, and splitting would fix the number of samples
        return y
    sizes = _groups(x, ends)
    inputs = x.split(sizes)
    outputs = y.split(sizes)
    _, rows, columns = stack.size
    at_once = 1 if is_fake(x) else tile_elements(x) // (rows * columns)
    for run in _runs(sizes[:-1], at_once):
        if len(run) == 1:
            k = run.start
            outputs[k].copy_(multiply(inputs[k], replace(stack, size=(rows, columns), first=k * rows)))
            continue
        matrices = stack.rows(run.start * rows, run.stop * rows, x.dtype, transient=True).view(-1, rows, columns)
        for k, matrix in zip(run, (matrices.mT if stack.flipped else matrices).unbind(), strict=True):
            multiply_into(outputs[k], inputs[k], matrix)
    return y


def _runs(sizes: Sequence[int], longest: int) -> Iterator[range]:
    """Ranges of consecutive groups that are not empty, whose matrices are upcast together."""
    start = 0
    for k, size in enumerate([*sizes, 0]):
        if k > start and (not size or k - start >= longest):
            yield range(start, k)
            start = k
        if not size:
            start = k + 1


class _Product(torch.autograd.Function):
    """``x @ weight``, which saves only the stored form of the weight."""

    shoal_exact = True

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Stored, ends: Tensor | None) -> Tensor:
        ctx.layout = {"size": weight.size, "first": weight.first, "flipped": not weight.flipped}
        ctx.save_for_backward(weight.data, weight.scale, weight.levels, ends)
        return multiply(x, weight) if ends is None else _multiply_groups(x, weight, ends)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Any, None, None]:
        data, scale, levels, ends = ctx.saved_tensors
        return _Product.apply(gradients[0], Stored(data, scale, levels, **ctx.layout), ends), None, None


def _product(
    x: Tensor,
    data: Tensor,
    scale: Tensor | None,
    levels: Tensor | None,
    ends: Tensor | None,
    size: Sequence[int],
    first: int,
    flipped: bool,
) -> Any:
    weight = Stored(data, scale, levels, tuple(size), first=first, flipped=flipped)
    return _Product.apply(x.to(compute_dtype(x)), weight, ends)


def _low_rank(x: Tensor, left: Tensor, right: Tensor, ends: Tensor) -> Tensor:
    """Each group of rows of `x` times its own two factors."""
    if torch.compiler.is_exporting():
        return x @ left[0] @ right[0]
    *groups, rest = x.split(_groups(x, ends))
    parts = [rows @ a @ b for rows, a, b in zip(groups, left.unbind(), right.unbind(), strict=True)]
    return torch.cat([*parts, parts[0].new_zeros((len(rest), right.shape[-1]))])


# torch.export would trace through an autograd.Function and lose its backward pass. It keeps composite operators whole;
# they then run as the Python functions above, also on fake tensors, under autocast and where FLOPs are counted.
_LIBRARY = torch.library.Library("shoal", "FRAGMENT")
_LIBRARY.define(
    "product(Tensor x, Tensor data, Tensor? scale, Tensor? levels, Tensor? ends, int[] size, int first, bool flipped)"
    " -> Tensor"
)
_LIBRARY.define("low_rank(Tensor x, Tensor left, Tensor right, Tensor ends) -> Tensor")
_LIBRARY.impl("product", _product, "CompositeImplicitAutograd")
_LIBRARY.impl("low_rank", _low_rank, "CompositeImplicitAutograd")
