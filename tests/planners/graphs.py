"""Made graphs and clusters: chains of layers whose costs and values are what a test says."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import fields, replace
from random import Random

from shoal.cluster import Cluster, Device, Host, Island, Links, Rule
from shoal.core.graph import Op, OpGraph, Region, Value
from shoal.core.graph.opgraph import Cost, group
from shoal.planners import Draft, Stage

FAST = 1e18
"""Bytes/s and bytes of what a test does not want to feel."""


def chain(
    forward: Sequence[float],
    backward: Sequence[float] | None = None,
    *,
    out: Sequence[float] | float = 1.0,
    parameters: Sequence[int] | int = 0,
    saved: Sequence[float] | float = 0.0,
    skips: Sequence[tuple[int, int]] = (),
    tied: tuple[int, int] | None = None,
    tied_numel: int = 0,
    names: Sequence[str] | None = None,
) -> OpGraph:
    """A chain of one-operator layers that read the one before; layer 0 reads the batch and the last is the loss.

    Args:
        forward, backward: FLOPs per sample; backward is twice forward by default.
        out: float32 elements per sample of each layer's value.
        parameters: trainable float32 elements of each layer.
        skips: (maker, reader) of values that a later layer reads too.
        tied: (layer, layer): both read a variable of `tied_numel` elements that belongs to the first.
    """
    count = len(forward)
    back = [2.0 * flops for flops in forward] if backward is None else list(backward)
    width, numel, kept = (_each(value, count) for value in (out, parameters, saved))
    labels = list(names) if names else [f"layer{k:02d}" for k in range(count)]
    batch = Op(name="tokens", kind="placeholder", target="", module="", inputs=(), value=_value(8, gradient=False))
    ops, members = [batch], [[k] for k in range(count)]
    if tied:
        value = Value(per_sample=0.0, fixed=float(tied_numel), per_step=True)
        variable = Op(
            name="table", kind="variable", target="", module="", inputs=(), value=value, parameters=("table",),
            parameter_numel=tied_numel, parameter_bytes=4 * tied_numel, trainable_numel=tied_numel,
            largest_bytes=4 * tied_numel,
        )  # fmt: skip
        ops.append(variable)
    for k in range(count):
        inputs = [f"op{k - 1}"] if k else ["tokens"]
        inputs += [f"op{a}" for a, b in skips if b == k]
        inputs += ["table"] if tied and k in tied else []
        ops.append(
            Op(
                name=f"op{k}",
                kind="loss" if k == count - 1 else "parametric",
                target="made",
                module=labels[k],
                inputs=tuple(inputs),
                value=_value(width[k]),
                forward_flops=forward[k],
                backward_flops=back[k],
                parameter_numel=int(numel[k]),
                parameter_bytes=4 * int(numel[k]),
                trainable_numel=int(numel[k]),
                largest_bytes=4 * int(numel[k]),
                saved_bytes=kept[k],
            )
        )
    by_name = {op.name: op for op in ops}
    first = [by_name["table"]] if tied else []
    layers = tuple(group([*(first if tied and k == tied[0] else []), by_name[f"op{k}"]], labels[k]) for (k,) in members)
    return OpGraph(ops=tuple(ops), loss=f"op{count - 1}", weight=f"op{count - 1}", layers=layers)


def with_regions(graph: OpGraph, units: Mapping[int, int]) -> OpGraph:
    """`graph`, of whose layers these consist of so many units, whose values are summed."""
    regions = []
    for layer, count in units.items():
        op = graph.by_name[f"op{layer}"]
        costs = {each.name: getattr(op, each.name) for each in fields(Cost)}
        inputs = tuple(name for name in op.inputs if graph.by_name[name].kind != "placeholder")
        where = {"name": f"region{layer}", "layer": layer, "ops": (op.name,), "reads": inputs, "value": op.name}
        regions.append(Region(units=count, join="sum", given=op.value, **where, **costs))
    return replace(graph, regions=tuple(regions))


def transformer(blocks: int, *, width: int = 64, vocab: int = 1024, positions: int = 32) -> OpGraph:
    """Embedding, pre-norm blocks of two layers whose residual skips over each, a heavy head and a tied table."""
    inner = [8.0 * positions * width**2, 16.0 * positions * width**2]
    count = 2 * blocks + 2
    forward = [1.0 * positions * width, *(inner * blocks), 2.0 * positions * width * vocab]
    numel = [0, *([4 * width**2, 8 * width**2] * blocks), width]
    out = [float(positions * width)] * (count - 1) + [1.0]
    return chain(
        forward,
        out=out,
        parameters=numel,
        saved=[4.0 * positions * width * (1 if k == 0 else 6) for k in range(count)],
        skips=[(k - 1, k + 1) for k in range(1, count - 1)],
        tied=(0, count - 1),
        tied_numel=vocab * width,
    )


def _value(per_sample: float, *, gradient: bool = True) -> Value:
    return Value(per_sample=per_sample, dtype="float32" if gradient else "int64", gradient=gradient)


def _each(value: Sequence[float] | float, count: int) -> list[float]:
    return [float(value)] * count if isinstance(value, int | float) else [float(one) for one in value]


def cluster(
    speeds: Sequence[float],
    *,
    memory: Sequence[float] | float = FAST,
    islands: Sequence[int] | None = None,
    inside: float = FAST,
    between: float = FAST,
    latency: float = 0.0,
    latency_between: float = 0.0,
    rules: dict[tuple[int, int], Rule] | None = None,
    names: Sequence[str] | None = None,
) -> Cluster:
    """Device ``d00`` … on hosts of their own. `islands`: the number of each device's island; bytes/s and seconds.

    `rules` are about the ways between single devices, in this direction.
    """
    count = len(speeds)
    devices = list(names) if names else [f"d{k:02d}" for k in range(count)]
    hosts = [f"h-{name}" for name in devices]
    number = list(islands) if islands else [0] * count
    island = {host: f"i{n}" for host, n in zip(hosts, number, strict=True)}
    within = Rule(latency_s=latency, bandwidth_bytes_per_s=inside)
    return Cluster(
        name="made",
        devices=tuple(
            Device(
                name=name,
                host=host,
                kind="cpu",
                flops=speed,
                memory_bytes=held,
                memory_bandwidth_bytes_per_s=FAST,
            )
            for name, host, speed, held in zip(devices, hosts, speeds, _each(memory, count), strict=True)
        ),
        hosts={
            host: Host(name=host, island=island[host], up_bytes_per_s=FAST, down_bytes_per_s=FAST, memory_bytes=FAST)
            for host in hosts
        },
        islands={f"i{n}": Island(name=f"i{n}", number=n) for n in sorted(set(number))},
        links=Links(
            island=island,
            within_host=within,
            within_island={f"i{n}": within for n in set(number)},
            between=Rule(latency_s=latency_between, bandwidth_bytes_per_s=between),
            rules={(hosts[a], hosts[b]): rule for (a, b), rule in (rules or {}).items()},
        ),
    )


def draft(*stages: tuple[str, range], batch: int, micro: int = 1) -> Draft:
    """One route: (device, layers) each."""
    return Draft(routes=((batch, tuple(Stage(name, tuple(layers)) for name, layers in stages)),), micro=micro)


def random_cluster(random: Random, count: int, *, islands: int = 2) -> Cluster:
    """Unequal devices on islands, links from 1 to 100 MB/s between them and ten to a hundred times that inside."""
    number = sorted(random.randrange(islands) for _ in range(count))
    rules = {}
    for a in range(count):
        for b in range(count):
            if a != b:
                near = number[a] == number[b]
                rate = 10 ** random.uniform(6, 8) * (random.uniform(10, 100) if near else 1)
                latency = random.uniform(1e-4, 1e-3) if near else random.uniform(5e-3, 5e-2)
                rules[a, b] = Rule(latency_s=latency, bandwidth_bytes_per_s=rate)
    return cluster([10 ** random.uniform(9.5, 10.5) for _ in range(count)], islands=number, rules=rules)


def random_chain(random: Random, count: int) -> OpGraph:
    """Layers of unequal work; a value of 4 to 400 kB per sample between them, and a few skips."""
    return chain(
        [10 ** random.uniform(7, 8.5) for _ in range(count)],
        out=[10 ** random.uniform(3, 5) for _ in range(count)],
        parameters=[random.randrange(10**3, 10**5) for _ in range(count)],
        saved=[10 ** random.uniform(4, 6) for _ in range(count)],
        skips=[(k, k + 2) for k in range(count - 2) if random.random() < 0.3],
    )
