"""Enumerate the synchronisation algorithms, topologies and codecs that a job could use, and plan each."""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from pydantic import ValidationError

from shoal import topology
from shoal.cluster import Cluster
from shoal.core.plan import Plan
from shoal.errors import UserError
from shoal.job import Job
from shoal.mixing.pricing.prices import GRADIENTS, Gradients
from shoal.planners import planning, sync
from shoal.simulation.jobs.steady_state import linked
from shoal.topology import Topology
from shoal.utils import registry
from shoal.utils.registry import Chosen

EVERY_STEP = ("all-reduce", "direct-all-reduce", "gossip")
"""The algorithms that keep the job's optimizer and batch, and exchange everything in every step."""

NEAR = "far-all-reduce"
"""The algorithm for slow links that learns nearly as much per step as exact gradients (benchmarks/far_links.py)."""

NONE = "none"
MOST_SAID = 4096
"""Topologies are tested for equivalence only while peers × period is at most this."""

LIGHTER = "int8"
"""The codec used to show the effect of compression: the strongest one that every algorithm accepts."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Choice:
    """A synchronisation algorithm with its topology.

    Args:
        codec: None for the algorithm's default.
        options: the algorithm's other options from the job.
        agrees: the workers converge to one model.
    """

    mixing: str
    topology: Chosen | None = field(default=None, hash=False)
    codec: str | None = None
    options: Mapping[str, Any] = field(default_factory=dict, hash=False)
    agrees: bool = True

    @classmethod
    def of(cls, job: Job) -> Choice:
        """The job's own choice."""
        options = dict(job.mixing.extra)
        codec = options.pop("codec", None)
        return cls(mixing=job.mixing.name, topology=job.mixing.topology, codec=codec, options=options)

    def __str__(self) -> str:
        shape = "" if self.shape_name is None else f" on {self.shape_name}"
        return f"{self.mixing}{shape}{'' if self.codec is None else f' in {self.codec}'}"

    @property
    def shape_name(self) -> str | None:
        return None if self.topology is None else registry.split(self.topology)[0]

    @property
    def plain(self) -> bool:
        """Whether it has neither options nor a codec."""
        return self.said_codec == NONE and not self.options

    @property
    def said_codec(self) -> str:
        """The codec's name, with the default resolved."""
        model = registry.options_model("mixing", self.mixing)
        field = None if model is None else model.model_fields.get("codec")
        return self.codec or (NONE if field is None else str(field.default))

    @property
    def exact(self) -> bool:
        """Whether it is a method that `is_exact`, and so gives the gradients of a single process."""
        is_summed = any(each.algorithm == self.mixing for each in GRADIENTS) and not self.options.get("period")
        return is_summed and Gradients(self.said_codec, late=bool(self.options.get("late"))).is_exact

    @property
    def is_every_step(self) -> bool:
        """Whether it is one of `EVERY_STEP`, without a codec."""
        return self.mixing in EVERY_STEP and self.said_codec == NONE

    def job(self, job: Job) -> Job:
        """`job` with this algorithm; parameter groups keep their own."""
        coded = {} if self.codec is None else {"codec": self.codec}
        table = {
            "name": self.mixing,
            "topology": self.topology,
            "bucket": job.mixing.bucket,
            "group": job.mixing.group,
            **self.options,
            **coded,
        }
        return job.with_values({"mixing": type(job.mixing).model_validate(table), "plan.objective": "time"})


@dataclass(frozen=True, slots=True, kw_only=True)
class Wanted:
    """The combinations to compare. Empty `mixings` or `topologies` mean all; empty `codecs` means the defaults.

    Args:
        lighter: a codec with which each uncompressed algorithm that accepts one is predicted again, on its fastest
            topology.
        rows: the maximum number of algorithms: the `EVERY_STEP` ones first, then those that exchange least often.
    """

    mixings: Sequence[str] = ()
    topologies: Sequence[str] = ()
    codecs: Sequence[str] = ()
    lighter: str | None = None
    rows: int | None = None


