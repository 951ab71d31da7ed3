"""Which codec each link between pipeline stages uses, as the job's ``[compress]`` table says."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial

from shoal import compress, registry
from shoal.cluster import Cluster
from shoal.compress import Link
from shoal.graph import OpGraph
from shoal.job import Job
from shoal.plan import Route


def policy(job: Job) -> compress.Policy:
    """The policy that chooses the codecs of the links between stages."""
    if job.compress.policy == "adaptive":
        values = compress.values_of(job.options)
        return partial(compress.by_slowness, factor=job.compress.factor, values=values)
    codec = registry.strategy("compress", job.compress.name)(job.options.get("compress") or registry.NoOptions())
    return lambda _, nbytes: compress.uniform(codec, nbytes)


def gradient_codec(job: Job) -> compress.Codec | None:
    """The codec of the gradients that come back between stages; None: that of the activations.

    Raises:
        UserError: the job names one that does not exist.
    """
    if job.compress.gradients is None:
        return None
    try:
        return compress.parse(job.compress.gradients)
    except ValueError as error:
        mend = 'write one of `shoal list compress`, with its options: "int4/64/random"'
        raise job.error("compress.gradients", str(error), mend=mend) from error


def codecs(job: Job, cluster: Cluster, routes: Sequence[Route], micro: int) -> dict[str, str]:
    """Link → codec name, for `Plan.codecs`; exact links are left out. The gradient codec applies to links that carry no
    activations."""
    nbytes = {link: n for route in routes for link, n in route.link_bytes(min(micro, route.share)).items()}
    chosen = policy(job)(_seconds(cluster, nbytes), nbytes)
    if (back := gradient_codec(job)) is not None:
        chosen |= dict.fromkeys(chosen.keys() - _ahead(routes), back)
    return {">".join(link): codec.name for link, codec in sorted(chosen.items()) if not codec.lossless}


def coded_bytes(
    job: Job, cluster: Cluster, graph: OpGraph
) -> Callable[[Mapping[Link, float]], Callable[..., float]] | None:
    """The size of messages after compression, for `Problem.codecs`; None: every link is exact."""
    choose, returning, anywhere = policy(job), gradient_codec(job), ("", "")
    if returning is None and choose({anywhere: 1.0}, {anywhere: 4.0})[anywhere].lossless:
        return None

    def codecs_for(dense: Mapping[Link, float]) -> Callable[..., float]:
        chosen = choose(_seconds(cluster, dense), dense)

        def coded(link: Link, nbytes: float, back: bool = False, /) -> float:
            codec = returning if back and returning is not None else chosen[link]
            return float(codec.nbytes(round(nbytes / 4), 4))

        return coded

    return codecs_for


def _ahead(routes: Sequence[Route]) -> set[Link]:
    """The links that carry activations."""
    ways = ((route.segments, edge) for route in routes for edge in route.edges if edge.coded)
    return {(segments[edge.source].device, segments[k].device) for segments, edge in ways for k in edge.targets}


def _seconds(cluster: Cluster, nbytes: Mapping[Link, float]) -> dict[Link, float]:
    return {link: n / cluster.link(*link).bandwidth_bytes_per_s for link, n in nbytes.items()}
