"""Sharding propagation: how a cut through one tensor of a captured pass extends through its producers and consumers.

A cut divides a region's units among parts: dimension `dim` of a tensor consists of `outer` strips of all units, each
unit `inner` wide. An operator that keeps units separate relates the cut of its output to those of its inputs. One that
sums over them yields partial sums.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import fx

from shoal.core.graph.operators import trace
from shoal.devices.torch_private import OpOverload

_SAMPLES = 1_000_003
"""A prime, so that sizes that depend on the number of samples differ from all others."""
_KNOWN = "shoal_shape"
"""The key under which shapes are cached: evaluating one takes as long as everything else here."""


class Cut(NamedTuple):
    dim: int
    outer: int = 1
    inner: int = 1


SUM = Cut(-1)
"""The cut of a tensor that is a sum over parts."""
LOSS = Cut(-2)
"""The cut of a cross entropy that is combined from all parts."""


class Whole(Exception):
    """The operator needs an uncut tensor."""


class Coarser(Exception):
    """The units are too fine: merge each `count` adjacent units, or the units that are `count` apart."""

    def __init__(self, count: int) -> None:
        super().__init__(count)
        self.count = count


@dataclass(frozen=True, slots=True)
class Related:
    """How an operator propagates cuts.

    Args:
        up: the output's cut → the cuts of the inputs; omitted inputs are read whole.
        down: an input and its cut → the output's cut, and the cuts of the inputs.
    """

    up: Callable[[Cut], Mapping[fx.Node, Cut]]
    down: Callable[[fx.Node, Cut], tuple[Cut, Mapping[fx.Node, Cut]]]


def shape_of(node: fx.Node) -> tuple[int, ...]:
    """The shape of a node's value; for a list of tensors, that of the first."""
    if _KNOWN not in node.meta:
        value = node.meta["val"]
        value = value[0] if isinstance(value, list | tuple) else value
        node.meta[_KNOWN] = tuple(trace.evaluate(size, _SAMPLES) for size in value.shape)
    return node.meta[_KNOWN]


def related(node: fx.Node, units: int) -> Related:
    """How `node` propagates cuts.

    Raises:
        Whole: it propagates none.
    """
    name = trace.base_name(node)
    if name in _RESHAPES:
        return _reshaped(node, units)
    if name in _PIECES:
        return _in_pieces(node, units)
    if name == "cat":
        return _joined(node, units)
    if name in _ALIGNED:
        return _aligned(node, *_ALIGNED[name](node))
    if name in _KEEPING or (isinstance(node.target, OpOverload) and torch.Tag.pointwise in node.target.tags):
        return _aligned(node, _broadcast(node.all_input_nodes, shape_of(node)))
    raise Whole


def resized(node: fx.Node, cuts: Mapping[str, Cut], part: Callable[[int], int]) -> tuple[Any, ...]:
    """The arguments of `node` with the sizes of a part.

    Args:
        cuts: the cut of each node of the region.
        part: maps a whole size to the part's.
    """
    name = trace.base_name(node)
    args = _args(node)
    read = next((cuts[n.name] for n in node.all_input_nodes if n.name in cuts), None)
    cut = cuts.get(node.name)
    if cut is None or read is None or cut.dim < 0:
        return args

    def sized(value: Any) -> Any:
        return part(value) if isinstance(value, int) and value > 0 else value

    if name in _SHAPED:
        return args[0], _with(args[1], cut.dim, sized), *args[2:]
    if name == "unflatten":
        first = _dim(args[1], args[0])
        return args[0], args[1], _with(args[2], cut.dim - first, sized) if cut.dim >= first else args[2]
    along = _dim(args[2] if len(args) > 2 else 0, args[0]) if name in ("split", "split_with_sizes") else None
    if along == read.dim:
        sizes = args[1]
        return args[0], [sized(size) for size in sizes] if isinstance(sizes, Sequence) else sized(sizes), *args[2:]
    if name in ("slice", "narrow") and _dim(args[1], args[0]) == read.dim:
        whole = shape_of(args[0])[read.dim]
        return args[0], args[1], *(sized(size) if size is not None and size < whole else size for size in args[2:])
    return args


