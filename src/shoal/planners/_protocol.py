"""The seam's signature: from a graph and a cluster to a draft of who computes what."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Protocol

from pydantic import BaseModel

from shoal.cluster import Cluster
from shoal.core.graph import OpGraph
from shoal.core.graph.opgraph import LinearMap
from shoal.core.plan import Experts, Page
from shoal.planners._cases import Case
from shoal.planners._fit import Stay
from shoal.planners._overhead import Overhead
from shoal.utils.registry import Chosen

Link = tuple[str, str]
"""From a device to another."""
Splits = tuple[tuple[str, tuple[int, ...]], ...]
"""Regions of the graph, and the units of each of their parts."""


class Coded(Protocol):
    """(link, dense bytes, are they of gradients?) → bytes that travel."""

    def __call__(self, link: Link, nbytes: float, back: bool = False, /) -> float: ...


@dataclass(frozen=True, slots=True)
class Took:
    """Seconds of both passes, per sample."""

    forward_s: float
    backward_s: float


@dataclass(frozen=True, slots=True)
class Sharded:
    """One of a block's owners keeps so many `vectors` of its length for all; none has more than `block_bytes`."""

    vectors: float = 0.0
    block_bytes: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Problem:
    """What there is to plan.

    Args:
        batch: samples per step, over all routes.
        micro: samples per micro-batch that the job asks for; a planner may choose fewer if `micro_free`.
        schedule: name of the schedule at seam ``schedule`` that routes of several segments follow.
        state_bytes_per_element: of a trainable parameter: itself, its gradient and the optimizer's vectors.
        arriving_bytes_per_element: of a trainable parameter of several routes: a neighbour's, before it is mixed.
        efficiency: (layer name, device) → share of the device's speed that was measured; 1.0 where nothing was.
        durations: (layer name, device) → what its passes take a sample; of a device all layers or none. It counts
            before `efficiency`.
        codecs: what a route's links would carry dense → how many bytes really travel on one of them for so many dense
            ones. A policy may compress a link by how slow it is beside the others.
        anonymous_codecs: `codecs` depends on speeds alone, not on devices' names, so results may be reused for others.
        recompute: forget activations and make them again.
        blocks: names of the layers that are then checkpointed one by one; None: each stage is, as a whole.
        memory: what all segments get for their own, see `Segment.memory`; or "auto": a device that lacks memory gets
            what is fastest of all that fits.
        refuses: (of such a choice, kind of a device) → would its worker refuse it?
        pages: of a model that is not cut, where some of it may have to be below a device.
        forgotten_bytes: of such a model, what a pass does not keep with `recompute`.
        queue: micro-batches that may wait for a device which returns no gradients.
        servers: so many devices, the first ones, hold parameters for the others and take no samples.
        sharded: what of `state_bytes_per_element` those who hold the same parameters share out.
        linear: the maps whose gradients may travel as their factors.
        experience: what planners came to in the user's own runs and rehearsals.
        overhead: the memory that a worker needs in addition to its tensors.
        progress: called with what is being done, for the user.
    """

    graph: OpGraph
    cluster: Cluster
    batch: int
    micro: int
    micro_free: bool = False
    schedule: str = "1f1b"
    state_bytes_per_element: float = 16.0
    arriving_bytes_per_element: float = 0.0
    efficiency: Mapping[tuple[str, str], float] = field(default_factory=dict)
    durations: Mapping[tuple[str, str], Took] = field(default_factory=dict)
    codecs: Callable[[Mapping[Link, float]], Coded] | None = None
    anonymous_codecs: bool = False
    recompute: bool = False
    blocks: frozenset[str] | None = None
    memory: Chosen = "resident"
    refuses: Callable[[Chosen, str], bool] = lambda chosen, kind: False
    pages: tuple[Page, ...] = ()
    forgotten_bytes: float = 0.0
    queue: int = 8
    servers: int = 0
    sharded: Sharded = field(default_factory=Sharded)
    linear: tuple[LinearMap, ...] = ()
    experience: tuple[Case, ...] = ()
    overhead: Overhead = field(default_factory=Overhead)
    progress: Callable[[str], None] = lambda doing: None

    @property
    def codecs_see_names(self) -> bool:
        return self.codecs is not None and not self.anonymous_codecs


@dataclass(frozen=True, slots=True)
class Stage:
    """A device, and the layers (places in ``graph.layers``) that it computes for one route.

    Args:
        others: devices that compute them with `device`, as a team: the regions of these layers are divided among all of
            them, by speed. To the rest of a draft it is one stage.
        team: the number of such a stage, where it has been written out and this is what a member does between hearing
            from the others; None: a whole stage.
    """

    device: str
    layers: tuple[int, ...]
    others: tuple[str, ...] = ()
    team: int | None = None

    @property
    def devices(self) -> tuple[str, ...]:
        return self.device, *self.others


@dataclass(frozen=True, slots=True, kw_only=True)
class Draft:
    """Routes without the details: (samples per step, stages in topological order) each.

    Routes may share devices if all of them are cut alike.

    Args:
        micro: samples of a micro-batch.
        flows: as of `Plan`.
        schedule: what its routes follow; None: the schedule of the problem.
        experts: as of `Plan`, still without layers.
        splits: these regions are in parts, and stages name layers of the graph that `shoal.core.graph.split` makes so.
        factors: those of `Problem.linear` whose gradients travel as their factors.
        found_by: as of `Plan`.
    """

    routes: tuple[tuple[int, tuple[Stage, ...]], ...]
    micro: int
    flows: bool = False
    schedule: str | None = None
    experts: Experts | None = None
    splits: Splits = ()
    factors: tuple[LinearMap, ...] = ()
    found_by: str = field(default="", compare=False)

    @property
    def shared(self) -> bool:
        """As of `Plan`."""
        used = [device for _, stages in self.routes for device in {each for one in stages for each in one.devices}]
        return not self.flows and len({*used}) < len(used)


@dataclass(frozen=True, slots=True, kw_only=True)
class Score:
    """What a draft would come to. `memory` is each device's peak, with `Problem.overhead`; `overfull` are the devices
    that exceed a limit: their own, their host's, or that of the level below them.

    `stays` says where the tensors of a device are, unless everything is on it.
    """

    step_s: float
    compute_s: Mapping[str, float]
    send_s: Mapping[str, float]
    sent_bytes: Mapping[str, float]
    memory: Mapping[str, float]
    overfull: tuple[str, ...] = ()
    stays: Mapping[str, Stay] = field(default_factory=dict)


class Planner(Protocol):
    """A strategy's ``strategy`` is a function of this signature; its ``Options`` are what else stands in ``[plan]``.

    Where its module binds ``whole = True`` nothing is captured: the graph has one layer, the whole model.

    One that binds ``most_devices = N`` answers for up to N devices within some ten seconds, and is tried then by
    ``plan.name = "auto"``. Others are asked only where they are named.
    """

    def __call__(self, problem: Problem, options: BaseModel, score: Callable[[Draft], Score]) -> Draft:
        """The best draft that this planner finds. Deterministic.

        Args:
            score: may rehearse the draft, so it is for the last few; an `Estimator` is for the search.

        Raises:
            UserError: there is none: no draft fits into the devices' memory, or the options cannot be met.
        """
        ...
