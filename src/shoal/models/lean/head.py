"""The cross entropy of a language model's output head, for labelled positions only and without holding all logits.

The logits are computed for a slice of the vocabulary at a time, with a running softmax. For a frozen head the same
sweep yields the gradient, so each weight is read once.

Sources: Milakov and Gimelshein, "Online normalizer calculation for softmax", arXiv 1805.02867; Wijmans et al., "Cut
Your Losses in Large-Vocabulary Language Models", ICLR 2025.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any

import torch
from torch import Tensor, nn

from shoal.devices.kernels import rounded_rows
from shoal.devices.torch_private import forward_hooks, has_backward_hooks, is_fake
from shoal.models.frozen import stored
from shoal.models.frozen.stored import accumulate, compute_dtype
from shoal.models.lazy import LazyTensor
from shoal.models.lean import trained_head
from shoal.models.lean._common import is_plain_linear, weight_of
from shoal.models.swapping import swap
from shoal.tensors import placeholders

_LEAST_WORDS = 256
_LEAST_EXPONENT = -50.0
"""Smaller probabilities do not count in float32, and subnormal ones make a CPU's products many times slower."""


def install(model: nn.Module, labelled: float, *, in_one_pass: bool = False) -> None:
    head = _head_of(model)
    if head is not None and is_plain_linear(head) and not weight_of(head).flipped and weight_of(head).scale is None:
        head.shoal_labelled = labelled
        head.shoal_in_one_pass = in_one_pass
        swap(head, _Deferring)


@contextmanager
def deferring(model: nn.Module) -> Iterator[None]:
    """While entered, a head patched by `install` returns lazy `Logits` instead of a tensor."""
    head = None if torch.compiler.is_exporting() else _head_of(model)
    if not isinstance(head, _Deferring) or _is_read(head) or forward_hooks(model) or has_backward_hooks(head):
        yield
        return
    before, head.shoal_deferring = head.shoal_deferring, True  # a local loss calls the loss within the loss
    try:
        yield
    finally:
        head.shoal_deferring = before


def _is_read(head: nn.Module) -> bool:
    """Whether a hook reads the logits. The passive hooks of stages and the planner only track calls."""
    return any(not getattr(hook, "shoal_passive", False) for hook in forward_hooks(head))


def _head_of(model: Any) -> Any:
    try:
        return model.get_output_embeddings() if hasattr(model, "config") else None
    except AttributeError, NotImplementedError:
        return None


class _Deferring(nn.Module):
    shoal_deferring = False
    shoal_in_one_pass = False

    def forward(self: Any, x: Tensor) -> Any:
        compute = partial(super().forward, x)
        if not self.shoal_deferring:
            return compute()
        return Logits(x, self.weight, self.bias, compute, self.shoal_labelled, in_one_pass=self.shoal_in_one_pass)


