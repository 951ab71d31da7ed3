"""The operator graph and its costs as plain data, without torch.

Costs are linear in the micro-batch size: an amount per sample plus a fixed amount.
"""

from __future__ import annotations

import hashlib
import json
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields
from functools import cached_property
from itertools import accumulate
from typing import Any, Literal

from shoal.core.graph.spans import Cuts
from shoal.errors import UserError

Kind = Literal["placeholder", "variable", "parametric", "non-parametric", "loss"]
"""As in FusionLLM: a placeholder is part of the batch; a variable is a parameter that several operators use (a tied
embedding); a parametric operator has parameters that it alone uses; the loss starts the backward pass."""

ITEM_BYTES = {
    "float64": 8, "float32": 4, "float16": 2, "bfloat16": 2, "int64": 8, "int32": 4, "int16": 2, "int8": 1, "uint8": 1,
    "bool": 1, "complex64": 8, "complex128": 16,
}  # fmt: skip


@dataclass(frozen=True, slots=True, kw_only=True)
class Value:
    """An operator's output tensor, of ``per_sample × samples + fixed`` elements.

    Args:
        dtype: ``"float32"``, without ``torch.``.
        gradient: whether it has a gradient in the backward pass.
        per_step: it is the same for all micro-batches of a step (a parameter), so it is sent once per step.
    """

    per_sample: float
    fixed: float = 0.0
    dtype: str = "float32"
    gradient: bool = True
    per_step: bool = False

    def numel(self, samples: int) -> int:
        return round(self.per_sample * samples + self.fixed)

    def nbytes(self, samples: int) -> int:
        return self.numel(samples) * ITEM_BYTES.get(self.dtype, 4)


@dataclass(frozen=True, slots=True, kw_only=True)
class Passes:
    """The cost of the forward and the backward pass, per sample.

    Args:
        weight_flops: the part of `backward_flops` for parameter gradients, which zero-bubble schedules defer.
        touched_bytes: read and written by the forward pass, which bounds elementwise operators; a backward pass touches
            twice as much.
        saved_bytes: what autograd keeps from the forward pass until the backward pass.
    """

    forward_flops: float = 0.0
    backward_flops: float = 0.0
    weight_flops: float = 0.0
    touched_bytes: float = 0.0
    saved_bytes: float = 0.0

    def cost(self, kind: str, samples: float, recompute: float = False) -> tuple[float, float]:
        """(FLOPs, bytes touched) of an action (F, B, I or W) on `samples` samples, for `Device.seconds`.

        Args:
            recompute: the backward pass repeats the forward pass, or this fraction of it.
        """
        flops, touched = {
            "F": (self.forward_flops, self.touched_bytes),
            "B": (self.backward_flops, 2 * self.touched_bytes),
            "I": (self.backward_flops - self.weight_flops, self.touched_bytes),
            "W": (self.weight_flops, self.touched_bytes),
        }[kind]
        if kind in "BI":
            flops = flops + recompute * self.forward_flops
            touched = touched + recompute * self.touched_bytes
        return samples * flops, samples * touched


@dataclass(frozen=True, slots=True, kw_only=True)
class Cost(Passes):
    """`Passes` with memory; all fields can be summed over operators.

    Args:
        parameter_bytes, trainable_numel, buffer_bytes: sizes of the operators' own tensors.
        saved_fixed_bytes: what autograd saves independently of the batch size (parameters cast to another precision).
        deferred_bytes: per sample, the tensors kept for a deferred weight gradient (zero-bubble).
    """

    parameter_bytes: int = 0
    trainable_numel: int = 0
    buffer_bytes: int = 0
    saved_fixed_bytes: float = 0.0
    deferred_bytes: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Op(Cost):
    """One operator. Operators that only prepare others (constants, shapes, unpacking) are part of those.

    Args:
        name: unique; the name of the captured graph's node.
        target: what it computes, ``"aten.linear.default"``.
        module: path of the module that called it, ``"blocks.0.attend.qkv"``; empty outside all modules.
        inputs: names of the operators whose values it reads, each once, in order.
        parameters: names of the parameters that it alone uses, as in ``named_parameters()``; a variable's own name.
        buffers: names of the buffers that it reads or writes.
        parameter_numel: elements of `parameters`.
        largest_bytes: size of its largest trainable parameter.
        saved_at: the operator whose `saved_bytes` include this one's output; empty if autograd does not save it.
        passing_bytes: transient memory per sample: its outputs, and its inputs that have gradients. It is needed during
            the forward pass, and again for gradients during the backward pass.
    """

    name: str
    kind: Kind
    target: str = ""
    module: str = ""
    inputs: tuple[str, ...] = ()
    value: Value
    parameters: tuple[str, ...] = ()
    buffers: tuple[str, ...] = ()
    parameter_numel: int = 0
    largest_bytes: int = 0
    saved_at: str = ""
    passing_bytes: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Layer(Cost):
    """Operators that stay together when a planner cuts: a module, or what lies between two modules.

    Costs are sums over its operators, per sample. `peak_bytes` is its peak memory per sample in either pass: the
    maximum, over its operators, of the bytes saved so far plus that operator's `passing_bytes`. Layers are in
    topological order, so a cut between any two neighbours is valid; `OpGraph.crossing` lists what would be sent.

    Args:
        whole: the original layer from which `split` made this one; empty if it was not split.
        part: (region name, part index) if it is a part of a region.
    """

    name: str
    ops: tuple[str, ...]
    peak_bytes: float = 0.0
    largest_bytes: int = 0
    whole: str = ""
    part: tuple[str, int] | None = None

    @property
    def flops(self) -> float:
        return self.forward_flops + self.backward_flops


