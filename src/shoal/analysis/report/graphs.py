"""An operator graph as tables of layers and operators, or as a Graphviz drawing."""

from __future__ import annotations

from shoal.core.graph import OpGraph
from shoal.utils import text

DOT_HEAD = "digraph model {\n  rankdir=LR; node [shape=box, fontname=sans-serif];"


def layer_lines(graph: OpGraph) -> list[str]:
    """One line per layer. The last column has the activation bytes per sample, and in brackets those once per step."""
    head = ("layer", "ops", "parameters", "forward", "backward", "kept", "crosses after it")
    rows = [
        (
            layer.name,
            str(len(layer.ops)),
            text.size(layer.parameter_bytes),
            f"{text.count(layer.forward_flops)}FLOP",
            f"{text.count(layer.backward_flops)}FLOP",
            text.size(layer.saved_bytes),
            _crossing(graph, k + 1),
        )
        for k, layer in enumerate(graph.layers)
    ]
    forward = sum(layer.forward_flops for layer in graph.layers)
    backward = sum(layer.backward_flops for layer in graph.layers)
    parameters = sum(op.parameter_numel for op in graph.ops)
    work = f"{text.count(forward + backward)}FLOP per sample"
    total = f"{text.count(parameters)} parameters, {work}, {len(graph.ops)} operators"
    return [*text.Table(head, rows).lines(), total]


def op_lines(graph: OpGraph) -> list[str]:
    """One line per operator."""
    rows = []
    for op in graph.ops:
        value = text.size(op.value.nbytes(1)) + ("" if op.value.gradient else ", no gradient")
        value += ", once a step" if op.value.per_step else ""
        forward = f"{text.count(op.forward_flops)}FLOP"
        rows.append((op.name, op.kind, op.target, op.module, forward, value, " ".join(op.inputs)))
    return text.Table(("operator", "kind", "computes", "module", "forward", "value", "reads"), rows).lines()


def as_dot(graph: OpGraph) -> str:
    """The layers and the activations between them, as a Graphviz graph."""
    lines = [DOT_HEAD]
    for k, layer in enumerate(graph.layers):
        name = layer.name.replace('"', "'")
        label = f"{name}\\n{text.size(layer.parameter_bytes)}, {text.count(layer.forward_flops)}FLOP"
        lines.append(f'  l{k} [label="{label}"];')
    edges: dict[tuple[int, int], float] = {}
    for op in graph.ops:
        for name in op.inputs:
            source, target = graph.layer_of.get(name), graph.layer_of.get(op.name)
            if source is not None and target is not None and source != target:
                edges[source, target] = max(edges.get((source, target), 0.0), graph.by_name[name].value.nbytes(1))
    lines += [f'  l{a} -> l{b} [label="{text.size(nbytes)}"];' for (a, b), nbytes in sorted(edges.items())]
    return "\n".join([*lines, "}", ""])


def _crossing(graph: OpGraph, cut: int) -> str:
    if cut == len(graph.layers):
        return ""
    values = [graph.by_name[name].value for name in graph.crossing(cut)]
    each = sum(value.nbytes(1) for value in values if not value.per_step)
    once = sum(value.nbytes(1) for value in values if value.per_step)
    return text.size(each) + (f" (+ {text.size(once)} a step)" if once else "")