ONLY_BY_NAME = ("adaptive", "cg-fedllm", "feddtl", "fedfnn", "wireless-edge")
"""Algorithms that choose at run time, or are variants of "federated"."""


def choices(job: Job, wanted: Wanted | None = None) -> Iterator[Choice]:
    """All requested combinations, including those that turn out to be incompatible with the job.

    If the job names a topology, only that one is used. The job's own algorithm keeps its options.
    """
    wanted = wanted or Wanted()
    own = job.mixing.name
    fixed = [name for name in registry.names("mixing") if name not in ONLY_BY_NAME or name == own]
    names = wanted.mixings or [*fixed, *([own] if ":" in own else [])]
    shapes: Sequence[Chosen] = wanted.topologies or registry.names("topology")
    if job.mixing.topology is not None and not wanted.topologies:
        shapes = [job.mixing.topology]
    for name in names:
        options = dict(job.mixing.extra) if name == own else {}
        traits = sync.traits_of(Choice(mixing=name, options=options).job(job))
        asked = bool(wanted.topologies) or job.mixing.topology is not None
        on: list[Chosen | None] = [*shapes] if traits.topology else [None]
        if traits.topology_optional and asked:
            on = [None, *shapes]
        for codec in _codecs(name, options, wanted.codecs):
            rest = {key: value for key, value in options.items() if key != "codec"}
            for shape in on:
                yield Choice(mixing=name, topology=shape, codec=codec, options=rest, agrees=traits.agrees)


def takes_codec(mixing: str) -> bool:
    """Whether the algorithm `mixing` has a ``codec`` option."""
    model = registry.options_model("mixing", mixing)
    return model is not None and "codec" in model.model_fields


def plan_of(job: Job, cluster: Cluster, plan: Plan, choice: Choice) -> Plan:
    """The data-parallel `plan` under `choice`.

    Raises:
        UserError: they are incompatible.
    """
    asked = choice.job(job)
    if choice.topology is not None:
        _check_options(choice.topology)
    return planning.under(asked, cluster, plan)


def alone(plan: Plan, peer: str) -> Plan:
    """The data-parallel `plan` with `peer` computing the whole batch."""
    whole = replace(plan.route_of(peer), share=sum(route.share for route in plan.routes))
    return replace(plan, routes=(whole,), island={peer: plan.island[peer]}, experts=None)


def shape_of(plan: Plan) -> Topology | None:
    """The topology of a data-parallel plan."""
    chosen = plan.sync[0].topology
    return None if chosen is None else topology.make(chosen)


def communication_pattern(plan: Plan) -> Hashable:
    """A key for the communication pattern of a data-parallel plan: topologies with equal keys have equal step times.

    None if the pattern is larger than `MOST_SAID`.
    """
    said = []
    for each in plan.sync:
        if each.topology is None:
            continue
        shape, peers = topology.make(each.topology), linked(plan, each)
        period = shape.period(peers, plan.island)
        if period * len(peers) > MOST_SAID:
            return None
        where = [(peers, plan.island, t, me) for t in range(period) for me in peers]
        ways = [(*shape.takes(*at), None, *shape.gives(*at), None, *(shape.group(*at) or ())) for at in where]
        trees = [tuple(topology.tree(shape, *at).items()) for at in where]
        said.append((shape.fixed, period, tuple(ways), tuple(trees)))
    return tuple(said)


def _codecs(mixing: str, options: Mapping[str, Any], wanted: Sequence[str]) -> Sequence[str | None]:
    """The codecs to try for an algorithm: the `wanted` ones, else the job's, else its default."""
    if not takes_codec(mixing):
        return [None] if NONE in wanted or not wanted else []
    return wanted or [options.get("codec")]


def _check_options(chosen: Chosen) -> None:
    try:
        registry.options("topology", chosen)
    except ValidationError as failed:
        why = failed.errors()[0]["msg"].removeprefix("Value error, ")
        problem = f"{registry.split(chosen)[0]} needs options of its own: {why}"
        raise UserError(problem, key="mixing.topology", hint="name it in the job") from failed