Join = Literal["sum", "concatenate", "log-sum-exp"]
"""How the outputs of a region's parts are combined; ``"log-sum-exp"`` is for a vocabulary-parallel cross entropy."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Shared:
    """A parameter that the operators of a region use.

    Args:
        name, shape, dtype: as in ``named_parameters()``, ``"float32"``.
        trained: whether it gets a gradient.
        dim: the dimension along which it is sliced; None: every part needs all of it.
        strips: the number of equal strips along `dim` that are each sliced alike, as in a fused QKV matrix.
        once: only the first part needs it, and needs all of it: a bias that is added to a sum.
    """

    name: str
    shape: tuple[int, ...]
    dtype: str
    trained: bool
    dim: int | None = None
    strips: int = 1
    once: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Region(Cost):
    """A tensor-parallel region: operators that several devices can compute in parts. Its units are attention heads,
    feed-forward columns, convolution channels or vocabulary rows. Costs are sums over its operators.

    Args:
        name: the innermost module that holds all its parameters.
        layer: the index in ``graph.layers`` of its (first) layer.
        ops: in the graph's order. Only the last is read outside the region.
        units: the number of its equal units, each of which belongs to one part.
        join: how the parts' outputs become the last operator's.
        reads: the outside operators whose whole outputs every part needs.
        value: the last operator.
        given: a part's output before the join; for a concatenation, that of all parts together.
        summed: operators whose parts produce full-sized partial sums.
        parameters: its parameters, and how they are sliced.
    """

    name: str
    layer: int
    ops: tuple[str, ...]
    units: int
    join: Join
    reads: tuple[str, ...]
    value: str
    given: Value
    summed: tuple[str, ...] = ()
    parameters: tuple[Shared, ...] = ()

    @property
    def flops(self) -> float:
        return self.forward_flops + self.backward_flops


@dataclass(frozen=True, slots=True, kw_only=True)
class LinearMap:
    """A linear layer with a trainable weight [outputs, inputs] that no other operator uses.

    Args:
        layer: its index in ``graph.layers``.
        weight: as in ``named_parameters()``.
        reads: the name of its input, which has `rows` rows per sample.
        item_bytes: the size of one element of the weight.
    """

    op: str
    layer: int
    weight: str
    reads: str
    rows: int
    inputs: int
    outputs: int
    item_bytes: int

    @property
    def nbytes(self) -> int:
        return self.inputs * self.outputs * self.item_bytes

    @property
    def input(self) -> tuple[int, str]:
        """A key that is equal for linear layers with the same layer and input."""
        return self.layer, self.reads


@dataclass(frozen=True, slots=True)
class End:
    """The end of a part of the model that trains with a local loss.

    Args:
        loss, weight: as in `OpGraph`, for this part.
        value: the part's output, which gets no gradient from later parts.
    """

    loss: str
    weight: str
    value: str


@dataclass(frozen=True, kw_only=True)
class OpGraph:
    """A model's training pass as a graph of operators.

    Args:
        ops: in topological order.
        loss: the operator whose value is summed over micro-batches and differentiated.
        weight: the operator that counts valid targets.
        layers: every operator but the placeholders is in exactly one.
        ends: with local losses, the end of each part but the last.
        regions: the disjoint tensor-parallel regions; see `shoal.core.graph.operators.splitting`.
        splits: region → the units of each of its parts, if this graph was split.
        cuts: where stages can run the model's own modules; None: not analysed.
        of_modules: this is a module graph, whose operators are the intervals between `cuts` and can only run as
            modules. With activation checkpointing a stage then keeps the input of each repeated block.
    """

    ops: tuple[Op, ...]
    loss: str
    weight: str
    layers: tuple[Layer, ...] = field(default=())
    ends: tuple[End, ...] = ()
    regions: Sequence[Region] = ()
    splits: Mapping[str, tuple[int, ...]] = field(default_factory=dict)
    cuts: Cuts | None = None
    of_modules: bool = False

    @property
    def whole(self) -> bool:
        """Whether the whole model is one operator, which no planner can cut."""
        return len(self.ops) == 1

    @cached_property
    def by_name(self) -> Mapping[str, Op]:
        return {op.name: op for op in self.ops}

    @cached_property
    def users(self) -> Mapping[str, tuple[str, ...]]:
        """Operator → operators that read its value, in order."""
        by_op: dict[str, list[str]] = {op.name: [] for op in self.ops}
        for op in self.ops:
            for name in op.inputs:
                by_op[name].append(op.name)
        return {name: tuple(users) for name, users in by_op.items()}

    @cached_property
    def layer_of(self) -> Mapping[str, int]:
        """Operator → the index of its layer. Placeholders are in none: every device reads its own batches."""
        return {name: k for k, layer in enumerate(self.layers) for name in layer.ops}

    def incoming(self, ops: Iterable[str]) -> tuple[str, ...]:
        """What a device that computes `ops` needs from others: names of operators outside, in the graph's order."""
        inside = set(ops)
        wanted = {name for op in inside for name in self.by_name[op].inputs if name not in inside}
        return tuple(op.name for op in self.ops if op.name in wanted and op.kind != "placeholder")

    def frozen_inputs(self, ops: Iterable[str]) -> tuple[str, ...]:
        """The frozen variables among `incoming`. They are never sent: every stage that reads one holds a copy."""
        values = ((name, self.by_name[name].value) for name in self.incoming(ops))
        return tuple(name for name, value in values if value.per_step and not value.gradient)

    def crossing(self, cut: int) -> tuple[str, ...]:
        """Values that some layer before `cut` makes and some layer from `cut` on reads."""
        after = {name for layer in self.layers[cut:] for name in layer.ops}
        return tuple(name for name in self.incoming(after) if self.layer_of[name] < cut)

    def ops_of(self, layers: Iterable[int]) -> tuple[str, ...]:
        """The operators of these layers, in the graph's order."""
        wanted = {name for k in layers for name in self.layers[k].ops}
        return tuple(op.name for op in self.ops if op.name in wanted)

    def digest(self) -> str:
        """A hash that peers compare to detect that they captured different graphs."""
        return hashlib.sha256(json.dumps(self.to_dict(), sort_keys=True).encode()).hexdigest()[:16]

    def to_dict(self) -> dict[str, Any]:
        table = {"ops": [asdict(op) for op in self.ops], "loss": self.loss, "weight": self.weight}
        return table | ({"ends": [asdict(end) for end in self.ends]} if self.ends else {})


