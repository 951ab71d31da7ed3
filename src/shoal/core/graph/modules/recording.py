"""Record one eager training pass: the memory that every operator reads and writes, and the cost of each layer.

The pass is divided into *sections*: a new one begins whenever the model calls one of its layers for the first time.
Tensors are identified by their storage, so a view counts as its base.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from shoal.core.graph.counting import FlopCount, tensors_in
from shoal.core.graph.live_bytes import LiveBytes
from shoal.devices.torch_private import current_node, next_node_number, node_number, schema_of, tree_leaves
from shoal.tensors.storage import source_of

_SHAPE_ONLY = frozenset(
    {"empty_like", "zeros_like", "ones_like", "full_like", "rand_like", "randn_like"}
    | {"new_empty", "new_empty_strided", "new_zeros", "new_ones", "new_full"}
)
_ESCAPES = (torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape)


@dataclass(frozen=True, slots=True)
class Event:
    """One operator of the forward pass; storages by their numbers.

    Args:
        inside: it ran within a layer that has parameters, which later stages skip.
        escapes: its result steers Python code, as a number or as a shape.
    """

    section: int
    inside: bool
    reads: tuple[int, ...]
    writes: tuple[int, ...]
    escapes: bool


@dataclass(frozen=True, slots=True)
class Argument:
    """A tensor that a layer is called with, and that fills its whole storage."""

    position: int
    shape: tuple[int, ...]
    dtype: str
    gradient: bool


@dataclass(slots=True)
class Section:
    """Costs are for the whole batch. Parameter-shaped tensors do not grow with it, and are counted as `fixed`.

    Args:
        arguments: storage → the argument of the call that holds it.
        recomputed: the model checkpoints the layer itself, so it is called again in the backward pass.
        peak, fixed_peak: the peak allocation, beyond what earlier sections held.
    """

    module: str
    arguments: dict[int, Argument] = field(default_factory=dict)
    recomputed: bool = False
    forward_flops: float = 0.0
    backward_flops: float = 0.0
    weight_flops: float = 0.0
    touched_bytes: float = 0.0
    deferred_bytes: float = 0.0
    saved: dict[int, int] = field(default_factory=dict)
    fixed_saved: dict[int, int] = field(default_factory=dict)
    peak: int = 0
    fixed_peak: int = 0
    held: tuple[int, int] = (0, 0)


class Recording(FlopCount):
    """Enter this and `watching` around the forward and the backward pass.

    Attributes:
        visible: storages that layers returned.
        unwritable: storages whose views autograd forbids writing in place.
        tables: storages of embeddings that look up the token ids, the batch's first tensor.
    """

    def __init__(self, model: nn.Module, batch: Sequence[Tensor], most_flops: float) -> None:
        super().__init__(most_flops)
        self.sections = [Section("")]
        self.events: list[Event] = []
        self.visible: set[int] = set()
        self.unwritable: set[int] = set()
        self.tables: set[int] = set()
        self._model = model
        self._section = 0
        self._backward = False
        self._calls: list[bool] = []  # for each running layer, whether it has parameters
        self._first_node = [0]  # autograd's sequence number at the start of each section
        self._live = LiveBytes(model, batch)
        self.numbers = self._live.numbers
        trained = [p.shape for p in model.parameters() if p.requires_grad and p.ndim == 2]
        self._trained_shapes = {*trained, *(shape[::-1] for shape in trained)}
        self._sources: dict[int, int] = {}  # reading a cache counts as reading what it was made from
        self._tokens = self.numbers(batch[:1])

    @contextmanager
    def watching(self, layers: Iterable[str]) -> Iterator[None]:
        """Record the calls of these modules, and the tensors that autograd saves."""
        with ExitStack() as stack:
            for path in layers:
                module = self._model.get_submodule(path)
                stack.enter_context(
                    module.register_forward_pre_hook(partial(self._enter, path), with_kwargs=True, prepend=True)
                )
                stack.enter_context(module.register_forward_hook(self._leave, always_call=True))
            for p in self._model.parameters():
                if p.requires_grad:
                    stack.enter_context(p.register_hook(self._accumulated))
            stack.enter_context(torch.autograd.graph.saved_tensors_hooks(self._save, lambda tensor: tensor))
            yield

    def finish_forward(self, results: Iterable[Tensor]) -> None:
        """Mark the start of the backward pass."""
        self.events.append(Event(self._section, False, self.numbers(results), (), False))
        self._backward = True

    def _enter(self, path: str, module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        known = next((section for section in self.sections if section.module == path), None)
        if known is not None and self._backward:
            known.recomputed = True
        elif known is None and not self._calls and not self._backward:
            held = (self._live.growing.total, self._live.fixed.total)
            section = Section(path, arguments=self._arguments(tree_leaves((args, kwargs))), held=held)
            self._section = len(self.sections)
            self.sections.append(section)
            self._first_node.append(next_node_number())
        self._calls.append(next(module.parameters(), None) is not None)

    def _arguments(self, leaves: Sequence[Any]) -> dict[int, Argument]:
        arguments: dict[int, Argument] = {}
        for position, leaf in enumerate(leaves):
            if isinstance(leaf, Tensor) and _fills_storage(leaf):
                (number,) = self.numbers([leaf])
                if number not in arguments or leaf.requires_grad > arguments[number].gradient:
                    dtype = str(leaf.dtype).removeprefix("torch.")
                    arguments[number] = Argument(position, tuple(leaf.shape), dtype, leaf.requires_grad)
        return arguments

    def _leave(self, module: nn.Module, args: Any, output: Any) -> None:
        self._calls.pop()
        if not self._calls:
            self.visible.update(self.numbers(x for x in tree_leaves(output) if isinstance(x, Tensor)))

    _leave.shoal_passive = True  # type: ignore[attr-defined]

    def _save(self, tensor: Tensor) -> Tensor:
        if self._live.is_temporary(tensor) and not self._backward:
            section = self.sections[self._section]
            saved = section.fixed_saved if self._live.is_fixed(tensor) else section.saved
            (number,) = self.numbers([tensor])
            saved[number] = tensor.untyped_storage().nbytes()
        return tensor.detach()

    def _accumulated(self, gradient: Tensor | None) -> None:
        """In training a parameter's gradient is added to a preallocated one, and freed."""
        for number in self.numbers([] if gradient is None else [gradient]):
            self._live.release(number)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        flops = self.flops
        touched = self.touched_bytes
        out = super().__torch_dispatch__(func, types, args, kwargs)
        outputs = list(tensors_in(out))
        read = list(tensors_in([*args, *(kwargs or {}).values()]))
        for tensor in read:
            if (source := source_of(tensor)) is not None:
                self._sources[self.numbers([tensor])[0]] = self.numbers([source])[0]
        if func.is_view:
            self.unwritable.update(self.numbers(outputs) if len(outputs) > 1 else ())
            return out
        if func.namespace == "prim":
            return out
        if self._backward:
            self._count_backward(self.flops - flops, read, outputs)
        else:
            self.sections[self._section].forward_flops += self.flops - flops
            self.sections[self._section].touched_bytes += self.touched_bytes - touched
            self._note(func, args, read, outputs)
        self._allocate(outputs, read)
        return out

    def _note(self, func: Any, args: Sequence[Any], read: Sequence[Tensor], outputs: Sequence[Tensor]) -> None:
        name = func.overloadpacket.__name__
        written = [a for a, schema in zip(args, schema_of(func).arguments, strict=False) if schema.is_write]
        if "batch_norm" in name:  # its schema does not say that it writes the running statistics
            written += args[3:5]
        reads = tuple(self._sources.get(n, n) for n in self.numbers([] if name in _SHAPE_ONLY else read))
        escapes = not outputs or any(tag in func.tags for tag in _ESCAPES)
        writes = self.numbers([*outputs, *tensors_in(written)])
        if not name.startswith("_assert"):
            self.events.append(Event(self._section, any(self._calls), reads, writes, escapes and name != "index"))
        if name == "embedding" and reads[-1] in self._tokens:
            self.tables.add(reads[0])

    def _count_backward(self, flops: float, read: Sequence[Tensor], outputs: Sequence[Tensor]) -> None:
        node = current_node()
        if node is not None and not hasattr(node, "variable"):  # accumulators have no place in the order
            self._section = bisect_right(self._first_node, node_number(node)) - 1
        section = self.sections[self._section]
        section.backward_flops += flops
        if flops and outputs[0].shape in self._trained_shapes:
            section.weight_flops += flops
            section.deferred_bytes += sum(tensor.nbytes for tensor in read)

    def _allocate(self, outputs: Iterable[Tensor], read: Iterable[Tensor]) -> None:
        existing = set(self.numbers(read))
        for tensor in outputs:
            if existing.isdisjoint(self.numbers([tensor])):
                self._live.allocate(tensor)
        section = self.sections[self._section]
        section.peak = max(section.peak, self._live.growing.total - section.held[0])
        section.fixed_peak = max(section.fixed_peak, self._live.fixed.total - section.held[1])


def _fills_storage(tensor: Tensor) -> bool:
    if tensor.layout != torch.strided or tensor.nbytes != tensor.untyped_storage().nbytes():
        return False
    return all(stride or size == 1 for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
