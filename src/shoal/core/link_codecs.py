"""Which codec each link between pipeline stages uses, as the job's ``[compress]`` table says."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cache, lru_cache, partial
from itertools import permutations
from statistics import median_low

from shoal import compress
from shoal.cluster import Cluster
from shoal.compress import Codec, Link
from shoal.compress._policy import adaptive_rotated
from shoal.compress.none import is_dense
from shoal.core.graph import OpGraph
from shoal.core.graph.opgraph import ITEM_BYTES, Value
from shoal.core.plan import Plan, Route
from shoal.job import AUTO, Job
from shoal.job.tables import Compression
from shoal.utils import registry

FAST_BYTES_PER_S = 125e6
"""Under ``"auto"``, links of at least 1 Gbit/s are uncompressed. Shoal assumes this speed for undescribed networks."""
NEGLIGIBLE_S = 5e-3
NEGLIGIBLE_SHARE = 0.05
"""So is a link whose exact transfer of a micro-batch takes less than this time, or this share of a stage's compute."""
SLOW_SHARE = 0.2
"""Gradients get 4 bits where 8 would still take this share of a stage's compute time."""
VERY_SLOW_SHARE = 0.4
"""With ``compress.compact``, activations get 6 bits from `SLOW_SHARE` on, and 4 from this share on."""
WIDER = {
    "standardised/3": "standardised/4",
    "standardised/4": "standardised/6",
    "standardised/6": "rotated/8",
    "rotated/8": "none",
}
"""An activations' codec of ``"auto"`` → the one that replaces it if the loss suffers."""
KNOWN_SIZES = 4096
"""A planner asks for the same few sizes of messages millions of times."""

Choose = Callable[[Mapping[Link, float]], Mapping[Link, tuple[Codec, Codec]]]
"""From each link's uncompressed bytes per micro-batch to its codecs for activations and for gradients."""


def policy(job: Job) -> compress.Policy:
    """The policy that chooses the codecs of the links between stages, for a job that names a codec."""
    if job.compress.policy == "adaptive" and job.compress.name == "rotated":
        return partial(adaptive_rotated, factor=job.compress.factor)
    if job.compress.policy == "adaptive":
        values = compress.values_of(job.options)
        return partial(compress.by_slowness, factor=job.compress.factor, values=values)
    codec = registry.strategy("compress", job.compress.name)(job.options.get("compress") or registry.NoOptions())
    return lambda _, nbytes: compress.uniform(codec, nbytes)


def gradient_codec(job: Job) -> Codec | None:
    """The codec that the job names for the gradients between stages, if any."""
    return None if job.compress.selects_gradients else _named(job, "gradients")


def _named(job: Job, key: str) -> Codec | None:
    """The codec under `key` of the job's ``[compress]`` table, if any.

    Raises:
        UserError: it does not exist.
    """
    if (name := getattr(job.compress, key)) is None:
        return None
    try:
        return compress.parse(name)
    except ValueError as error:
        hint = 'write one of `shoal list compress`, with its options: "int4/64/random"'
        raise job.error(f"compress.{key}", str(error), hint=hint) from error


def codecs(
    job: Job, cluster: Cluster, routes: Sequence[Route], micro: int, graph: OpGraph | None = None
) -> dict[str, str]:
    """Link → codec name, for `Plan.codecs`; uncompressed links are left out. The gradient codec applies to links that
    carry no activations, and the tensor-parallel codec to links within a group that carry nothing else.

    Args:
        graph: needed for ``compress.name = "auto"``.
    """
    loads = [route.link_bytes(min(micro, route.share)) for route in routes]
    if job.compress.name != AUTO:  # a policy compares the links of all routes
        loads = [{link: n for load in loads for link, n in load.items()}]
    choose, ahead = _chooser(job, cluster, graph), activation_links(routes)
    chosen = {link: pair[link not in ahead] for load in loads for link, pair in choose(load).items()}
    if (within := _named(job, "tensor_parallel")) is not None:
        chosen = dict.fromkeys(_tensor_parallel_links(routes), within) | chosen
    return {">".join(link): codec.name for link, codec in sorted(chosen.items()) if not is_dense(codec)}


def _tensor_parallel_links(routes: Sequence[Route]) -> set[Link]:
    """Both directions of the links that carry activations within a tensor-parallel group."""
    ends = ((r.segments[edge.source], r.segments[k]) for r in routes for edge in r.edges for k in edge.targets)
    pairs = {(a.device, b.device) for a, b in ends if a.team is not None and a.team == b.team and a.device != b.device}
    return pairs | {(b, a) for a, b in pairs}