def kind_of(parameters: Sequence[str], *, loss: bool) -> Kind:
    """The kind of a computing operator with these own parameters."""
    if loss:
        return "loss"
    return "parametric" if parameters else "non-parametric"


def group(ops: Iterable[Op], name: str) -> Layer:
    """One layer of these operators.

    Raises:
        UserError: there are none.
    """
    ops = tuple(ops)
    if not ops:
        raise UserError("a layer without operators", value=name, hint="leave it out")
    saved = accumulate(op.saved_bytes for op in ops)
    sums: dict[str, Any] = {each.name: sum(getattr(op, each.name) for op in ops) for each in fields(Cost)}
    return Layer(
        name=name,
        ops=tuple(op.name for op in ops),
        **sums,
        peak_bytes=max(saved + op.passing_bytes for saved, op in zip(saved, ops, strict=True)),
        largest_bytes=max(op.largest_bytes for op in ops),
    )


def grouped(runs: Sequence[tuple[str, Sequence[Op]]], ops: Iterable[Op]) -> tuple[Layer, ...]:
    """One layer for each named run of operators. A variable goes into the layer of its first user.

    Runs of the same name, such as two calls of a module, are numbered from the second on.

    Args:
        ops: all operators of the graph, including its variables.
    """
    first: dict[str, str] = {}
    for _, members in runs:
        for op in members:
            for name in op.inputs:
                first.setdefault(name, op.name)
    variables: dict[str, list[Op]] = {}
    for op in ops:
        if op.kind == "variable":
            variables.setdefault(first[op.name], []).append(op)
    times = Counter[str]()
    layers = []
    for name, members in runs:
        times[name] += 1
        first_used = [variable for op in members for variable in variables.get(op.name, ())]
        layers.append(group([*first_used, *members], name if times[name] == 1 else f"{name} ({times[name]})"))
    return tuple(layers)