@dataclass(frozen=True, eq=False)
class Logits(LazyTensor):
    """Logits that are not computed yet. Of the head's output z: after · tanh(before · z) if `capped`, else before · z.

    It tracks the model's own scaling and soft-capping. Any other operation materialises the tensor.

    Args:
        compute: computes the tensor with the model's own operators.
        labelled: the share of positions with a label, for a pass on fake tensors.
        in_one_pass: use `shoal.models.lean.trained_head` where it applies.
    """

    hidden: Tensor
    weight: Tensor
    bias: Tensor | None
    compute: Callable[[], Tensor]
    labelled: float = 1.0
    before: float = 1.0
    capped: bool = False
    after: float = 1.0
    in_one_pass: bool = False

    def cross_entropy(self, targets: Tensor, ignore: int) -> Tensor:
        """The sum over all `targets` that are not `ignore`."""
        is_plain = self.bias is None and self.before == 1 and not self.capped
        if self.in_one_pass and is_plain and self.weight.requires_grad and torch.is_grad_enabled():
            return trained_head.cross_entropy(self.hidden.flatten(0, -2), self.weight, targets.flatten(), ignore)
        return self._labelled_losses(targets, ignore, summed=True)[0]

    def token_losses(self, targets: Tensor, ignore: int) -> Tensor:
        """The cross entropy of each of the `targets`; 0 where it is `ignore`."""
        losses, rows = self._labelled_losses(targets, ignore, summed=False)
        if rows is not None:
            losses = losses.new_zeros(targets.numel()).scatter(0, rows, losses.flatten())
        return losses.view(targets.shape)

    def _labelled_losses(self, targets: Tensor, ignore: int, *, summed: bool) -> tuple[Tensor, Tensor | None]:
        """Their sum or a column of them, and their positions unless those are all."""
        hidden, targets = self.hidden.flatten(0, -2), targets.flatten()
        rows = counted = None
        if not is_fake(hidden):  # a planner's pass takes memory for all positions
            rows, counted = _rows_with(targets != ignore)
            hidden = hidden.index_select(0, rows)
            targets = targets[rows] if counted is None else targets[rows] * counted[:, 0]
        curve = _Curve(self.before, self.capped, self.after)
        inputs = (hidden, self.weight, self.bias, targets, curve, torch.is_grad_enabled(), self.labelled, counted)
        return _CrossEntropy.apply(*inputs, summed), rows  # type: ignore[return-value]

    def _then(self, step: Callable[[Tensor], Tensor], **changed: Any) -> Logits | Tensor:
        if self.is_computed:
            return step(self.whole())
        return replace(self, compute=lambda: step(self.whole()), **changed)

    def _scaled(self, step: Callable[[Tensor], Tensor], factor: float) -> Logits | Tensor:
        return self._then(step, **{"after": self.after * factor} if self.capped else {"before": self.before * factor})

    def __mul__(self, other: Any) -> Logits | Tensor:
        return self._scaled(lambda z: z * other, other) if isinstance(other, int | float) else self.whole() * other

    __rmul__ = __mul__

    def __truediv__(self, other: Any) -> Logits | Tensor:
        scales = isinstance(other, int | float) and other != 0
        return self._scaled(lambda z: z / other, 1 / other) if scales else self.whole() / other

    def tanh(self) -> Logits | Tensor:
        return self.whole().tanh() if self.capped else self._then(torch.tanh, capped=True)

    def _float(self) -> Logits | Tensor:
        return self.whole().float() if self.hidden.dtype == torch.float64 else self._then(Tensor.float)

    def __getattr__(self, name: str) -> Any:
        return self._float if name == "float" else super().__getattr__(name)

    def whole(self) -> Tensor:
        return self._computed

    @cached_property
    def _computed(self) -> Tensor:
        return self.compute()

    @property
    def is_computed(self) -> bool:
        """Once computed, the tensor is authoritative: the model may have modified it in place."""
        return "_computed" in vars(self)

    @classmethod
    def __torch_function__(
        cls, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        if func is torch.tanh and len(args) == 1 and not kwargs:
            return args[0].tanh()
        return super().__torch_function__(func, types, args, kwargs)


def _rows_with(labels: Tensor) -> tuple[Tensor, Tensor | None]:
    """The positions that have `labels`. If the device needs a round number of them, also a column of which ones do."""
    if rounded_rows(labels.device, 1) == 1:
        return labels.nonzero()[:, 0], None
    count = rounded_rows(labels.device, int(labels.sum()))
    rows = labels.int().argsort(descending=True, stable=True)[:count]
    return rows, labels[rows][:, None]


@dataclass(frozen=True)
class _Curve:
    """The model's transformation of the head's output; see `Logits`."""

    before: float
    capped: bool
    after: float

    def __call__(self, z: Tensor) -> tuple[Tensor, Tensor | None]:
        """The logits, in the memory of `z`, and the derivative of tanh if it was applied."""
        z = z if self.before == 1 else z.mul_(self.before)
        if not self.capped:
            return z, None
        slope = 1 - z.tanh_().square()
        return z.mul_(self.after), slope


def _slices(x: Tensor, words: int, labelled: float) -> Iterator[tuple[slice, float]]:
    """Slices of the vocabulary, and how many each represents. On fake tensors two slices suffice to show peak memory,
    and the work is scaled to the `labelled` share of the positions."""
    most = stored.tile_elements(x)
    step = max(_LEAST_WORDS, most // max(x.shape) // 64 * 64)
    starts, times = range(0, words, step), 1.0
    if is_fake(x):
        starts, times = starts[:2], labelled * max(1.0, words / (2 * step))
    return ((slice(start, start + step), times) for start in starts)


def _logits(x: Tensor, tile: Tensor, bias: Tensor | None, words: slice, curve: _Curve) -> tuple[Tensor, Tensor | None]:
    """The logits of a vocabulary slice, in at least float32, and their slopes."""
    z = (x @ tile.T).to(torch.promote_types(x.dtype, torch.float32))
    return curve(z if bias is None else z.add_(bias[words]))


def _exp_(z: Tensor, shift: Tensor) -> Tensor:
    return z.sub_(shift).clamp_(min=_LEAST_EXPONENT).exp_()


def _add_product(total: Tensor, left: Tensor, right: Tensor) -> Tensor:
    """Add `left @ right`, computed in the dtype of `right`, to `total`."""
    return accumulate(total, left, right) if right.dtype == total.dtype else total.add_(left.to(right.dtype) @ right)


class _CrossEntropy(torch.autograd.Function):
    shoal_exact = True

    @staticmethod
    def forward(
        ctx: Any,
        hidden: Tensor,
        weight: Tensor,
        bias: Tensor | None,
        targets: Tensor,
        curve: _Curve,
        learns: bool,
        labelled: float,
        counted: Tensor | None,
        summed: bool,
    ) -> Tensor:
        x = hidden.to(compute_dtype(hidden))
        wide = torch.promote_types(x.dtype, torch.float32)
        ctx.curve, ctx.labelled, ctx.trained = curve, labelled, any(ctx.needs_input_grad[1:3])
        ctx.counted = counted
        right = weight.index_select(0, targets).to(x.dtype).to(wide)  # also refuses a target outside the vocabulary
        largest, mass = x.new_full((len(x), 1), -torch.inf, dtype=wide), x.new_zeros((len(x), 1), dtype=wide)
        chosen, chosen_slope = torch.zeros_like(mass), torch.ones_like(mass)
        dx = torch.zeros_like(right) if learns and ctx.needs_input_grad[0] and not ctx.trained else None
        for words, times in _slices(x, len(weight), labelled):
            with placeholders.counted(times):
                tile = weight[words].to(x.dtype)
                z, slope = _logits(x, tile, bias, words, curve)
                at, here = _places(targets, words.start, len(tile))
                chosen = torch.where(here, z.gather(1, at), chosen)
                chosen_slope = chosen_slope if slope is None else torch.where(here, slope.gather(1, at), chosen_slope)
                earlier, largest = largest, torch.maximum(largest, z.amax(1, keepdim=True))
                fading = _exp_(earlier, largest)
                mass.mul_(fading).add_(_exp_(z, largest).sum(1, keepdim=True))
                if dx is not None:
                    _add_product(dx.mul_(fading), z if slope is None else z.mul_(slope), tile)
        normalizer = largest + mass.log()
        if dx is not None:
            ctx.save_for_backward(dx.div_(mass).sub_(right.mul_(chosen_slope)))
        else:
            ctx.save_for_backward(x, weight, bias, targets, normalizer)
        losses = normalizer - chosen
        losses = losses if counted is None else losses.mul_(counted)
        return losses.sum() if summed else losses

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:  # type: ignore[override]
        factor = gradients[0] * (ctx.curve.before * ctx.curve.after)
        factor = factor if ctx.counted is None else factor * ctx.counted
        if not ctx.trained:
            return ctx.saved_tensors[0] * factor, None, None, None, None, None, None, None, None
        x, weight, bias, targets, normalizer = ctx.saved_tensors
        dx = torch.zeros_like(x, dtype=normalizer.dtype)
        dweight = x.new_zeros(weight.shape, dtype=dx.dtype) if ctx.needs_input_grad[1] else None
        dbias = x.new_zeros(len(weight), dtype=dx.dtype) if ctx.needs_input_grad[2] else None
        for words, times in _slices(x, len(weight), ctx.labelled):
            with placeholders.counted(times):
                tile = weight[words].to(x.dtype)
                z, slope = _logits(x, tile, bias, words, ctx.curve)
                at, here = _places(targets, words.start, len(tile))
                dz = _exp_(z, normalizer).scatter_add_(1, at, -here.to(z.dtype))
                dz.mul_(factor if slope is None else slope.mul_(factor))
                _add_product(dx, dz, tile)
                if dweight is not None:
                    _add_product(dweight[words], dz.T, x)
                if dbias is not None:
                    dbias[words] = dz.sum(0)
        return dx, dweight, dbias, None, None, None, None, None, None


def _places(targets: Tensor, start: int, count: int) -> tuple[Tensor, Tensor]:
    """Each target's column in a slice of the vocabulary, and whether it is in that slice at all."""
    column = targets[:, None] - start
    inside = column.clamp(0, count - 1)
    return inside, inside == column