def _with(sizes: Any, place: int, sized: Callable[[Any], Any]) -> list[Any]:
    return [sized(size) if at == place else size for at, size in enumerate(sizes)]


def _moved(cut: Cut, units: int, source: Sequence[int], target: Sequence[int]) -> Cut:
    """`cut` after a reshape from `source` to `target`."""
    step = cut.inner * math.prod(source[cut.dim + 1 :])
    below = 1
    for dim in reversed(range(len(target))):
        above = below * target[dim]
        if step < above:
            if step % below:
                raise Whole
            if step * units <= above:
                if above % (step * units):
                    raise Whole
                return Cut(dim, above // (step * units), step // below)
            if above % step or units % (above // step):
                raise Whole
            raise Coarser(above // step)
        below = above
    raise Whole


def _reshaped(node: fx.Node, units: int) -> Related:
    read, *_ = node.all_input_nodes
    shape = shape_of(node)
    before = shape_of(read)

    def down(_: fx.Node, cut: Cut) -> tuple[Cut, Mapping[fx.Node, Cut]]:
        return _moved(cut, units, before, shape), {read: cut}

    return Related(lambda cut: {read: _moved(cut, units, shape, before)}, down)


def _in_pieces(node: fx.Node, units: int) -> Related:
    """``chunk``, ``split`` and ``slice``: the value is one of several equal pieces."""
    read = node.all_input_nodes[0]
    name = trace.base_name(node)
    args = _args(node)
    one = name in ("slice", "narrow")
    position = 1 if one else 2
    dim = _dim(args[position] if one or len(args) > 2 else 0, read)
    whole = shape_of(read)[dim]
    size = shape_of(node)[dim]
    start = args[2] or 0 if one and len(args) > 2 else 0
    equal = size > 0 and whole % size == 0 and isinstance(start, int) and start % size == 0
    if name == "slice" and len(args) > 4:
        equal &= args[4] == 1
    if name == "split_with_sizes":
        equal = len(set(args[1])) == 1
    return _pieces(node, {read: (whole, size)}, dim, units, equal=equal, apart=True)


def _joined(node: fx.Node, units: int) -> Related:
    """``cat`` of equal pieces. torch ignores empty vectors among them."""
    parts = [n for n in node.all_input_nodes if shape_of(n) != (0,)]
    dim = _dim(node.args[1] if len(node.args) > 1 else 0, node)
    sizes = {n: (shape_of(n)[dim], shape_of(node)[dim]) for n in parts}
    listed = [n for n in node.args[0] if n in sizes]  # type: ignore[union-attr, operator]
    equal = len({size for size, _ in sizes.values()}) == 1
    return _pieces(node, sizes, dim, units, equal=equal and len(listed) > 0, apart=False)


def _pieces(
    node: fx.Node, sizes: Mapping[fx.Node, tuple[int, int]], dim: int, units: int, *, equal: bool, apart: bool
) -> Related:
    def moved(cut: Cut, before: int, after: int) -> Cut:
        if cut.dim != dim or before == after:
            return cut
        if not equal:
            raise Whole
        if before < after:  # a piece → all
            return Cut(dim, cut.outer * (after // before), cut.inner)
        output_cut = _moved(Cut(0, cut.outer, cut.inner), units, (before,), (before // after, after))
        if output_cut.dim != 1:
            raise Whole
        return Cut(dim, output_cut.outer, output_cut.inner)

    def up(cut: Cut) -> Mapping[fx.Node, Cut]:
        return {n: moved(cut, after, before) for n, (before, after) in sizes.items()}

    def down(read: fx.Node, cut: Cut) -> tuple[Cut, Mapping[fx.Node, Cut]]:
        output_cut = moved(cut, *sizes[read])
        return output_cut, {read: cut} if apart else up(output_cut)

    return Related(up, down)


def _args(node: fx.Node) -> Any:
    return node.args


Dims = Mapping[int, int]
"""Dimension of an input → the corresponding dimension of the output."""
Summed = tuple[fx.Node, int, fx.Node, int]
"""Two inputs, each with the dimension over which their products are summed."""


def _aligned(node: fx.Node, dims: Mapping[fx.Node, Dims], summed: Summed | None = None) -> Related:
    def up(cut: Cut) -> Mapping[fx.Node, Cut]:
        output_cut = {}
        for read, same in dims.items():
            dim = next((dim for dim, other in same.items() if other == cut.dim), None)
            if dim is not None:
                output_cut[read] = Cut(dim, cut.outer, cut.inner)
        return output_cut

    def down(read: fx.Node, cut: Cut) -> tuple[Cut, Mapping[fx.Node, Cut]]:
        if summed is not None and (read, cut.dim) in (summed[:2], summed[2:]):
            a, m, b, n = summed
            return SUM, {a: Cut(m, cut.outer, cut.inner), b: Cut(n, cut.outer, cut.inner)}
        if read not in dims or cut.dim not in dims[read]:
            raise Whole
        output_cut = Cut(dims[read][cut.dim], cut.outer, cut.inner)
        return output_cut, up(output_cut)

    return Related(up, down)


def _broadcast(reads: Sequence[fx.Node], shape: Sequence[int]) -> dict[fx.Node, Dims]:
    """Align dimensions from the last; those of size 1 are broadcast."""
    aligned = {}
    for read in reads:
        if "val" in read.meta and not trace.is_number(read.meta["val"]):
            own = shape_of(read)
            more = len(shape) - len(own)
            aligned[read] = {dim: dim + more for dim, size in enumerate(own) if size == shape[dim + more] and size > 1}
    return aligned


def _tensors(node: fx.Node, *places: int) -> list[fx.Node | None]:
    arguments = [node.args[place] if place < len(node.args) else None for place in places]
    return [each if isinstance(each, fx.Node) else None for each in arguments]


Aligning = tuple[dict[fx.Node, Dims], Summed | None]


def _present(dims: Sequence[tuple[fx.Node | None, Dims]]) -> dict[fx.Node, Dims]:
    present: dict[fx.Node, Dims] = {}
    for read, same in dims:
        if read is not None:
            if read in present:  # one value in two roles
                raise Whole
            present[read] = same
    return present


def _linear(node: fx.Node) -> Aligning:
    x, weight, bias = _tensors(node, 0, 1, 2)
    last = len(shape_of(node)) - 1
    if x is None or weight is None:
        raise Whole
    return _present([(x, {}), (weight, {0: last}), (bias, {0: last})]), (x, last, weight, 1)


def _addmm(node: fx.Node) -> Aligning:
    bias, x, weight = _tensors(node, 0, 1, 2)
    if x is None or weight is None or bias is None or len(node.kwargs):
        raise Whole
    return _present([(x, {}), (weight, {1: 1}), (bias, {len(shape_of(bias)) - 1: 1})]), (x, 1, weight, 0)


def _product(node: fx.Node) -> Aligning:
    """``matmul``, ``mm`` and ``bmm``. Between two activations only the batch dimensions can be cut."""
    a, b = _tensors(node, 0, 1)
    if a is None or b is None or min(len(shape_of(a)), len(shape_of(b))) < 2:
        raise Whole
    shape = shape_of(node)
    last = len(shape_of(node)) - 1
    if len(shape_of(b)) == 2:
        return _present([(a, {}), (b, {1: last})]), (a, last, b, 0)
    both = _broadcast([a, b], (*shape[:-2], 0, 0))
    return _present([(a, both[a]), (b, both[b])]), None


def _convolution(node: fx.Node) -> Aligning:
    x, weight, bias = _tensors(node, 0, 1, 2)
    groups = node.args[6] if len(node.args) > 6 else 1
    if x is None or weight is None or groups != 1 or len(shape_of(x)) != len(shape_of(weight)):
        raise Whole
    return _present([(x, {}), (weight, {0: 1}), (bias, {0: 1})]), (x, 1, weight, 1)


def _embedding(node: fx.Node) -> Aligning:
    table, _ = _tensors(node, 0, 1)
    return _present([(table, {1: len(shape_of(node)) - 1})]), None


def _attention(node: fx.Node) -> Aligning:
    """The heads and the dimensions before them can be cut."""
    q, k, v, mask = _tensors(node, 0, 1, 2, 3)
    if node.kwargs.get("enable_gqa"):
        raise Whole
    shape = (*shape_of(node)[:-2], 0, 0)
    return _present([(each, _broadcast([each], shape)[each]) for each in (q, k, v, mask) if each is not None]), None


def _but(place: int) -> Callable[[fx.Node], Aligning]:
    """Every dimension can be cut, except the one named by argument `place`."""

    def but(node: fx.Node) -> Aligning:
        read, *_ = node.all_input_nodes
        dim = _dim(node.args[place], node)
        return {read: {d: d for d in range(len(shape_of(node))) if d != dim}}, None

    return but


def _normalised(node: fx.Node) -> Aligning:
    read = node.args[0]
    count = len(node.args[1])  # type: ignore[arg-type]
    return {read: {d: d for d in range(len(shape_of(node)) - count)}}, None  # type: ignore[dict-item]


def _reduced(node: fx.Node) -> Aligning:
    read = node.all_input_nodes[0]
    count = len(shape_of(read))
    dims = node.args[1] if len(node.args) > 1 and node.args[1] else range(count)
    if not isinstance(dims, Sequence):
        dims = [dims]
    gone = {_dim(dim, read) for dim in dims}
    stay = [dim for dim in range(count) if dim not in gone]
    keep = len(node.args) > 2 and node.args[2]
    return {read: {dim: dim if keep else at for at, dim in enumerate(stay)}}, None


def _pooled(node: fx.Node) -> Aligning:
    """The channels of a channels-first input can be cut."""
    return {node.all_input_nodes[0]: {1: 1}}, None


def _permuted(node: fx.Node) -> Aligning:
    read = node.all_input_nodes[0]
    name = trace.base_name(node)
    order = list(range(len(shape_of(read))))
    if name == "permute":
        order = [_dim(dim, read) for dim in node.args[1]]  # type: ignore[union-attr]
    else:
        a, b = (0, 1) if name == "t" else (_dim(dim, read) for dim in node.args[1:3])
        order[a], order[b] = order[b], order[a]
    return {read: {dim: at for at, dim in enumerate(order)}}, None


def _without(node: fx.Node) -> Aligning:
    """``unbind`` and ``select``, which take one dimension away."""
    read = node.all_input_nodes[0]
    dim = _dim(node.args[1] if len(node.args) > 1 else 0, read)
    return {read: {d: d - (d > dim) for d in range(len(shape_of(read))) if d != dim}}, None


def _dim(dim: Any, node: Any) -> int:
    if not isinstance(dim, int):
        raise Whole
    return dim % len(shape_of(node))


_SHAPED = ("view", "reshape", "_unsafe_view", "expand")
_RESHAPES = ("view", "reshape", "_unsafe_view", "flatten", "unflatten", "squeeze", "unsqueeze")
_PIECES = ("chunk", "split", "split_with_sizes", "slice", "narrow")
_KEEPING = ("to", "_to_copy", "contiguous", "dropout", "getitem", "expand", "hardswish", "detach")
"""Elementwise operators that torch does not tag as pointwise."""
_ALIGNED: Mapping[str, Callable[[fx.Node], Aligning]] = {
    "linear": _linear,
    "addmm": _addmm,
    **dict.fromkeys(("matmul", "mm", "bmm"), _product),
    **dict.fromkeys(("conv1d", "conv2d", "conv3d"), _convolution),
    "embedding": _embedding,
    "scaled_dot_product_attention": _attention,
    **dict.fromkeys(("softmax", "log_softmax", "_softmax", "_log_softmax"), _but(1)),
    **dict.fromkeys(("layer_norm", "rms_norm"), _normalised),
    **dict.fromkeys(("mean", "sum"), _reduced),
    **dict.fromkeys(("max_pool1d", "max_pool2d", "avg_pool1d", "avg_pool2d"), _pooled),
    **dict.fromkeys(("adaptive_avg_pool1d", "adaptive_avg_pool2d", "adaptive_max_pool2d"), _pooled),
    **dict.fromkeys(("permute", "transpose", "t"), _permuted),
    **dict.fromkeys(("unbind", "select"), _without),
}
