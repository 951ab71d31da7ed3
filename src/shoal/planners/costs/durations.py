"""Per-layer times on each device, from the operator models that `shoal probe --operators` adds to a profile.

A timing of the layer itself takes precedence over the sum of its operators. Operators and sizes that were not measured
fall back to the device's roofline, with a warning.
"""

from __future__ import annotations

import math
import warnings
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TYPE_CHECKING

from shoal.cluster import Cluster, Device, roofline_s
from shoal.core.durations import Curve, seconds_of
from shoal.core.graph import Layer
from shoal.errors import Notice, UserError
from shoal.job import Job
from shoal.planners._protocol import Took
from shoal.planners.costs.profile import Timing, by_kind, named, nearest, shapes_of

if TYPE_CHECKING:
    from shoal.core.graph.choice import Graph
    from shoal.core.graph.operators.capture import Captured

Durations = Mapping[tuple[str, str], Took]

WORTH_SAYING = 0.02
"""Warn if more than this fraction of the compute time falls back to the roofline."""


def durations(job: Job, cluster: Cluster, captured: Graph) -> Durations:
    """(layer, device) → seconds per sample, for `Problem.durations`; empty if the profile has no operator models.

    Raises:
        UserError: the profile cannot be read.
    """
    found = named(job)
    if found is None or not found[1].operators:
        return {}
    path, profile = found
    curves = [curve for curve in profile.operators if curve.dtype == job.run.precision]
    kinds = {device.kind for device in cluster.devices} & {curve.kind for curve in curves}
    if not kinds:
        there = ", ".join(sorted({f"{c.kind} in {c.dtype}" for c in profile.operators}))
        hint = "run `shoal probe --operators` on such a device, or leave out the key"
        raise UserError(f"operators were measured only on {there}", file=str(path), key="operators", hint=hint)
    took = {}
    for kind in sorted(kinds):
        of_kind = {curve.operator: curve for curve in curves if curve.kind == kind}
        layers = _layers(job, captured, of_kind, [t for t in profile.entries if t.kind == kind], str(path))
        curve = next(iter(of_kind.values()))
        devices = [device for device in cluster.devices if device.kind == kind]
        probed = _probed(cluster, devices, curve)
        for device in devices:
            for layer in captured.graph.layers:
                each = layers[layer.name]
                took[layer.name, device.name] = each if device.name in probed else _on(device, curve, layer, each)
    return took


def _probed(cluster: Cluster, devices: Sequence[Device], curve: Curve) -> set[str]:
    """The names of those `devices` on which `curve` was measured. Scaling it to them would only add the noise of two
    speed probes. A machine's CPU workers are alike, but its GPUs may not be: the nearest in speed counts."""
    here = [device for device in devices if measured_on(cluster, device, curve.host)]
    if here and curve.kind != "cpu":
        nearest = min(here, key=lambda device: abs(math.log(device.flops / curve.flops_per_s)))
        here = [device for device in here if device.flops == nearest.flops]
    return {device.name for device in here}


def of_modules(job: Job, cluster: Cluster, modules: Graph, operators: Callable[[], Captured]) -> Durations:
    """`durations` for a graph of modules: from ``shoal plan --measure``, else from the modules' `operators`.

    Raises:
        UserError: the profile cannot be read, or is of another model.
    """
    found, took = named(job), dict[tuple[str, str], Took]()
    names = {layer.name for layer in modules.graph.layers}
    if found is not None and found[1].operators and not names <= {timing.layer for timing in found[1].entries}:
        fine = operators()
        seconds = durations(job, cluster, fine)
        for device in {device for _, device in seconds}:
            into = modules.graph.layers[0].name
            took |= {(name, device): Took(0.0, 0.0) for name in names}
            for layer in fine.graph.layers:
                into = layer.name if layer.name in names else into
                took[into, device] = _sum(took[into, device], seconds[layer.name, device])
        return took
    for kind, timings in by_kind(job, cluster, modules).items():
        for device in (device for device in cluster.devices if device.kind == kind):
            for layer in modules.graph.layers:
                timing = timings[layer.name]
                each = Took(timing.forward_s / timing.samples, timing.backward_s / timing.samples)
                same = measured_on(cluster, device, timing.host)
                took[layer.name, device.name] = each if same else _on(device, timing, layer, each)
    return took


def measured_on(cluster: Cluster, device: Device, host: str | None) -> bool:
    """Whether `device` is on the machine `host`. Without a cluster file, all devices count as local."""
    return host is not None and (device.host == host or (cluster.name == "local" and len(cluster.hosts) == 1))


def whole(took: Durations, layer: str, blocks: Collection[str] | None = None) -> Durations:
    """Sum the durations into those of a single `layer`, for an uncut model.

    Args:
        blocks: the only layers that checkpointing repeats. A whole model's two passes are one computation, so the
            forward time of the others is counted as backward time.
    """
    sums: dict[tuple[str, str], Took] = {}
    for (name, device), each in took.items():
        counted = each if blocks is None or name in blocks else Took(0.0, each.forward_s + each.backward_s)
        sums[layer, device] = _sum(sums.get((layer, device), Took(0.0, 0.0)), counted)
    return sums


def _sum(one: Took, other: Took) -> Took:
    return Took(one.forward_s + other.forward_s, one.backward_s + other.backward_s)


def _layers(
    job: Job, captured: Graph, curves: Mapping[str, Curve], timings: Sequence[Timing], file: str
) -> dict[str, Took]:
    """Layer → seconds per sample on the measured device."""
    micro, found, guessed, total = job.batch.micro, {}, Counter[str](), 0.0
    for layer in captured.graph.layers:
        shapes = shapes_of(captured, layer)
        same = [t for t in timings if (t.layer, t.inputs, t.dtype) == (layer.name, shapes, job.run.precision)]
        if same:
            timing = nearest(same, micro)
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
        hint = "`shoal probe --operators JOB` measures a job's sizes"
        warnings.warn(f"{file}: {share:.0%} of the computing is in {why} ({names}); {hint}", Notice, stacklevel=2)
    return found


def _on(device: Device, curve: Curve | Timing, layer: Layer, took: Took) -> Took:
    """Scale `took` to another device of the same kind by the ratio of the layer's roofline times."""
    flops, touched = (sum(amounts) for amounts in zip(layer.cost("F", 1), layer.cost("B", 1), strict=True))
    measured = roofline_s(flops, touched, curve.flops_per_s, curve.bytes_per_s)
    ratio = device.seconds(flops, touched) / measured if measured else curve.flops_per_s / device.flops
    assert math.isfinite(ratio)
    return Took(took.forward_s * ratio, took.backward_s * ratio)
