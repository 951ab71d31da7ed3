"""The planner interface: problems, candidate plans and their scores."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Protocol

from pydantic import BaseModel

from shoal.cluster import Cluster
from shoal.core.graph import OpGraph
from shoal.core.graph.opgraph import LinearMap
from shoal.core.plan import Experts, Page
from shoal.memory import LeanSizes
from shoal.planners._cases import Case
from shoal.planners.memory.offloading import OffloadChoice
from shoal.planners.memory.overhead import Overhead
from shoal.utils.registry import Chosen

Link = tuple[str, str]
"""(source device, target device)."""
Splits = tuple[tuple[str, tuple[int, ...]], ...]
"""(region name, units in each of its shards) for every split region."""


class Coded(Protocol):
    """(link, uncompressed bytes, whether they are gradients) → bytes sent."""

    def __call__(self, link: Link, nbytes: float, back: bool = False, /) -> float: ...


@dataclass(frozen=True, slots=True)
class Took:
    """Forward and backward seconds per sample."""

    forward_s: float
    backward_s: float


@dataclass(frozen=True, slots=True)
class Sharded:
    """Sharded state: one replica keeps `vectors` bucket-sized vectors for all; buckets are at most `block_bytes`."""

    vectors: float = 0.0
    block_bytes: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Problem:
    """The input of a planner.

    Args:
        batch: samples per step, over all replicas.
        micro: the job's micro-batch size; a planner may reduce it if `micro_free`.
        schedule: the name of the pipeline schedule.
        state_bytes_per_element: bytes per trainable parameter for weight, gradient and optimizer state.
        arriving_bytes_per_element: bytes per replicated trainable parameter for receive buffers.
        efficiency: (layer name, device) → measured fraction of the device's speed; 1.0 by default.
        durations: (layer name, device) → seconds per sample, for all of a device's layers or none. It takes
            precedence over `efficiency`.
        codecs: maps the uncompressed traffic on a pipeline's links to a function for compressed sizes. A policy may
            compress a link according to its speed relative to the others, but not its devices' names: equivalent
            pipelines share results.
        recompute: use activation checkpointing.
        may_recompute: a device that offloads may choose activation checkpointing for itself.
        blocks: the layers that are checkpointed individually; None checkpoints each stage as a whole.
        selective: a stage recomputes only the `blocks` for whose activations its unused memory does not suffice.
        fill: the mean length of a sample, as a share of the length that `graph` is for.
        nf4_weights: the frozen weights that every pass dequantises.
        memory: the offloading strategy of all segments (see `Segment.memory`), or "auto" for the fastest that fits
            each device.
        refuses: (offloading strategy, device kind) → whether a worker would reject it.
        pages: the offloading units of an uncut model, if it may be offloaded.
        lean: the sizes of its vectors, if `memory` is lean state.
        forgotten_bytes: activation bytes that `recompute` saves for an uncut model.
        recomputed_share: the share of the `pages`' saved bytes that can still be offloaded with `recompute`.
        queue: micro-batches that may wait for a device which returns no gradients.
        servers: the number of leading devices that are parameter servers and take no samples.
        sharded: the part of `state_bytes_per_element` that replicas shard among themselves.
        linear: the linear maps whose gradients may be sent as factors.
        experience: planner results from the user's own runs and simulations.
        overhead: the memory that a worker needs in addition to its tensors.
        progress: called with a description of the current phase.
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
    recompute: bool = False
    may_recompute: bool = True
    blocks: frozenset[str] | None = None
    selective: bool = False
    fill: float = 1.0
    nf4_weights: int = 0
    memory: Chosen = "resident"
    refuses: Callable[[Chosen, str], bool] = lambda chosen, kind: False
    pages: tuple[Page, ...] = ()
    lean: LeanSizes | None = None
    forgotten_bytes: float = 0.0
    recomputed_share: float = 1.0
    queue: int = 8
    servers: int = 0
    sharded: Sharded = field(default_factory=Sharded)
    linear: tuple[LinearMap, ...] = ()
    experience: tuple[Case, ...] = ()
    overhead: Overhead = field(default_factory=Overhead)
    progress: Callable[[str], None] = lambda doing: None


@dataclass(frozen=True, slots=True)
class Stage:
    """A pipeline stage: a device and its layers, as indices into ``graph.layers``.

    Args:
        others: the other members of a tensor-parallel group led by `device`. The layers' regions are divided among all
            members by speed.
        team: after `as_run`, the index of the tensor-parallel stage that this is a piece of (one member's work between
            two exchanges); None for an ordinary stage.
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
    """A candidate plan.

    Args:
        routes: (samples per step, stages in topological order) of each pipeline replica. Replicas may share devices if
            all have the same cuts.
        micro: samples per micro-batch.
        flows, found_by: as in `Plan`.
        schedule: overrides the problem's schedule.
        experts: as in `Plan`, but without layers.
        splits: the split regions; stages then refer to the graph that `shoal.core.graph.split` returns.
        factors: the maps of `Problem.linear` whose gradients are sent as factors.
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
        """Whether replicas share devices, as in `Plan`."""
        used = [device for _, stages in self.routes for device in {each for one in stages for each in one.devices}]
        return not self.flows and len({*used}) < len(used)


@dataclass(frozen=True, slots=True, kw_only=True)
class Score:
    """The predicted cost of a step.

    Args:
        memory: each device's peak bytes, including `Problem.overhead`.
        overfull: the devices that exceed their own memory, their host's or their offload tier's.
        stays: each device's offloading choice; empty without offloading.
    """

    step_s: float
    compute_s: Mapping[str, float]
    send_s: Mapping[str, float]
    sent_bytes: Mapping[str, float]
    memory: Mapping[str, float]
    overfull: tuple[str, ...] = ()
    stays: Mapping[str, OffloadChoice] = field(default_factory=dict)


class Planner(Protocol):
    """The signature of a planner module's ``strategy``. The module's ``Options`` are the other keys of ``[plan]``.

    If the module sets ``whole = True``, no graph is captured and the whole model is a single layer.

    If it sets ``most_devices = N``, it must plan N devices in about ten seconds, and ``plan.name = "auto"`` runs it on
    clusters up to that size. Other planners run only when named.

    If it sets ``compares = True``, it is also run on parts of the cluster, and the fastest plan is taken.

    If it sets ``free_cuts = True``, a pool may move the cuts of its plans to suit the measured speeds.

    If it sets ``adapts = True``, a pool runs it again whenever the measured speeds depart from the planned ones.
    """

    def __call__(self, problem: Problem, options: BaseModel, score: Callable[[Draft], Score]) -> Draft:
        """Return the best candidate found, deterministically.

        Args:
            score: may simulate the candidate, so call it only for finalists; search with an `Estimator`.

        Raises:
            UserError: no candidate fits into memory, or the options cannot be met.
        """
        ...
