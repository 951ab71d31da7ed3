"""A stand-in for a tensor that is too large to be made without need."""

from __future__ import annotations

import operator
from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor
from torch.utils._pytree import tree_map_only


class LazyTensor:
    """A subclass handles the operations that it can do without the tensor. All others get `whole`."""

    def whole(self) -> Tensor:
        raise NotImplementedError

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or not hasattr(Tensor, name):
            raise AttributeError(name)
        return getattr(self.whole(), name)

    @classmethod
    def __torch_function__(
        cls, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        args, kwargs = tree_map_only(LazyTensor, lambda lazy: lazy.whole(), (args, kwargs))
        return func(*args, **(kwargs or {}))


def _delegate(name: str, *, reflected: bool = False) -> None:
    """Python does not ask ``__getattr__`` for operators."""
    apply = getattr(operator, f"__{name}__")
    if reflected:
        setattr(LazyTensor, f"__r{name}__", lambda lazy, other: apply(other, lazy.whole()))
    setattr(LazyTensor, f"__{name}__", lambda lazy, *args: apply(lazy.whole(), *args))


for _name in ("add", "sub", "mul", "truediv", "matmul", "pow"):
    _delegate(_name, reflected=True)
for _name in ("getitem", "setitem", "neg", "lt", "le", "gt", "ge"):
    _delegate(_name)
