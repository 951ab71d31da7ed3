"""Operator timings from a trace with shapes (``record_shapes=True``), for `shoal.core.durations.fit`.

Autograd gives each node a sequence number, which its backward function carries too; this attributes backward time to
the forward operator that created the node. Kernels are attributed by the external ID of the call that launched them.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any

from shoal.analysis.profiled.rank import read
from shoal.analysis.profiled.reading import timed_events
from shoal.core.durations import KNOWN, Curve, Point, Sizes, fit
from shoal.core.durations.known import ALIKE
from shoal.errors import UserError

MOST = 500_000
"""Further calls are ignored: they add no information."""
_BACK = "autograd::engine::evaluate_function: "
DEEP = "linear", "matmul", "conv2d", "scaled_dot_product_attention"
"""Operators whose time is dominated by matrix products."""
_NUMBERS = "external id", "sequence number"
_PRODUCTS = frozenset({"linear", "matmul", "bmm", "mm", "addmm"})


@dataclass(slots=True, kw_only=True)
class _Call:
    name: str
    thread: Any
    start: float
    seconds: float
    dims: Any
    node: int
    number: int
    forward_s: float = 0.0
    backward_s: float = 0.0


def points(paths: Sequence[Path]) -> dict[str, list[Point]]:
    """Operator → one point per size, with the median over its calls. Operators that are not `KNOWN` or have no shapes
    are skipped."""
    found: dict[tuple[str, Sizes], list[_Call]] = defaultdict(list)
    for path in paths:
        for call in _calls(path):
            sizes = _sizes(call)
            if sizes is not None:
                found[ALIKE.get(call.name, call.name), sizes].append(call)
    out: dict[str, list[Point]] = defaultdict(list)
    for (name, sizes), calls in found.items():
        back = [call.backward_s for call in calls if call.backward_s]
        forward_s = median(call.forward_s for call in calls)
        out[name].append(Point(sizes=sizes, forward_s=forward_s, backward_s=median(back) if back else None))
    return dict(out)


def learn(paths: Sequence[Path], *, dtype: str) -> tuple[Curve, ...]:
    """Fit timing curves for the device that made these traces. Its peak speeds are the best rates in them.

    Args:
        dtype: the precision of the profiled run.

    Raises:
        UserError: the traces contain too few sizes.
    """
    found = points(paths)
    flops = [2.0 * math.prod(p.sizes) / p.forward_s for name in DEEP for p in found.get(name, ()) if p.forward_s]
    nbytes = [
        8.0 * p.sizes.rows * p.sizes.width / p.forward_s
        for name, of_name in found.items()
        for p in of_name
        if name not in (*DEEP, "embedding", "view") and p.forward_s
    ]
    learned = ()
    if flops and nbytes:
        kind, speeds = "cuda" if read(paths[0]).gpu else "cpu", {"flops_per_s": max(flops), "bytes_per_s": max(nbytes)}
        curves = (fit(name, found[name], kind=kind, dtype=dtype, **speeds) for name in found)
        learned = tuple(curve for curve in curves if curve is not None)
    if not learned:
        problem = "no operator has enough sizes in it to learn from"
        hint = "profile with record_shapes=True, and models or batches of several sizes"
        raise UserError(problem, file=str(paths[0]), hint=hint)
    return learned


def _calls(path: Path) -> list[_Call]:
    """The outermost calls of known operators, timed by their kernels if the trace has any."""
    forward, backward, kernels = list[_Call](), list[_Call](), list[tuple[int, float]]()
    for event in timed_events(path):
        if len(forward) + len(backward) >= MOST:
            break
        fields = {key.lower(): value for key, value in event.args.items()}  # older profilers capitalise differently
        number, node = (n if isinstance(n := fields.get(key), int) else -1 for key in _NUMBERS)
        kind, name, seconds = event.category, event.name, event.seconds
        if kind == "kernel":
            kernels.append((number, seconds))
        elif kind in ("cpu_op", "operator") and (name.startswith((_BACK, "aten::"))):
            call = _Call(
                name=name.removeprefix("aten::"),
                thread=event.thread,
                start=event.start,
                seconds=seconds,
                dims=fields.get("input dims"),
                node=node,
                number=number,
            )
            (backward if name.startswith(_BACK) else forward).append(call)
    forward = _outermost(forward, within=_outermost(backward))
    _add_kernels([*forward, *backward], kernels)
    _add_backward(forward, backward)
    return [call for call in forward if ALIKE.get(call.name, call.name) in KNOWN]


def _outermost(calls: Sequence[_Call], within: Sequence[_Call] = ()) -> list[_Call]:
    """The calls that are nested neither in another of `calls` nor in one of `within`."""
    ends: dict[Any, float] = defaultdict(lambda: -math.inf)
    out, mine = [], set(map(id, calls))
    for call in sorted([*calls, *within], key=lambda call: (call.start, -call.seconds)):
        if call.start >= ends[call.thread]:
            ends[call.thread] = call.start + call.seconds
            out += [call] if id(call) in mine else []
    return out


def _add_kernels(calls: Sequence[_Call], kernels: Sequence[tuple[int, float]]) -> None:
    """Set each call's time to that of its kernels, or to its own duration if the trace has no kernels."""
    if not kernels:
        for call in calls:
            call.forward_s = call.seconds
        return
    ordered = sorted(calls, key=lambda call: call.number)
    numbers = [call.number for call in ordered]
    for number, seconds in kernels:
        place = bisect_right(numbers, number) - 1
        if place >= 0:
            ordered[place].forward_s += seconds


def _add_backward(forward: Sequence[_Call], backward: Sequence[_Call]) -> None:
    """Add to each call the backward time of the nodes that it created. Sequence numbers do not restart with a step."""
    making = sorted((call for call in forward if call.node >= 0), key=lambda call: (call.node, call.start))
    last = {call.node: call for call in making}  # among calls with the same number, the last created the node
    nodes = sorted(last)
    for back in backward:
        place = bisect_right(nodes, back.node) - 1
        if back.node >= 0 and place >= 0:
            last[nodes[place]].backward_s += back.forward_s


def _sizes(call: _Call) -> Sizes | None:
    """Sizes in the convention of `shoal.core.durations.layers`, from the input shapes."""
    shapes = [tuple(map(int, dims)) for dims in _tensors(call.dims)]
    if not shapes:
        return None
    name = ALIKE.get(call.name, call.name)
    if name == "scaled_dot_product_attention" and len(shapes[0]) == 4:
        length, width = shapes[0][-2:]
        return Sizes(math.prod(shapes[0][:-1]), width, 2 * length)
    if name == "embedding" and len(shapes) > 1:
        return Sizes(math.prod(shapes[1]), shapes[0][-1], shapes[0][0])
    if call.name in _PRODUCTS and len(shapes) > 1:
        a, b = shapes[1:3] if call.name == "addmm" else shapes[:2]
        return Sizes(math.prod(a[:-1]), b[0] if call.name == "linear" else b[-1], a[-1])
    if name in (*DEEP, "embedding"):
        return None
    largest = max(shapes, key=math.prod)
    return Sizes(math.prod(largest) / largest[-1], largest[-1])


def _tensors(dims: Any) -> list[Sequence[int]]:
    """The shapes in `dims`, including those in lists of tensors. Scalars have none."""
    if not isinstance(dims, list) or not dims:
        return []
    if all(isinstance(size, int) for size in dims):
        return [dims] if min(dims) > 0 else []
    return [found for each in dims for found in _tensors(each)]
