"""The operator graph as data: what there is to compute, and what it costs. No torch in here.

Costs are linear in the number of samples of a micro-batch: so much per sample, and so much whatever their number.
"""

from __future__ import annotations

import hashlib
import json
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
    """The tensor that an operator makes: ``per_sample × samples + fixed`` elements.

    Args:
        dtype: ``"float32"``, without ``torch.``.
        gradient: does the loss depend on it through anything trainable? If not, nothing comes back for it.
        per_step: it is the same for all micro-batches of a step (a parameter), so it travels once a step.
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
    """What computing takes, per sample.

    Args:
        forward_flops, backward_flops: of the two passes.
        weight_flops: the part of `backward_flops` that makes parameters' gradients (zero-bubble schedules move it).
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
        """(FLOPs, bytes touched) of an action (F, B, I or W) on so many samples: what `Device.seconds` asks for.

        Args:
            recompute: a backward pass makes the forward pass again, or this fraction of it.
        """
        flops, touched = {
            "F": (self.forward_flops, self.touched_bytes),
            "B": (self.backward_flops, 2 * self.touched_bytes),
            "I": (self.backward_flops - self.weight_flops, self.touched_bytes),
            "W": (self.weight_flops, self.touched_bytes),
        }[kind]
        if kind in "BI":
            flops, touched = flops + recompute * self.forward_flops, touched + recompute * self.touched_bytes
        return samples * flops, samples * touched


@dataclass(frozen=True, slots=True, kw_only=True)
class Cost(Passes):
    """The same with what is held, which can all be summed over operators.

    Args:
        parameter_bytes, trainable_numel, buffer_bytes: of the operators' own tensors.
        saved_fixed_bytes: what autograd keeps whatever the number of samples (parameters in another precision).
        deferred_bytes: per sample, what the gradient of a weight is made of, if that is made later (zero-bubble).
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
        parameter_numel: of `parameters`.
        largest_bytes: of the largest one that is trained.
        saved_at: the operator whose `saved_bytes` have the memory of this one's value; empty if autograd lets it go.
        passing_bytes: per sample, of what it makes and of what it reads and has a gradient: so much comes and goes with
            its forward pass, and again, as gradients, with its backward pass.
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

    Costs are sums over its operators, per sample. `peak_bytes` is the most, per sample, that is there while it is
    computed, forward or back: what its operators up to one saved, and what comes and goes with that one. Layers are in
    topological order, so every cut between two neighbours is a valid one; `OpGraph.crossing` says what would travel.

    Args:
        whole: the layer of the graph before it was split of which this is a piece; empty: it is as it was.
        part: of a region: its name, and which part of it this is.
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
"""What becomes of the values of a region's parts: they are added up, put side by side, or are shares of a cross
entropy."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Shared:
    """A parameter that the operators of a region use.

    Args:
        name, shape, dtype: as in ``named_parameters()``, ``"float32"``.
        trained: does it get a gradient?
        dim: along which its parts are cut; None: every part needs all of it.
        strips: so many equal strips lie side by side along `dim`, each of which is shared out alike: queries, keys and
            values in one matrix.
        once: the first part alone needs it, and all of it: a bias that is added to a sum.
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
    """Operators of a layer that can be computed in parts, on several devices at a time: heads of an attention, columns
    of a feed-forward layer, channels of a convolution, rows of a vocabulary. Costs are sums over its operators.

    Args:
        name: of the innermost module that has all its parameters.
        layer: the place in ``graph.layers`` of the (first) layer that it is in.
        ops: in the graph's order. All but the last are read inside alone.
        units: it consists of so many equal units, each of which belongs to one part.
        join: how the values of the parts become that of the last operator.
        reads: the operators outside whose values every part needs whole.
        value: the last operator, whose value all who come after read.
        given: what a part hands out to be joined; where values are put side by side, all parts together.
        summed: operators whose parts have whole values, of which the sum counts.
        parameters: which parts need which of them.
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
    """An operator that multiplies by a trained weight [outputs, inputs], which no other uses.

    Args:
        layer: its place in ``graph.layers``.
        weight: as in ``named_parameters()``.
        reads: a name for what is multiplied, of which a sample has so many `rows`.
        item_bytes: of an element of the weight.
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
        """Equal for the maps of a layer that read the same."""
        return self.layer, self.reads


@dataclass(frozen=True, slots=True)
class End:
    """Of a part of the model that learns by a loss of its own.

    Args:
        loss, weight: as of `OpGraph`, for this part.
        value: what the part hands on; no gradient comes back for it.
    """

    loss: str
    weight: str
    value: str


@dataclass(frozen=True, kw_only=True)
class OpGraph:
    """Args:
    ops: in topological order; every input comes before its users.
    loss: the operator whose value is summed over micro-batches and differentiated.
    weight: the operator that counts valid targets.
    layers: every operator but the placeholders is in exactly one.
    ends: of all parts but the last, where parts of the model learn by losses of their own.
    regions: what can be computed in parts; see `shoal.core.graph.splitting`. They share no operator.
    splits: region → the units of each of its parts, if this graph was rewritten so.
    cuts: where stages can run the model's own modules; None: nobody has looked.
    of_modules: its operators are what lies between these cuts, and can be run in no other way. With activation
        checkpointing a stage then keeps the input of each repeated block, not only its own.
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
        """Is it the whole model as one operator, which no planner can cut?"""
        return len(self.ops) == 1

    @cached_property
    def by_name(self) -> Mapping[str, Op]:
        return {op.name: op for op in self.ops}

    @cached_property
    def users(self) -> Mapping[str, tuple[str, ...]]:
        """Operator → operators that read its value, in order."""
        found: dict[str, list[str]] = {op.name: [] for op in self.ops}
        for op in self.ops:
            for name in op.inputs:
                found[name].append(op.name)
        return {name: tuple(users) for name, users in found.items()}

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
        """The frozen variables among `incoming`. They never travel: every stage that reads one holds a copy."""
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
        """Equal for equal graphs: peers that captured different ones must find out."""
        return hashlib.sha256(json.dumps(self.to_dict(), sort_keys=True).encode()).hexdigest()[:16]

    def to_dict(self) -> dict[str, Any]:
        told = {"ops": [asdict(op) for op in self.ops], "loss": self.loss, "weight": self.weight}
        return told | ({"ends": [asdict(end) for end in self.ends]} if self.ends else {})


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
    """A layer of each run of operators, with its name. A variable lives with its first user.

    Args:
        ops: all of the graph, among them its variables.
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
    return tuple(
        group([*(v for op in members for v in variables.get(op.name, ())), *members], name) for name, members in runs
    )