def coded_bytes(
    job: Job, cluster: Cluster, graph: OpGraph
) -> Callable[[Mapping[Link, float]], Callable[..., float]] | None:
    """The size of messages after compression, for `Problem.codecs`; None: every link is exact."""
    if gradient_codec(job) is None and _always_exact(job, cluster, graph):
        return None
    choose = _chooser(job, cluster, graph)
    itemsize = ITEM_BYTES[_typical_activation(graph).dtype] if job.compress.name == AUTO else 4

    @lru_cache(KNOWN_SIZES)
    def coded_size(codec: Codec, nbytes: float) -> float:
        return float(codec.nbytes(round(nbytes / itemsize), itemsize))

    def codecs_for(dense: Mapping[Link, float]) -> Callable[..., float]:
        chosen = choose(dense)

        def coded(link: Link, nbytes: float, back: bool = False, /) -> float:
            return coded_size(chosen[link][bool(back)], nbytes)

        return coded

    return codecs_for


def _always_exact(job: Job, cluster: Cluster, graph: OpGraph) -> bool:
    if job.compress.name == AUTO:
        rates = (cluster.link(*link).bandwidth_bytes_per_s for link in permutations(cluster.peers, 2))
        return graph.whole or all(rate >= FAST_BYTES_PER_S for rate in rates)
    anywhere = ("", "")
    return policy(job)({anywhere: 1.0}, {anywhere: 4.0})[anywhere].lossless


def _chooser(job: Job, cluster: Cluster, graph: OpGraph | None) -> Choose:
    back = gradient_codec(job)
    if job.compress.name == AUTO:
        assert graph is not None
        return _automatic(cluster, graph, back, job.compress)
    named = policy(job)

    def choose(dense: Mapping[Link, float]) -> dict[Link, tuple[Codec, Codec]]:
        seconds = {link: n / cluster.link(*link).bandwidth_bytes_per_s for link, n in dense.items()}
        return {link: (codec, back or codec) for link, codec in named(seconds, dense).items()}

    return choose


def _automatic(cluster: Cluster, graph: OpGraph, back: Codec | None, table: Compression) -> Choose:
    """Compares a sample's transfer with its compute time in one stage of a balanced pipeline over the links' devices.
    That depends on no cut, so the planner's estimates and the final plan agree."""
    exact, eight = map(compress.parse, ("none", "rotated/8"))
    activation = _typical_activation(graph)
    eight_bytes = eight.nbytes(activation.numel(1), ITEM_BYTES[activation.dtype])

    @cache
    def samples_per_s(device: str) -> float:
        seconds = sum(cluster.device(device).seconds(*layer.cost(kind, 1)) for layer in graph.layers for kind in "FB")
        return 1 / max(seconds, 1e-12)

    def choose(dense: Mapping[Link, float]) -> dict[Link, tuple[Codec, Codec]]:
        throughput = sum(map(samples_per_s, sorted({device for link in dense for device in link})))
        chosen = {}
        for link, nbytes in dense.items():
            rate = cluster.link(*link).bandwidth_bytes_per_s
            negligible = nbytes / rate < NEGLIGIBLE_S or activation.nbytes(1) * throughput < NEGLIGIBLE_SHARE * rate
            if rate >= FAST_BYTES_PER_S or negligible:
                chosen[link] = exact, back or exact
            else:
                forward, backward = map(compress.parse, _lossy_names(eight_bytes * throughput / rate, table))
                chosen[link] = forward, back or backward
        return chosen

    return choose


def _lossy_names(share: float, table: Compression) -> tuple[str, str]:
    """The codecs of activations and gradients on a link where 8 bits take this `share` of a stage's compute time.

    Gradients need an error in proportion to each token's size, as `rotated` has. `standardised` gives all tokens the
    same error, which swamps the small gradients of tokens that are predicted well or have large activations.
    """
    if share < SLOW_SHARE:
        return "rotated/8", "rotated/8"
    if not table.compact:
        return "rotated/8", "rotated/4"
    return "standardised/6" if share < VERY_SLOW_SHARE else "standardised/4", "rotated/4"


def _typical_activation(graph: OpGraph) -> Value:
    """The median-sized activation that passes between layers and has a gradient."""
    layer_of = {op: layer.name for layer in graph.layers for op in layer.ops}
    handed = {name for op in graph.ops for name in op.inputs if layer_of.get(name) != layer_of.get(op.name)}
    values = [op.value for op in graph.ops if op.name in handed and op.value.gradient and not op.value.per_step]
    by_size = {value.nbytes(1): value for value in values}
    return by_size[median_low(value.nbytes(1) for value in values)] if values else Value(per_sample=0.0)


def activation_links(routes: Sequence[Route]) -> set[Link]:
    """The links that carry activations."""
    ways = ((route.segments, edge) for route in routes for edge in route.edges if edge.coded)
    return {(segments[edge.source].device, segments[k].device) for segments, edge in ways for k in edge.targets}


def lossy_activation_codecs(plan: Plan) -> list[str]:
    """The sorted names of the plan's lossy activation codecs."""
    links = {">".join(link) for link in activation_links(plan.routes)} if plan.codecs else set()
    names = {name for link, name in plan.codecs.items() if link in links}
    return sorted(name for name in names if not compress.parse(name).lossless)
