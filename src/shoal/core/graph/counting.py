"""Count the FLOPs of running code with torch's formulas."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor
from torch.utils.flop_counter import flop_registry, sdpa_backward_flop_count, sdpa_flop_count

from shoal.core.graph import fake_results
from shoal.core.graph.fake_tensors import TooLarge
from shoal.devices.torch_private import CPU_ATTENTION, CPU_ATTENTION_BACKWARD, UNSAFE_VIEW, DispatchMode, is_plain_fake
from shoal.tensors.placeholders import multiplicity

DEVICE = torch.ops.prim.device.default


class FlopCount(DispatchMode):
    """Adds up torch's formulas for every operator that runs.

    torch's `FlopCounterMode` omits attention on the CPU, and imports the compiler, which takes seconds.

    Args:
        most: more FLOPs than this raise `TooLarge`.
        skips_masked: causal attention counts half, as a GPU's kernels skip the masked scores.
    """

    def __init__(self, most: float = math.inf, *, skips_masked: bool = False) -> None:
        super().__init__()
        self.flops = 0.0
        self._most = most
        self._skips_masked = skips_masked
        self.touched_bytes = 0.0  # read and written by operators that are not mere views
        self.most_bytes = 0.0  # the most that a single operator touched

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func.namespace == "prim":  # fake tensors ask for their device all the time
            return args[0].device if func is DEVICE and is_plain_fake(args[0]) else func(*args, **(kwargs or {}))
        out = fake_results.call(func, args, kwargs or {})
        packet = func.overloadpacket
        times = multiplicity.get()
        formula = _ATTENTION.get(packet)
        if formula is not None:
            is_halved = self._skips_masked and any(argument is True for argument in args)  # its only flag is is_causal
            self.flops += times * formula(*args) / (2 if is_halved else 1)
        elif packet in flop_registry:
            self.flops += times * flop_registry[packet](*args, **(kwargs or {}), out_val=out)
        if self.flops > self._most:
            raise TooLarge
        if not func.is_view and func is not UNSAFE_VIEW:  # a view, though not tagged as one
            tensors = tensors_in((args, [*(kwargs or {}).values()], out))
            touched = float(sum(t.numel() * t.element_size() for t in tensors))
            self.touched_bytes += times * touched
            self.most_bytes = max(self.most_bytes, touched)
        return out


def is_product(func: Any) -> bool:
    """Whether an operator's FLOPs are counted."""
    return func.overloadpacket in _ATTENTION or func.overloadpacket in flop_registry


def touches_memory(func: Any) -> bool:
    """Whether an operator does more than to make a view or to allocate."""
    return not (func.is_view or func is UNSAFE_VIEW or "empty" in func.overloadpacket.__name__)


def distinct_bytes(tensor: Tensor) -> int:
    """Its bytes without the repetitions of a broadcast."""
    if tensor.layout != torch.strided:
        return 0
    sizes = (size for size, stride in zip(tensor.shape, tensor.stride(), strict=True) if stride)
    return math.prod(sizes) * tensor.element_size()


def tensors_in(value: Any) -> Iterable[Tensor]:
    """The tensors among an operator's arguments or results."""
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, list | tuple):
        for item in value:
            yield from tensors_in(item)


def _ungrouped(query: Tensor, key: Tensor, value: Tensor) -> list[tuple[int, ...]]:
    """The shapes with the query's heads. The formulas of torch 2.10 and 2.11 refuse grouped-query attention."""
    return [(*query.shape[:2], *tensor.shape[2:]) for tensor in (query, key, value)]


_ATTENTION: dict[Any, Callable[..., float]] = {
    CPU_ATTENTION: lambda q, k, v, *_: float(sdpa_flop_count(*_ungrouped(q, k, v))),
    CPU_ATTENTION_BACKWARD: lambda g, q, k, v, *_: float(sdpa_backward_flop_count(g.shape, *_ungrouped(q, k, v))),
}
