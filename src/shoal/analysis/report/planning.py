"""The output of ``shoal plan``: each device's layers, memory and time, and a picture of one step."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import groupby
from typing import Any

from shoal.cluster import Cluster, Device
from shoal.core.pass_times import computation_s, work_of
from shoal.core.plan import Plan, Route
from shoal.core.state.layout import block_bytes
from shoal.core.streaming import has_lean_state, offloads_weights
from shoal.schedule import Action, Stages, Timed, draw, in_turns, replay, shared_orders
from shoal.utils import registry, text

COLUMNS = 72
ROUTES = 8
"""Pipeline replicas that are shown."""
LINKS = 4
"""Links that are named for each codec."""


def plan_lines(plan: Plan, cluster: Cluster, *, unused: bool = True) -> list[str]:
    """Table, picture and totals of `plan`."""
    lines = _shared(plan, cluster) if plan.shared else []
    shown = plan.routes[:ROUTES] if plan.pipelined else plan.routes
    for route in () if plan.shared else shown:
        lines += [*_table(plan, route, cluster), *_offloading(plan, route.devices, cluster), ""]
        if len(route.segments) > 1:
            lines += [*_picture(plan, route, cluster), ""]
    if not plan.shared and (more := len(plan.routes) - len(shown)):
        lines.append(f"not shown: {more} of {len(plan.routes)} pipeline replicas; --json has all")
    if factored := [block for block in plan.blocks if block.rows]:
        names, nbytes = tuple(piece.name for b in factored for piece in b.slices), sum(map(block_bytes, factored))
        lines.append(f"factors travel instead of {text.size(nbytes)} of gradients: {_span(names)}")
    lines += codec_lines(plan)
    idle = [peer for peer in cluster.peers if peer not in plan.peers]
    if idle and unused:
        lines.append(f"left out, since it is faster without: {', '.join(idle)}")
    if not plan.pipelined:
        for sync in plan.sync:
            some = "" if len(plan.sync) == 1 else f" for {', '.join(sync.blocks)}"
            name, options = registry.split(sync.mixing)
            settings = "".join(f", {key} = {value}" for key, value in options.items())
            lines.append(f"mixing{some}: {name}" + (f" on {sync.topology}" if sync.topology else "") + settings)
    if plan.prediction is not None:
        samples = sum(route.share for route in plan.routes)
        step = plan.prediction.step_s
        order = f"; {plan.schedule}, micro-batches of {plan.micro}" if plan.schedule else ""
        source = plan.prediction.source_label
        lines.append(f"step: {text.clock(step)} ({samples / step:.3g} samples/s), {source}{order}")
    return lines


def codec_lines(plan: Plan) -> list[str]:
    """Which links between stages are compressed; nothing if all are exact."""
    by_codec: dict[str, list[str]] = {}
    for link, name in plan.codecs.items():
        by_codec.setdefault(name, []).append(link.replace(">", " > "))
    parts = [
        f"{text.short_decimals(name)} on {', '.join(links[:LINKS])}"
        + f" and {len(links) - LINKS} more" * (len(links) > LINKS)
        for name, links in by_codec.items()
    ]
    return [f'lossy compression: {"; ".join(parts)} (compress = {{ name = "none" }} turns it off)'] if parts else []


def bucket_line(plan: Plan, usual_s: float) -> str:
    """The optimised bucket sizes, and their gain over `usual_s`, the step time with the default size."""
    sizes = [block_bytes(block) for block in plan.blocks]
    line = f"buckets: {len(sizes)}, of {text.size(min(sizes))} to {text.size(max(sizes))}"
    if plan.prediction is None:
        return line
    gain = 1.0 - plan.prediction.step_s / usual_s
    return f"{line}; with the default size a step takes {text.clock(usual_s)}, so they save {gain:.1%}"


def plan_json(plan: Plan, cluster: Cluster) -> dict[str, Any]:
    """The content of `plan_lines` as JSON data."""
    return {
        "routes": [
            {
                "name": route.name,
                "samples": route.share,
                "stages": [
                    {"device": s.device, "layers": list(s.layers), "recompute": s.recompute, "memory": s.memory}
                    for s in route.segments
                ],
            }
            for route in plan.routes
        ],
        "found_by": plan.found_by or None,
        "factors": [piece.name for block in plan.blocks if block.rows for piece in block.slices],
        "schedule": plan.schedule,
        "micro": plan.micro,
        "codecs": dict(plan.codecs),
        "blocks": [block_bytes(block) for block in plan.blocks],
        "unused": [peer for peer in cluster.peers if peer not in plan.peers],
        "prediction": plan.prediction and plan.prediction.to_dict(),
    }


def constants(plan: Plan, cluster: Cluster) -> list[str]:
    """Every input of the prediction, with its source."""
    lines = ["inputs of the prediction:"]
    for peer in plan.peers:
        device = cluster.device(peer)
        lines.append(
            f"  {peer}: {text.count(device.flops)}FLOP/s, {text.size(device.memory_bytes)}, "
            f"{text.size(device.memory_bandwidth_bytes_per_s)}/s of memory bandwidth (cluster file)"
        )
    for src, dst in _links(plan):
        link = cluster.link(src, dst)
        codec = plan.codec(src, dst)
        lines.append(
            f"  {src} > {dst}: {text.size(link.bandwidth_bytes_per_s)}/s, {text.clock(link.latency_s)} (cluster file); "
            f"sent {'uncompressed' if codec is None else codec.name}"
        )
    lines.append("  FLOPs and bytes of operators: torch's formulas, from the captured graph")
    for route in plan.routes:
        for segment in route.segments:
            if segment.work is not None and segment.work.timed is not None:
                lines.append(f"  {segment.device}, {_span(segment.layers) or 'all layers'}: as the profile says")
            elif segment.work is not None:
                share = segment.work.efficiency
                source = (
                    "measured by shoal plan --measure" if share != 1.0 else "not measured: run shoal plan --measure"
                )
                lines.append(f"  {segment.device}, {_span(segment.layers)}: {share:.0%} of its speed ({source})")
    return lines


def _table(plan: Plan, route: Route, cluster: Cluster) -> list[str]:
    done = {name: "; ".join(stages_held(plan, route, name)) for name in dict.fromkeys(s.device for s in route.segments)}
    heading = f"replica {plan.routes.index(route)}: {text.plural(route.share, 'sample')} of a step"
    return [heading, *_loads(plan, done, cluster)]


def _shared(plan: Plan, cluster: Cluster) -> list[str]:
    """Pipeline replicas that share devices, shown as one pipeline."""
    stages, done = [], dict[str, list[str]]()
    for k, segment in enumerate(plan.routes[0].segments):
        samples = Counter[str]()
        for route in plan.routes:
            samples[route.segments[k].device] += route.share
        stages.append((str(k), _span(segment.layers), ", ".join(f"{name}: {n}" for name, n in sorted(samples.items()))))
        for name in sorted(samples):
            done.setdefault(name, []).append(str(k))
    lines = [*(f"  {line}" for line in text.Table(("stage", "layers", "samples of a step"), stages).lines()), ""]
    lines += _loads(plan, {name: f"of stage {', '.join(own)}" for name, own in done.items()}, cluster)
    lines += [*_offloading(plan, [*done], cluster), ""]
    turns = in_turns([-(-route.share // plan.micro) for route in plan.routes])
    schedule = registry.strategy("schedule", plan.schedule or "1f1b")
    if order := _simulated(plan, shared_orders(schedule, [*map(Stages.of_route, plan.routes)], turns)):
        lines += [*(f"  {line}" for line in draw(order, columns=COLUMNS).splitlines()), ""]
    return lines


def _loads(plan: Plan, done: Mapping[str, str], cluster: Cluster) -> list[str]:
    """A table of the devices in `done`, which gives the layers of each."""
    prediction, rows = plan.prediction, []
    for device, layers in done.items():
        memory, figures = "–", ["–"] * 4
        if prediction is not None:
            load = prediction.loads[device]
            memory, idle = text.size(load.memory_bytes), f"{prediction.bubble(device):.0%}"
            figures = [text.clock(load.compute_s), text.clock(load.send_s), text.size(load.sent_bytes), idle]
        rows.append((device, layers or "all", memory, text.size(cluster.device(device).memory_bytes), *figures))
    table = text.Table(("device", "layers", "memory", "of", "compute", "send", "sent", "idle"), rows)
    return [f"  {line}" for line in table.lines()]


def stages_held(plan: Plan, route: Route, device: str) -> Iterator[str]:
    """The layers of each stage of `device`, with its share of them in a tensor-parallel group."""
    for _, stage in groupby(range(len(route.segments)), key=route.stages.__getitem__):
        segments = [route.segments[k] for k in stage]
        own = [s for s in segments if s.device == device]
        if not own:
            continue
        layers = _span(tuple(dict.fromkeys(layer for s in segments for layer in s.layers)))
        flops = [sum(sum(plan.work(s).cost(kind, 1)[0] for kind in "FB") for s in some) for some in (own, segments)]
        yield layers if own == segments or not flops[1] else f"{flops[0] / flops[1]:.0%} of {layers}"


def _offloading(plan: Plan, devices: Sequence[str], cluster: Cluster) -> Iterator[str]:
    """What each device offloads or recomputes, and by how much that slows it down."""
    for device in devices:
        own, there = plan.segments_of(device), cluster.device(device)
        name, options = registry.split(own[0].memory)[0], registry.options("memory", own[0].memory)
        place, parts, texts = "disk" if there.kind == "cpu" else "host memory", list[str](), list[str]()
        if name == "window":
            nbytes, room = sum(page.nbytes for s in own for page in s.pages), getattr(options, "room", None)
            through = "two buffers" if room is None else text.size(room)
            parts.append(f"{text.size(nbytes)} of parameters, which pass through {through}")
        if has_lean_state(own[0]):
            state = "the exact weights, the optimizer's state and that" if offloads_weights(own[0]) else "the state"
            texts.append(f"lean state, with {state} of streamed deltas in {place}")
        if name == "offload" or getattr(options, "activations", None) is not None:
            parts.append("activations")
        if parts:
            texts.append(f"offloaded to {place}: {', and '.join(parts)}")
        if any(s.recompute for s in own):
            texts.append("activations are recomputed")
        if texts:
            yield f"  {device}: {'; '.join(texts)}{_slower(plan, there)}"


def _slower(plan: Plan, device: Device) -> str:
    routes = plan.routes if plan.shared else [plan.route_of(device.name)]
    own = [(s, route.share) for route in routes for s in route.segments if s.device == device.name]
    alone = sum(device.seconds(*plan.work(s).cost(kind, samples)) for s, samples in own for kind in "FB")
    if plan.prediction is None or not alone:
        return ""
    return f": {plan.prediction.loads[device.name].compute_s / alone:.2g} × the time of computing"


def _span(layers: tuple[str, ...]) -> str:
    if len(layers) <= 2:
        return ", ".join(layers)
    return f"{layers[0]} … {layers[-1]} ({len(layers)})"


def _picture(plan: Plan, route: Route, cluster: Cluster) -> list[str]:
    """One step of a pipeline replica as simulated, or else from the cluster file, ignoring queues on links."""
    devices = Stages.of_route(route)
    samples = min(plan.micro, route.share)
    count = -(-route.share // samples)
    actions = registry.strategy("schedule", plan.schedule or "1f1b")(devices, count)

    def seconds(action: Action) -> float:
        segment = route.segments[action.stage]
        return computation_s(cluster.device(segment.device), work_of(plan, segment, action.kind, samples))

    def transfer(source: int, target: int) -> float:
        ends = devices[source], devices[target]
        codec = plan.codec(*ends)
        low, high = sorted((source, target))
        crossing = [e for e in route.edges if e.source == low and high in e.targets and not e.per_step]
        if source > target:  # gradients
            crossing = [edge for edge in crossing if edge.gradient]
        link = cluster.link(*ends)
        return link.latency_s + sum(e.nbytes(samples, codec) for e in crossing) / link.bandwidth_bytes_per_s

    drawn = _simulated(plan, actions) or replay(actions, devices, count, seconds=seconds, transfer=transfer)
    order = _together(route, drawn if isinstance(drawn, list) else drawn.order)
    return [f"  {line}" for line in draw(order, columns=COLUMNS).splitlines()]


def _together(route: Route, order: Sequence[Timed]) -> list[Timed]:
    """`order` with each tensor-parallel worker's segments of a pass merged into one action."""
    whole, found = route.stages, dict[tuple[str, Action], Timed]()
    for start, stop, device, action in order:
        action = replace(action, stage=whole[action.stage])
        known = found.get((device, action))
        found[device, action] = Timed(start if known is None else known.start, stop, device, action)
    return list(found.values())


def _simulated(plan: Plan, actions: Mapping[str, Sequence[Action]]) -> list[Timed]:
    """The timed actions of the plan's simulated step; empty if it has none that match `actions`."""
    kinds, order = {"forward": "F", "backward": "B", "backward-input": "I", "backward-weight": "W"}, list[Timed]()
    for device, own in actions.items():
        spans = [s for s in (plan.prediction.spans if plan.prediction else ()) if s.peer == device and s.name in kinds]
        if [kinds[s.name] for s in spans[: len(own)]] != [action.kind for action in own]:
            return []
        order += [Timed(s.start, s.stop, device, action) for s, action in zip(spans, own, strict=False)]
    began = min(timed.start for timed in order)
    return [Timed(start - began, stop - began, device, action) for start, stop, device, action in order]


def _links(plan: Plan) -> list[tuple[str, str]]:
    found: dict[tuple[str, str], None] = {}
    for route in plan.routes:
        devices = [segment.device for segment in route.segments]
        for edge in route.edges:
            for k in edge.targets:
                if devices[k] != devices[edge.source]:
                    found[devices[edge.source], devices[k]] = None
                    if edge.gradient:
                        found[devices[k], devices[edge.source]] = None
    return list(found)
