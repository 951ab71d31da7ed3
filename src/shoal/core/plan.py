"""The `Plan`: the assignment of work to devices. It is made from a job and a cluster and stored as ``plan.json``.

A plan is a set of pipeline replicas (`shoal.core.routes`) and of parameter buckets. Data-parallel training is N
replicas of one segment each. The devices that hold the same bucket synchronise it.
"""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import cached_property
from typing import TYPE_CHECKING, Any

from shoal.core.routes import Edge as Edge
from shoal.core.routes import Page, Route, Segment, Traffic, Work
from shoal.job import migrations
from shoal.utils.deserialize import rebuilt
from shoal.utils.trace import Span

if TYPE_CHECKING:
    from shoal.compress import Codec


@dataclass(frozen=True, slots=True, kw_only=True)
class ParamSlice:
    """A slice of the parameter `name` (as in ``named_parameters()``) along `dim`, from `start` to `stop`."""

    name: str
    shape: tuple[int, ...]
    dtype: str  # "float32"
    dim: int = 0
    start: int = 0
    stop: int | None = None  # None: to the end
    update_flops: float = 0.0  # of the optimizer's matrix products in a step

    @property
    def numel(self) -> int:
        total = math.prod(self.shape)
        if (self.stop is None and self.start == 0) or not self.shape:
            return total
        stop = self.shape[self.dim] if self.stop is None else self.stop
        return total // self.shape[self.dim] * (stop - self.start)


@dataclass(frozen=True, slots=True, kw_only=True)
class TiedHead:
    """The output head's use of a tied embedding; see `shoal.core.state.lookups`."""

    ready: float  # as `BlockSpec.ready`, without the gradient of the lookups
    rows: int  # the most lookups of a micro-batch


@dataclass(frozen=True, slots=True, kw_only=True)
class BlockSpec:
    """A parameter bucket: slices of one group and dtype that become ready, are sent and are updated together."""

    name: str
    slices: tuple[ParamSlice, ...]
    decay: bool  # the parameter group: with or without weight decay
    ready: float  # fraction of the last micro-batch's computation after which all its gradients are ready
    owners: tuple[str, ...] | None = None  # the devices that hold it, sorted; None: all
    rows: tuple[int, ...] = ()  # rows of each owner's factors per step, if factors are sent instead of the gradient
    head: TiedHead | None = None  # set if the only slice is a tied embedding

    @property
    def dtype(self) -> str:
        return self.slices[0].dtype

    @property
    def update_flops(self) -> float:
        return sum(piece.update_flops for piece in self.slices)


@dataclass(frozen=True, slots=True, kw_only=True)
class Sync:
    """The synchronisation algorithm of a group of buckets.

    An algorithm with options is a table: ``{"name": "gossip", "codec": "int8"}``. If it is only the name of the job's
    own algorithm, the job's options apply.
    """

    blocks: tuple[str, ...]
    mixing: str | Mapping[str, Any]
    topology: str | Mapping[str, Any] | None


@dataclass(frozen=True, slots=True, kw_only=True)
class ExpertLayer:
    """A mixture-of-experts layer and the placement of its experts (`shoal.models.mixture`).

    Args:
        name: the module's name.
        homes: the device of each expert.
        chosen: experts per token (top-k).
        numel: parameters per expert.
        token_bytes: size of an expert's input for one token, and of its output.
    """

    name: str
    homes: tuple[str, ...]
    chosen: int
    numel: int
    token_bytes: int

    def holds(self, parameter: str) -> int | None:
        """The index of the expert that owns the named `parameter`, if any."""
        inside = parameter.removeprefix(f"{self.name}.experts.")
        return None if inside == parameter else int(inside.partition(".")[0])


