"""Replaces torch's random numbers by constants, so that a row gives the same result in any batch."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from shoal.devices.torch_private import DispatchMode, schema_of

DROPOUT_ARGUMENTS = ("dropout_p", "dropout")
"""Those of the fused kernels of attention and of recurrent layers."""
TYPICAL_VALUE = 0.5
DRAWS: dict[str, Callable[[dict[str, Any]], Any]] = {
    "bernoulli": lambda given: given.get("p", given["self"]) > 0,
    "bernoulli_": lambda given: given.get("p", TYPICAL_VALUE) > 0,
    "uniform_": lambda given: (given.get("from", 0.0) + given.get("to", 1.0)) / 2,
    "normal_": lambda given: given.get("mean", 0.0) + TYPICAL_VALUE * given.get("std", 1.0),
    "randperm": lambda given: torch.arange(given["n"]),
    **dict.fromkeys(("randint", "randint_like"), lambda given: (given.get("low", 0) + given["high"]) // 2),
    **dict.fromkeys(("rand", "rand_like", "randn", "randn_like"), lambda _: TYPICAL_VALUE),
}
"""An operator → its result, from its arguments by name. Other operators stay random."""


class ConstantNoise(DispatchMode):
    """A context in which dropout keeps every value, also in a backward pass that repeats a layer.

    Attributes:
        has_half_precision: an operator has computed in 16 bits.
    """

    supports_higher_order_operators = True
    has_half_precision = False

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        schema = schema_of(func)
        if schema is None or func.namespace != "aten":
            return func(*args, **kwargs)
        names = [argument.name for argument in schema.arguments][: len(args)]
        given = dict(zip(names, args, strict=True)) | kwargs
        given |= {name: 0.0 for name in DROPOUT_ARGUMENTS if name in given}
        name = schema.name.removeprefix("aten::")
        if name == "native_dropout":
            given["p"] = 0.0
        result = func(*(given[each] for each in names), **{each: given[each] for each in kwargs})
        if name in DRAWS:
            result.copy_(torch.as_tensor(DRAWS[name](given)))
        self.has_half_precision |= isinstance(result, Tensor) and result.dtype in (torch.float16, torch.bfloat16)
        return result
