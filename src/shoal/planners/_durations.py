"""How long each layer takes on each device, where the job's profile knows operators: from `shoal probe --operators`.

What was timed of a layer itself counts first, then what is learned of its operators. An operator that nothing is known
of at its sizes takes what its device's speeds promise, and that is said.
"""

from __future__ import annotations

import math
import warnings
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from shoal.cluster import Cluster, Device, roofline_s
from shoal.durations import Curve, seconds_of
from shoal.errors import Notice, UserError
from shoal.graph import Layer
from shoal.job import Job
from shoal.planners import _profile
from shoal.planners._protocol import Took

if TYPE_CHECKING:
    from shoal.graph.choice import Graph

WORTH_SAYING = 0.02
"""Of all seconds, so many must be guessed for it to be said."""


def durations(job: Job, cluster: Cluster, captured: Graph) -> dict[tuple[str, str], Took]:
    """(layer, device) → what its passes take per sample, for `Problem.durations`. Empty where the job's profile knows
    no operators.

    Raises:
        UserError: the profile cannot be read.
    """
    found = _profile.named(job)
    if found is None or not found[1].operators:
        return {}
    path, profile = found
    curves = [curve for curve in profile.operators if curve.dtype == job.run.precision]
    kinds = {device.kind for device in cluster.devices} & {curve.kind for curve in curves}
    if not kinds:
        there = ", ".join(sorted({f"{c.kind} in {c.dtype}" for c in profile.operators}))
        mend = "run `shoal probe --operators` on such a device, or leave out the key"
        raise UserError(f"operators were measured on {there} alone", file=str(path), key="operators", mend=mend)
    took = {}
    for kind in sorted(kinds):
        of_kind = {curve.operator: curve for curve in curves if curve.kind == kind}
        layers = _layers(job, captured, of_kind, [t for t in profile.entries if t.kind == kind], str(path))
        for device in cluster.devices:
            if device.kind == kind:
                for layer in captured.graph.layers:
                    took[layer.name, device.name] = _on(device, of_kind, layer, layers[layer.name])
    return took


def whole(took: Mapping[tuple[str, str], Took], layer: str) -> dict[tuple[str, str], Took]:
    """The same of the whole model as one `layer`."""
    sums: dict[tuple[str, str], Took] = {}
    for (_, device), each in took.items():
        before = sums.get((layer, device), Took(0.0, 0.0))
        sums[layer, device] = Took(before.forward_s + each.forward_s, before.backward_s + each.backward_s)
    return sums


def _layers(
    job: Job, captured: Graph, curves: Mapping[str, Curve], timings: Sequence[_profile.Timing], file: str
) -> dict[str, Took]:
    """Layer → what it takes per sample on the device that was measured."""
    micro, found, guessed, total = job.batch.micro, {}, Counter[str](), 0.0
    for layer in captured.graph.layers:
        shapes = _profile.shapes_of(captured, layer)
        same = [t for t in timings if (t.layer, t.inputs, t.dtype) == (layer.name, shapes, job.run.precision)]
        if same:
            timing = _profile.nearest(same, micro)
            found[layer.name] = Took(timing.forward_s / timing.samples, timing.backward_s / timing.samples)
        else:
            seconds = seconds_of(captured, layer, curves, micro)
            found[layer.name] = Took(seconds.forward_s / micro, seconds.backward_s / micro)
            guessed.update(seconds.guessed)
        total += (found[layer.name].forward_s + found[layer.name].backward_s) * micro
    share = sum(guessed.values()) / (total or 1.0)
    if share > WORTH_SAYING:
        names = ", ".join(name for name, _ in guessed.most_common(3))
        why = "operators or sizes that were not measured, and is taken from the device's speeds"
        warnings.warn(f"{file}: {share:.0%} of the computing is in {why} ({names})", Notice, stacklevel=2)
    return found


def _on(device: Device, curves: Mapping[str, Curve], layer: Layer, took: Took) -> Took:
    """On a device of the same kind, as much faster or slower as its speeds promise for this layer."""
    curve = next(iter(curves.values()))
    flops, touched = (sum(amounts) for amounts in zip(layer.cost("F", 1), layer.cost("B", 1), strict=True))
    measured = roofline_s(flops, touched, curve.flops_per_s, curve.bytes_per_s)
    ratio = device.seconds(flops, touched) / measured if measured else curve.flops_per_s / device.flops
    assert math.isfinite(ratio)
    return Took(took.forward_s * ratio, took.backward_s * ratio)
