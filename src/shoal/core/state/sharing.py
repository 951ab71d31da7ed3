"""Find tensors of a model that share memory. Moving one of them into a bucket would silently separate them."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from shoal.errors import UserError


@dataclass(frozen=True, slots=True)
class _Span:
    """The memory from the first to the last element of `tensor`, in bytes."""

    name: str
    tensor: Tensor
    start: int
    stop: int

    @property
    def dense(self) -> bool:
        return self.stop - self.start == self.tensor.numel() * self.tensor.element_size()

    def marks(self, start: int, stop: int) -> Tensor:
        """A mask of the bytes from `start` to `stop` that its elements occupy; the range must cover the span."""
        size, found = self.tensor.element_size(), torch.zeros(stop - start, dtype=torch.bool)
        strides = [stride * size for stride in self.tensor.stride()]
        found.as_strided((*self.tensor.shape, size), (*strides, 1), self.start - start).fill_(True)
        return found


def refuse_shared(model: nn.Module, moved: Collection[str], *, key: str | None = None) -> None:
    """Check that no other tensor of `model` shares memory with the parameters `moved`.

    Args:
        key: the job's key, for the error.

    Raises:
        UserError: names the first such pair.
    """
    buffers = {name for name, _ in model.named_buffers()}
    for one, other in _overlapping(model):
        if one in moved or other in moved:
            trained, shared = (one, other) if one in moved else (other, one)
            kind, hint = "parameter", "make them one parameter, as in head.weight = embed.weight"
            if shared in buffers:
                kind, hint = "buffer", "compute it from the parameter in forward(), or register a .clone()"
            raise UserError(f"{kind} {shared!r} shares memory with parameter {trained!r}", key=key, hint=hint)


def _overlapping(model: nn.Module) -> Iterator[tuple[str, str]]:
    """Names of any two parameters or buffers that have an element's memory in common."""
    before: list[_Span] = []
    for span in sorted(_spans(model), key=lambda span: span.start):
        before = [each for each in before if each.stop > span.start]
        yield from ((each.name, span.name) for each in before if _meet(each, span))
        before.append(span)


def _spans(model: nn.Module) -> Iterator[_Span]:
    seen = set[int]()
    for name, t in [*model.named_parameters(), *model.named_buffers()]:
        local = type(t) in (Tensor, nn.Parameter) and t.layout == torch.strided and not t.is_nested
        if not local or t.device.type == "meta" or not t.numel() or id(t) in seen:
            continue
        seen.add(id(t))  # a parameter may be registered as a buffer, too
        extent = 1 + sum((size - 1) * stride for size, stride in zip(t.shape, t.stride(), strict=True))
        yield _Span(name, t, t.data_ptr(), t.data_ptr() + extent * t.element_size())


def _meet(one: _Span, other: _Span) -> bool:
    """Whether the two share an element, given that `other` starts within `one`."""
    if one.tensor.device != other.tensor.device:
        return False
    if one.start == other.start or one.dense:
        return True
    stop = max(one.stop, other.stop)
    return bool((one.marks(one.start, stop) & other.marks(one.start, stop)).any())
