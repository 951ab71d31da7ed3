"""Validate a candidate plan before anything runs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from shoal.cluster import Cluster
from shoal.core.graph import OpGraph
from shoal.errors import UserError
from shoal.planners._protocol import Draft, Stage
from shoal.planners.memory.memory_limits import Memory, Shortage
from shoal.planners.memory.offloading import OffloadChoice
from shoal.utils import schema
from shoal.utils.text import size

KEY = "plan"


class DoesNotFit(UserError):
    """A device or host has too little memory for the plan.

    Args:
        shortage: the largest shortage.
        memory: peak bytes of every device, as in `Score`.
    """

    def __init__(self, problem: str, *, hint: str, shortage: Shortage, memory: Mapping[str, float]) -> None:
        super().__init__(problem, key=KEY, hint=hint)
        self.shortage, self.memory = shortage, memory


def check(graph: OpGraph, cluster: Cluster, draft: Draft, *, batch: int, memory: Mapping[str, float]) -> None:
    """Validate the shares, devices, layers, links and memory of `draft`.

    Args:
        batch: samples per step; the replicas' shares must sum to it.
        memory: device → peak bytes, as in `Score.memory`.

    Raises:
        UserError: names the replica, stage, device or layer at fault, and a fix.
    """
    _check_shares(draft, batch, least=0 if graph.whole else 1)
    _check_devices(cluster, draft)
    if draft.shared:
        _check_shared(graph, draft)
    if draft.flows:
        _check_pools(draft)
    if graph.ends and (draft.flows or draft.shared):
        problem, hint = "local losses do not work with stage replicas", "remove it, or choose another planner"
        raise UserError(problem, key="model.local", hint=hint)
    for n, (_, stages) in enumerate(draft.routes):
        _check_layers(graph, stages, n)
        _check_order(graph, stages, n)
        _check_links(graph, cluster, stages)
    check_memory(Memory(cluster), memory)


def check_memory(limits: Memory, memory: Mapping[str, float], stays: Mapping[str, OffloadChoice] | None = None) -> None:
    """Check the memory limits of devices, hosts and offload tiers. `memory` and `stays` are as in `Score`.

    Raises:
        DoesNotFit: reports the largest shortage, preferring a device's.
    """
    found = limits.shortages(memory, stays)
    if not found:
        return
    worst = max(sorted(found, key=lambda each: each.name), key=lambda each: (each.what == "device", each.lacking))
    held, has, devices = size(worst.held), size(worst.has), ", ".join(worst.devices)
    if worst.what == "below":
        problem = f"device {worst.name!r} would offload {held} and has {has} to offload to"
    elif worst.what == "device":
        problem = f"device {worst.name!r} would hold {held} and has {has}"
    elif worst.offloaded:
        problem = f"host {worst.name!r} would hold {held} with what is offloaded from {devices}, and has {has}"
    else:
        problem = f"host {worst.name!r} would hold {held} together, on its devices {devices}, and has {has}"
    hint = "give it fewer layers, take smaller micro-batches, turn on recompute, or add devices"
    raise DoesNotFit(problem, hint=hint, shortage=worst, memory=memory)


def _check_shares(draft: Draft, batch: int, *, least: int) -> None:
    if not draft.routes:
        raise UserError("the plan has no replicas", key=KEY, hint="add at least one replica")
    if draft.micro < 1:
        raise UserError("a micro-batch has no samples", key=KEY, value=draft.micro, hint="write 1 or more")
    for n, (share, _) in enumerate(draft.routes):
        if share < least:
            hint = "remove the replica, or give it at least one sample"
            raise UserError(f"replica {n} has no samples", key=KEY, value=share, hint=hint)
    total = sum(share for share, _ in draft.routes)
    if total != batch:
        hint = f"the shares must sum to {batch}"
        raise UserError(f"the replicas take {total} samples of a batch of {batch}", key=KEY, hint=hint)


def _check_devices(cluster: Cluster, draft: Draft) -> None:
    known = set(cluster.peers)
    for _, stages in draft.routes:
        for stage in stages:
            for device in stage.devices:
                if device not in known:
                    hint = schema.nearest(device, cluster.peers)
                    raise UserError("no such device in the cluster", key=KEY, value=device, hint=hint)
            if len(set(stage.devices)) < len(stage.devices):
                problem = "a device appears twice in a tensor-parallel group"
                raise UserError(problem, key=KEY, value=list(stage.devices), hint="name each once")


def _check_shared(graph: OpGraph, draft: Draft) -> None:
    """Replicas may share a device only if one schedule can order all of them."""
    route_of: dict[str, int] = {}
    cuts = {tuple(stage.layers for stage in stages) for _, stages in draft.routes}
    for n, (_, stages) in enumerate(draft.routes):
        for device in dict.fromkeys(name for stage in stages for name in stage.devices):
            first = route_of.setdefault(device, n)
            if first != n and (graph.whole or len(cuts) > 1):
                raise UserError(
                    f"device {device!r} is in replica {first} and in replica {n}, and the replicas' cuts differ",
                    key=KEY,
                    hint="remove it from one of them, or give all replicas the same stages",
                )
            if first != n and any(stage.others for stage in stages):
                hint = "remove it from one of them, or do not use tensor parallelism"
                raise UserError(
                    f"device {device!r} is in replica {first} and in tensor-parallel replica {n}", key=KEY, hint=hint
                )


def _check_pools(draft: Draft) -> None:
    """All replicas have the same cuts, and a device holds the same stages in every replica that uses it."""
    _, first = draft.routes[0]
    holds: dict[str, set[int]] = {}
    for n, (_, stages) in enumerate(draft.routes):
        if [stage.layers for stage in stages] != [stage.layers for stage in first]:
            hint = "give the stages of all replicas the same layers"
            raise UserError(
                f"replicas 0 and {n} are cut differently, but micro-batches move between them", key=KEY, hint=hint
            )
        for device in dict.fromkeys(stage.device for stage in stages):
            mine = {k for k, stage in enumerate(stages) if stage.device == device}
            if holds.setdefault(device, mine) != mine:
                hint = "give a device the same stages in every replica"
                raise UserError(f"device {device!r} has different stages in replica {n}", key=KEY, hint=hint)


def _check_layers(graph: OpGraph, stages: Sequence[Stage], n: int) -> None:
    """Every layer is in exactly one stage, and every stage has layers."""
    layers, seen = graph.layers, dict[int, str]()
    for at, stage in enumerate(stages):
        if not stage.layers:
            raise UserError(
                f"replica {n}, stage {at} on {stage.device!r} has no layers: "
                f"{len(stages)} stages, {len(layers)} layers",
                key=KEY,
                hint="leave the device out, or cut the model into more layers",
            )
        for layer in stage.layers:
            if not 0 <= layer < len(layers):
                hint = f"layers are numbered 0 to {len(layers) - 1}"
                raise UserError(f"replica {n}, stage {at}: no such layer", key=KEY, value=layer, hint=hint)
            if layer in seen:
                raise UserError(
                    f"replica {n}: layer {layers[layer].name!r} is on {seen[layer]!r} and again on {stage.device!r}",
                    key=KEY,
                    hint="a replica computes each layer once; remove it from one of the stages",
                )
            seen[layer] = stage.device
    missing = [layer.name for k, layer in enumerate(layers) if k not in seen]
    if missing:
        raise UserError(
            f"replica {n}: no stage computes {', '.join(repr(name) for name in missing[:6])}"
            + (f" and {len(missing) - 6} more" if len(missing) > 6 else ""),
            key=KEY,
            hint="give every layer to a stage",
        )


def _check_order(graph: OpGraph, stages: Sequence[Stage], n: int) -> None:
    """Every tensor is produced before it is read."""
    for source, target, value in _crossing(graph, stages):
        if source > target:
            raise UserError(
                f"replica {n}: stage {target} on {stages[target].device!r} reads {value!r}, which stage {source} on "
                f"{stages[source].device!r} produces later",
                key=KEY,
                hint="put the stages into the order of the layers",
            )


def _check_links(graph: OpGraph, cluster: Cluster, stages: Sequence[Stage]) -> None:
    ways = []
    for source, target, value in _crossing(graph, stages):
        a, b = stages[source].device, stages[target].device
        what = f"{value!r} or its gradient"
        ways += [(what, a, b), (what, b, a)] if graph.by_name[value].value.gradient else [(what, a, b)]
    for first, *others in (stage.devices for stage in stages):
        ways += [("a part of a layer", *way) for other in others for way in ((first, other), (other, first))]
    for what, src, dst in ways:
        if src != dst and (cluster.device(src).host, cluster.device(dst).host) not in cluster.links:
            raise UserError(
                f"{what} goes from {src!r} to {dst!r}, and there is no link",
                key=KEY,
                hint="write a [[link]] between their hosts, or put other devices next to each other",
            )


def _crossing(graph: OpGraph, stages: Sequence[Stage]) -> list[tuple[int, int, str]]:
    """(source stage, target stage, value) for every value that another stage reads."""
    place = {layer: at for at, stage in enumerate(stages) for layer in stage.layers}
    stage_of = {op: place[layer] for op, layer in graph.layer_of.items()}
    return [
        (stage_of[name], stage_of[op.name], name)
        for op in graph.ops
        if op.name in stage_of
        for name in op.inputs
        if name in stage_of and stage_of[name] != stage_of[op.name]
    ]