@dataclass(frozen=True, slots=True, kw_only=True)
class Experts:
    """Expert parallelism: every device trains, and serves requests to its local experts.

    Args:
        least: replies that a token needs before late ones may be dropped.
        grace_s: how long late replies are still awaited after that.
        expiry_s: a device that is silent for this long gets no requests until it is heard again.
        ahead: micro-batches that a device has in flight.
        copy_every: steps between backups of each expert to another member of an elastic run.
    """

    least: int
    grace_s: float
    expiry_s: float
    ahead: int
    copy_every: int = 16
    layers: tuple[ExpertLayer, ...] = ()

    def find(self, parameter: str) -> tuple[int, int] | None:
        """(layer index, expert index) of the expert that owns the named `parameter`, if any."""
        return next(((n, e) for n, layer in enumerate(self.layers) if (e := layer.holds(parameter)) is not None), None)

    def home(self, expert: tuple[int, int]) -> str:
        """The device of `expert`."""
        return self.layers[expert[0]].homes[expert[1]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Costs:
    """FLOPs per sample and update traffic per element, from which every computation's duration follows.

    Args:
        memory_bytes: peak memory of a device that holds the whole model, if it was measured.
        smaller: device → peak memory, for devices that need less.
        nf4_weights: the frozen weights that every pass dequantises.
    """

    forward_flops: float
    backward_flops: float
    update_bytes_per_element: float = 32.0
    memory_bytes: float = 0.0
    smaller: Mapping[str, float] = field(default_factory=dict)
    nf4_weights: int = 0

    def memory_of(self, device: str) -> float:
        return self.smaller.get(device, self.memory_bytes)


@dataclass(frozen=True, slots=True, kw_only=True)
class Load:
    """One device's predicted compute time, send time, traffic and peak memory in a step."""

    compute_s: float
    send_s: float
    sent_bytes: float
    memory_bytes: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Prediction:
    """The predicted step time, and each device's load.

    Args:
        source: ``"estimate"`` (a planner's), ``"formula"``, ``"rough formula"`` or ``"rehearsal"`` (a simulation).
        link_bytes: (from, to) → bytes per step. Not stored.
        spans: the computations of one simulated step of a pipeline. Not stored.
        hidden_s: device → the time per step in which it sends or updates while it computes. Not stored.
    """

    step_s: float
    source: str
    loads: Mapping[str, Load]
    link_bytes: Mapping[tuple[str, str], float] = field(default_factory=dict, compare=False, repr=False)
    spans: tuple[Span, ...] = field(default=(), compare=False, repr=False)
    hidden_s: Mapping[str, float] = field(default_factory=dict, compare=False, repr=False)

    @property
    def source_label(self) -> str:
        """`source` as it is printed."""
        return "simulated" if self.source == "rehearsal" else f"by {self.source}"

    def bubble(self, device: str) -> float:
        """The fraction of the step in which `device` is idle; 0 for a slow device that never waits."""
        return max(0.0, 1.0 - self.loads[device].compute_s / self.step_s) if self.step_s else 0.0

    def to_dict(self) -> dict[str, Any]:
        """The fields that are stored."""
        loads = {device: asdict(load) for device, load in self.loads.items()}
        return {"step_s": self.step_s, "source": self.source, "loads": loads}


@dataclass(frozen=True, slots=True, kw_only=True)
class MemorySettings:
    """How one worker fits the whole model into its device. Fields as in `Plan`, `Segment` and `Costs`."""

    micro: int
    recompute: bool
    memory: str | Mapping[str, Any]
    pages: tuple[Page, ...]
    row_tokens: int
    memory_bytes: float
    traffic: Traffic | None = None

    @classmethod
    def of(cls, plan: Plan, peer: str, micro: int) -> MemorySettings:
        """Those of `peer` in a data-parallel `plan`, with this micro-batch size."""
        (segment,) = plan.route_of(peer).segments
        return cls(
            micro=micro,
            recompute=segment.recompute,
            memory=segment.memory,
            pages=segment.pages,
            row_tokens=segment.row_tokens,
            memory_bytes=plan.costs.memory_of(peer),
            traffic=segment.traffic,
        )


@dataclass(frozen=True, slots=True)
class TensorSpec:
    shape: tuple[int, ...]
    dtype: str


@dataclass(frozen=True, slots=True, kw_only=True)
class ReferencePass:
    """What the model computed when the run began; see `shoal.core.own_models.reference`.

    Args:
        results: the loss, followed by projections of the outputs.
        integers: a digest of the parameters and buffers that kept their values in the pass.
        draws: a digest of numbers from torch's seeded generator, which differ between some builds.
    """

    batch: tuple[TensorSpec, ...]
    results: tuple[float, ...]
    integers: str
    draws: str


@dataclass(frozen=True, kw_only=True)
class Plan:
    """Everything that the workers of a run must agree on. A timing-only simulation needs nothing else of the model.

    Args:
        schedule: the pipeline schedule; None if no route has several segments.
        micro: samples per micro-batch; the last of a step may have fewer.
        codecs: link (``"from>to"``) → codec of its activations and gradients; other links are uncompressed.
        graph_digest: digest of the graph whose operators `Segment.ops` names; empty if none are named.
        tokens_per_sample: the positions that are computed for an average sample; 1 if samples are not sequences.
        flows: each micro-batch is routed on its own through stage replicas, which are the devices that any
            route has for that stage. All routes then have the same cuts, and a device may be in several.
        experts: the placement of experts; None: every device holds all that it trains.
        splits: tensor-parallel region → the units in each of its parts. The graph was rewritten with these before it
            was cut.
        found_by: the planner that produced the plan, if the job's planner delegated to others.
        own: worker → its settings, if the workers of a machine were each planned for their own GPU; see `for_worker`.
        reference: the pass that every worker must reproduce, if the user's own factory builds the model.
    """

    routes: tuple[Route, ...]
    blocks: tuple[BlockSpec, ...]
    sync: tuple[Sync, ...]
    island: Mapping[str, int]
    costs: Costs
    model_digest: str
    schedule: str | None = None
    micro: int = 0
    codecs: Mapping[str, str] = field(default_factory=dict)
    graph_digest: str = ""
    tokens_per_sample: int = 1
    flows: bool = False
    experts: Experts | None = None
    splits: Mapping[str, tuple[int, ...]] = field(default_factory=dict)
    found_by: str = ""
    prediction: Prediction | None = None
    own: Mapping[str, MemorySettings] = field(default_factory=dict)
    reference: ReferencePass | None = field(default=None, compare=False)

    @property
    def pipelined(self) -> bool:
        """Whether the model is cut into segments."""
        return any(segment.ops for route in self.routes for segment in route.segments)

    @property
    def saves_memory(self) -> bool:
        """Whether a segment recomputes or offloads."""
        return any(each.recompute or each.memory != "resident" for route in self.routes for each in route.segments)

    def expert_of(self, block: BlockSpec) -> tuple[int, int] | None:
        """As `Experts.find`; None: every device trains this bucket."""
        return None if self.experts is None else self.experts.find(block.slices[0].name)

    def work(self, segment: Segment) -> Work:
        """The cost of `segment`, also if it is the whole model."""
        costs = self.costs
        return segment.work or Work(forward_flops=costs.forward_flops, backward_flops=costs.backward_flops)

    def codec(self, source: str, target: str) -> Codec | None:
        """The codec of the activations and gradients that `source` sends to `target`; None: uncompressed."""
        from shoal import compress  # imports torch, which reading a plan does not need

        name = self.codecs.get(f"{source}>{target}")
        return None if name is None else compress.parse(name)

    def route_of(self, device: str) -> Route:
        """The route that `device` works on; the first of several."""
        return self._route_by_device[device]

    def places_of(self, device: str) -> dict[int, Route]:
        """Index of each segment that `device` computes, ascending → the first route in which it does."""
        routes = self.routes if self.shared else (self.route_of(device),)
        found = {k: route for route in reversed(routes) for k, s in enumerate(route.segments) if s.device == device}
        return {k: found[k] for k in sorted(found)}

    def segments_of(self, device: str) -> list[Segment]:
        """The segments at the indices of `places_of`."""
        return [route.segments[k] for k, route in self.places_of(device).items()]

    @cached_property
    def shared(self) -> bool:
        """Whether routes share devices without `flows`. All routes then have the same cuts."""
        return not self.flows and len(self.whole_routes) < len(self.routes)

    @property
    def pooled(self) -> bool:
        """Whether a device may compute the micro-batches of several routes."""
        return bool(self.flows or self.shared)

    def seed_key(self, device: str) -> str:
        """Names the random numbers of the micro-batches on `device`. Stage replicas number theirs together."""
        return "flows" if self.pooled else self.route_of(device).name

    @cached_property
    def whole_routes(self) -> tuple[Route, ...]:
        """The routes that share no device with an earlier one."""
        return tuple(r for r in self.routes if all(self.route_of(device) is r for device in r.devices))

    @cached_property  # called by each of up to a thousand simulated workers
    def _route_by_device(self) -> Mapping[str, Route]:
        return {segment.device: route for route in reversed(self.routes) for segment in route.segments}

    @cached_property
    def peers(self) -> tuple[str, ...]:
        return tuple(sorted(self._route_by_device))

    @cached_property
    def shares(self) -> Mapping[str, int]:
        """Route name → its samples in a step."""
        return {route.name: route.share for route in self.routes}

    @cached_property
    def idle(self) -> tuple[str, ...]:
        """The peers that get no samples."""
        return tuple(peer for peer in self.peers if not self.route_of(peer).share)

    @property
    def runs_operator_graph(self) -> bool:
        """Whether a stage runs captured operators instead of the model's own modules."""
        return any(segment.ops and segment.span is None for route in self.routes for segment in route.segments)

    def planned_bytes(self, peer: str) -> float:
        """The memory that the plan expects `peer` to need."""
        load = self.prediction.loads.get(peer) if self.prediction else None
        return load.memory_bytes if load else self.costs.memory_of(peer)

    def with_memory_settings(self, micro: int = 0, like: Segment | MemorySettings | None = None) -> Plan:
        """A data-parallel plan with this micro-batch size, and checkpointing, offloading and rows as in `like`
        (default: none). Each member of an elastic run may choose these for itself. A pipeline's plan is unchanged."""
        if any(segment.ops for route in self.routes for segment in route.segments):
            return self
        like = like or Segment(name="", device="")
        own = {name: getattr(like, name) for name in ("recompute", "memory", "pages", "row_tokens", "traffic")}
        routes = tuple(replace(r, segments=tuple(replace(s, **own) for s in r.segments)) for r in self.routes)
        return replace(self, routes=routes, micro=micro, own={})

    def for_worker(self, peer: str) -> Plan:
        """The plan as `peer` runs it, with its `own` settings on every route. A worker that has none of its own, such
        as one that was renamed, gets those that need the least memory."""
        if not self.own:
            return self
        settings = self.own.get(peer) or min(self.own.values(), key=lambda each: each.memory_bytes)
        costs = replace(self.costs, memory_bytes=settings.memory_bytes, smaller={})
        return replace(self.with_memory_settings(settings.micro, settings), costs=costs, own=self.own)

    @property
    def planned_rows(self) -> list[int]:
        """The `Segment.row_tokens` of the segments that have them."""
        return [segment.row_tokens for route in self.routes for segment in route.segments if segment.row_tokens]

    def with_shortest_rows(self, *others: Plan) -> Plan:
        """This plan with the least `Segment.row_tokens` of itself and `others` on every device. The workers of an
        elastic run need that, since one that returns takes the settings of any other."""
        working = [route for plan in (self, *others) for route in plan.routes if route.share]
        tokens = min(segment.row_tokens for route in working for segment in route.segments)
        routes = [replace(r, segments=tuple(replace(s, row_tokens=tokens) for s in r.segments)) for r in self.routes]
        return replace(self, routes=tuple(routes))

    def digest(self) -> str:
        """A hash that peers compare before their first exchange. It excludes measured memory, `own` settings and
        the `reference`, which may differ."""
        return self._digest

    @cached_property  # a plan grows with its workers, and each simulated worker asks for it
    def _digest(self) -> str:
        shared = self.with_memory_settings() if self.own else self
        costs = replace(self.costs, memory_bytes=0.0, smaller={})
        same = replace(shared, costs=costs, reference=None)
        return hashlib.sha256(same.to_json().encode()).hexdigest()[:16]

    def to_json(self) -> str:
        raw = asdict(replace(self, prediction=None))
        raw["prediction"] = self.prediction and self.prediction.to_dict()
        return json.dumps(raw, indent=1, sort_keys=True)

    @classmethod
    def from_json(cls, text: str) -> Plan:
        """The inverse of `to_json`."""
        return rebuilt(cls, migrations.plan_fields(json.loads(text)))


def split(size: int, peers: Sequence[str]) -> dict[str, int]:
    """`size` samples over `peers` as evenly as whole numbers allow, the first peers taking the remainder (11/11/10)."""
    base, rest = divmod(size, len(peers))
    return {peer: base + (n < rest) for n, peer in enumerate(peers)}
