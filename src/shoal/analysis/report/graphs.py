"""An operator graph as people read it: tables of layers and operators, and a drawing for Graphviz."""

from __future__ import annotations

from shoal.core.graph import OpGraph
from shoal.utils import text


def layer_lines(graph: OpGraph) -> list[str]:
    """One line per layer. "crosses" is per sample, and in brackets what travels once a step."""
    rows = [("layer", "ops", "parameters", "forward", "backward", "kept", "crosses after it")]
    for k, layer in enumerate(graph.layers):
        rows.append(
            (
                layer.name,
                str(len(layer.ops)),
                text.size(layer.parameter_bytes),
                f"{text.count(layer.forward_flops)}FLOP",
                f"{text.count(layer.backward_flops)}FLOP",
                text.size(layer.saved_bytes),
                _crossing(graph, k + 1),
            )
        )
    forward = sum(layer.forward_flops for layer in graph.layers)
    backward = sum(layer.backward_flops for layer in graph.layers)
    parameters = sum(op.parameter_numel for op in graph.ops)
    work = f"{text.count(forward + backward)}FLOP per sample"
    total = f"{text.count(parameters)} parameters, {work}, {len(graph.ops)} operators"
    return [*text.aligned(rows), total]


def op_lines(graph: OpGraph) -> list[str]:
    """One line per operator."""
    rows = [("operator", "kind", "computes", "module", "forward", "value", "reads")]
    for op in graph.ops:
        shape = text.size(op.value.nbytes(1)) + ("" if op.value.gradient else ", no gradient")
        rows.append(
            (
                op.name,
                op.kind,
                op.target,
                op.module,
                f"{text.count(op.forward_flops)}FLOP",
                shape + (", once a step" if op.value.per_step else ""),
                " ".join(op.inputs),
            )
        )
    return text.aligned(rows)


def as_dot(graph: OpGraph) -> str:
    """The layers and what goes between them, in Graphviz's language."""
    lines = ["digraph model {", "  rankdir=LR; node [shape=box, fontname=sans-serif];"]
    for k, layer in enumerate(graph.layers):
        name = layer.name.replace('"', "'")
        label = f"{name}\\n{text.size(layer.parameter_bytes)}, {text.count(layer.forward_flops)}FLOP"
        lines.append(f'  l{k} [label="{label}"];')
    ways: dict[tuple[int, int], float] = {}
    for op in graph.ops:
        for name in op.inputs:
            source, target = graph.layer_of.get(name), graph.layer_of.get(op.name)
            if source is not None and target is not None and source != target:
                ways[source, target] = max(ways.get((source, target), 0.0), graph.by_name[name].value.nbytes(1))
    lines += [f'  l{a} -> l{b} [label="{text.size(nbytes)}"];' for (a, b), nbytes in sorted(ways.items())]
    return "\n".join([*lines, "}", ""])


def _crossing(graph: OpGraph, cut: int) -> str:
    if cut == len(graph.layers):
        return ""
    values = [graph.by_name[name].value for name in graph.crossing(cut)]
    each = sum(value.nbytes(1) for value in values if not value.per_step)
    once = sum(value.nbytes(1) for value in values if value.per_step)
    return text.size(each) + (f" (+ {text.size(once)} a step)" if once else "")
