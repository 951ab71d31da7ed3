"""A stand-in for a large tensor that is materialised only when needed."""

from __future__ import annotations

import operator
from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor

from shoal.devices.torch_private import tree_map_only


class LazyTensor:
    """Subclasses implement the operations that avoid materialising. All other operations call `whole`."""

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
    """Forward an operator to `whole`; Python bypasses ``__getattr__`` for operators."""
    apply = getattr(operator, f"__{name}__")
    if reflected:
        setattr(LazyTensor, f"__r{name}__", lambda lazy, other: apply(other, lazy.whole()))
    setattr(LazyTensor, f"__{name}__", lambda lazy, *args: apply(lazy.whole(), *args))


for _name in ("add", "sub", "mul", "truediv", "matmul", "pow"):
    _delegate(_name, reflected=True)
for _name in ("getitem", "setitem", "neg", "lt", "le", "gt", "ge"):
    _delegate(_name)
