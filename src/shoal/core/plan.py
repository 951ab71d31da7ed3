"""Who does what: the Plan, as data. It is made from a job and a cluster, checked, written to ``plan.json`` and run.

A route is the way of a micro-batch through devices. Data parallel training is N routes of one segment each; what a
segment holds is written as parameter slices, and the blocks that peers agree on follow from who holds what.
"""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import cached_property
from typing import TYPE_CHECKING, Any

from shoal.core.graph import spans
from shoal.core.graph.opgraph import ITEM_BYTES, Passes, Value
from shoal.utils.deserialize import rebuilt
from shoal.utils.trace import Span

if TYPE_CHECKING:
    from shoal.compress import Codec


@dataclass(frozen=True, slots=True, kw_only=True)
class ParamSlice:
    """A piece of one parameter: `name` as in ``named_parameters()``, cut along `dim` from `start` to `stop`."""

    name: str
    shape: tuple[int, ...]
    dtype: str  # "float32"
    dim: int = 0
    start: int = 0
    stop: int | None = None  # None: to the end

    @property
    def numel(self) -> int:
        total = math.prod(self.shape)
        if (self.stop is None and self.start == 0) or not self.shape:
            return total
        stop = self.shape[self.dim] if self.stop is None else self.stop
        return total // self.shape[self.dim] * (stop - self.start)


@dataclass(frozen=True, slots=True, kw_only=True)
class BlockSpec:
    """A block: parameter slices of one group and dtype that become ready, move and are updated together."""

    name: str
    slices: tuple[ParamSlice, ...]
    decay: bool  # the parameter group: with or without weight decay
    ready: float  # share of the last micro-batch's computation after which all its gradients are there
    owners: tuple[str, ...] | None = None  # the devices that hold it, sorted; None: all
    rows: tuple[int, ...] = ()  # of each owner's factors in a step, if these travel instead of the gradient

    @property
    def dtype(self) -> str:
        return self.slices[0].dtype


@dataclass(frozen=True, slots=True, kw_only=True)
class Work(Passes):
    """What a segment computes; enough to give its computations a duration on any device.

    Args:
        state_bytes: of parameters, gradients, optimizer and buffers, whatever the number of samples.
        efficiency: share of the device's speed that these operators reach, if it was measured; of both its speeds, in
            computing and in reading and writing.
        timed: where the passes themselves were timed, as many FLOPs as would take the device so long.
        recomputed: the fraction of the forward pass that activation checkpointing repeats.
    """

    state_bytes: float = 0.0
    efficiency: float = 1.0
    timed: Passes | None = None
    recomputed: float = 1.0

    def cost(self, kind: str, samples: float, recompute: float = False) -> tuple[float, float]:
        """Where the device does not reach its speed, it takes as long as for more."""
        passes, efficiency = (self, self.efficiency) if self.timed is None else (self.timed, 1.0)
        flops, touched = Passes.cost(passes, kind, samples, recompute * self.recomputed)
        return flops / efficiency, touched / efficiency


@dataclass(frozen=True, slots=True, kw_only=True)
class Page:
    """Parameters of a segment that come to its device together, if they are not there.

    Args:
        nbytes, gradient_bytes: of the parameters, and of those that are trained.
        saved_bytes: what is kept per sample, for the backward pass, of what is computed with them.
        share: of the segment's computing that is done with them.
        unit: neighbours with the same number are computed a second time together, if the segment forgets what it makes;
            None: these are not.
    """

    nbytes: float
    gradient_bytes: float
    saved_bytes: float
    share: float
    unit: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Segment:
    """A set of operators on one device; `ops` empty means the whole model.

    Args:
        layers: the names of the layers that `ops` are, for people to read.
        work: None for the whole model: `Plan.costs` says it.
        recompute: forget what the forward pass made, and make it again before the backward pass.
        memory: where its parameters and activations are between their uses: a strategy of the seam, or a table with its
            options.
        blocks: the names of the blocks that hold its parameters.
        pages: its parameters in the order of the forward pass, where something of it is below the device.
        team: segments of a route with the same number are what several devices compute together, which count as one
            in a schedule; None: it counts by itself.
        span: the model's own modules that compute `ops`; None: the operator graph does.
    """

    name: str
    device: str
    ops: tuple[str, ...] = ()
    layers: tuple[str, ...] = ()
    work: Work | None = None
    recompute: bool = False
    memory: str | Mapping[str, Any] = "resident"
    blocks: tuple[str, ...] = ()
    pages: tuple[Page, ...] = ()
    team: int | None = None
    span: spans.Span | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Edge(Value):
    """A value that one segment makes and others read. Between two segments of one device nothing travels.

    If it has a gradient, that comes back from every target.

    Args:
        value: the operator whose value it is.
        source, targets: places of segments in the route, 0 first.
        local: nothing comes back, since what made it learns by a loss of its own.
    """

    value: str
    source: int
    targets: tuple[int, ...]
    local: bool = False

    @property
    def coded(self) -> bool:
        """May it travel in a codec? That is for what is learned from and made anew with every micro-batch."""
        return not self.per_step and (self.gradient or self.local)

    def nbytes(self, samples: int, codec: Codec | None = None) -> int:
        """What travels of it, or of its gradient, on a link that has this codec; None: as it is."""
        if codec is None or not self.coded:
            return Value.nbytes(self, samples)
        return codec.nbytes(self.numel(samples), ITEM_BYTES[self.dtype])


@dataclass(frozen=True, slots=True, kw_only=True)
class Route:
    """The way of a micro-batch. `share` is the number of samples per step that take this route.

    `segments` are in topological order: a value is made before it is read.
    """

    name: str
    segments: tuple[Segment, ...]
    share: int
    edges: tuple[Edge, ...] = ()

    @property
    def devices(self) -> tuple[str, ...]:
        return tuple(sorted({segment.device for segment in self.segments}))

    @property
    def stages(self) -> tuple[int, ...]:
        """For each segment the number of its stage: what several devices compute together is one."""
        numbers: dict[tuple[int, int | None], int] = {}
        for place, segment in enumerate(self.segments):
            numbers.setdefault((place if segment.team is None else -1, segment.team), len(numbers))
        return tuple(numbers[place if s.team is None else -1, s.team] for place, s in enumerate(self.segments))

    @property
    def after(self) -> tuple[tuple[int, ...], ...]:
        """For each segment the later ones that read what it makes of a micro-batch."""
        found: list[set[int]] = [set() for _ in self.segments]
        for edge in self.edges:
            found[edge.source].update(() if edge.per_step else edge.targets)
        return tuple(tuple(sorted(later)) for later in found)

    @property
    def returning(self) -> tuple[tuple[int, ...], ...]:
        """For each segment those of `after` whose gradients it waits for: all, unless parts of the model learn by
        losses of their own."""
        if not any(edge.local for edge in self.edges):
            return self.after
        found: list[set[int]] = [set() for _ in self.segments]
        for edge in self.edges:
            found[edge.source].update(edge.targets if edge.gradient and not edge.per_step else ())
        return tuple(tuple(sorted(later)) for later in found)

    def part_of(self, device: str) -> tuple[int, ...]:
        """The segments that wait for each other's gradients, those of `device` among them, in their order."""
        if not any(edge.local for edge in self.edges):
            return tuple(range(len(self.segments)))
        part = {k for k, segment in enumerate(self.segments) if segment.device == device}
        ways = [{edge.source, *edge.targets} for edge in self.edges if edge.gradient]
        ways += [{k for k, segment in enumerate(self.segments) if segment.device == each} for each in self.devices]
        while joined := [way for way in ways if part & way and not way <= part]:
            part.update(*joined)
        return tuple(sorted(part))

    def partners_of(self, device: str) -> tuple[str, ...]:
        """The devices of `part_of`, sorted."""
        return tuple(sorted({self.segments[k].device for k in self.part_of(device)}))

    def link_bytes(self, samples: int) -> dict[tuple[str, str], int]:
        """(from, to) → bytes of a micro-batch's values and gradients on this link, as they are, in the edges' order.

        Only what may be compressed counts, which is nothing between those who compute a stage together.
        """
        found: dict[tuple[str, str], int] = {}
        for edge in self.edges:
            if not edge.coded:
                continue
            there, team = self.segments[edge.source].device, self.segments[edge.source].team
            nbytes, readers = edge.nbytes(samples), [self.segments[k] for k in edge.targets]
            away = [each.device for each in readers if each.device != there and (team is None or each.team != team)]
            for here in sorted(set(away)):
                found[there, here] = found.get((there, here), 0) + nbytes
            for here in away if edge.gradient else ():
                found[here, there] = found.get((here, there), 0) + nbytes
        return found


@dataclass(frozen=True, slots=True, kw_only=True)
class Sync:
    """How the owners of a group of blocks agree.

    A mixing with options is a table: ``{"name": "gossip", "codec": "int8"}``. The job's own has the job's options where
    it is a name alone.
    """

    blocks: tuple[str, ...]
    mixing: str | Mapping[str, Any]
    topology: str | Mapping[str, Any] | None


@dataclass(frozen=True, slots=True, kw_only=True)
class ExpertLayer:
    """A layer of the model whose experts live on devices (`shoal.models.mixture`).

    Args:
        name: of the module.
        homes: the device of each expert, in their order.
        chosen: experts that a token goes through.
        numel: parameters of an expert.
        token_bytes: of what an expert is sent for a token, and of its answer.
    """

    name: str
    homes: tuple[str, ...]
    chosen: int
    numel: int
    token_bytes: int

    def holds(self, parameter: str) -> int | None:
        """The number of the expert that has the `parameter` of this name."""
        inside = parameter.removeprefix(f"{self.name}.experts.")
        return None if inside == parameter else int(inside.partition(".")[0])


@dataclass(frozen=True, slots=True, kw_only=True)
class Experts:
    """Every device trains, and answers for the experts that live on it.

    Args:
        least: answers that a token needs before late ones are given up.
        grace_s: for which these are still waited for.
        expiry_s: of silence, after which a device is asked no more until it speaks.
        ahead: micro-batches that a device has under way at once.
        copy_every: steps after which another member of an open run gets a copy of each expert.
    """

    least: int
    grace_s: float
    expiry_s: float
    ahead: int
    copy_every: int = 16
    layers: tuple[ExpertLayer, ...] = ()

    def find(self, parameter: str) -> tuple[int, int] | None:
        """Of the expert that has the `parameter` of this name: the number of its layer, and its own there."""
        return next(((n, e) for n, layer in enumerate(self.layers) if (e := layer.holds(parameter)) is not None), None)

    def home(self, expert: tuple[int, int]) -> str:
        """Its device."""
        return self.layers[expert[0]].homes[expert[1]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Costs:
    """What one sample costs, and what an update costs per element; enough to give every computation a duration.
    `memory_bytes` is the most that a device with the whole model holds, where that was measured; `smaller` has the
    devices that hold less."""

    forward_flops: float
    backward_flops: float
    update_bytes_per_element: float = 32.0
    memory_bytes: float = 0.0
    smaller: Mapping[str, float] = field(default_factory=dict)

    def memory_of(self, device: str) -> float:
        return self.smaller.get(device, self.memory_bytes)


@dataclass(frozen=True, slots=True, kw_only=True)
class Load:
    """What one device is predicted to do in one step: seconds of computing and of sending, bytes of memory at most."""

    compute_s: float
    send_s: float
    sent_bytes: float
    memory_bytes: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Prediction:
    """How long a step takes, and what it is for each device.

    Args:
        source: how that is known: ``"estimate"`` (a planner's), ``"formula"``, ``"rough formula"`` or ``"rehearsal"``.
        link_bytes: (from, to) → bytes of a step. Not kept in files, like `spans`.
        spans: what devices computed in one step of a rehearsal, where routes have several segments.
    """

    step_s: float
    source: str
    loads: Mapping[str, Load]
    link_bytes: Mapping[tuple[str, str], float] = field(default_factory=dict, compare=False, repr=False)
    spans: tuple[Span, ...] = field(default=(), compare=False, repr=False)

    def bubble(self, device: str) -> float:
        """Share of the step in which `device` does not compute; none for who waits for nobody and is slow."""
        return max(0.0, 1.0 - self.loads[device].compute_s / self.step_s) if self.step_s else 0.0

    def to_dict(self) -> dict[str, Any]:
        """What is kept in files."""
        loads = {device: asdict(load) for device, load in self.loads.items()}
        return {"step_s": self.step_s, "source": self.source, "loads": loads}


@dataclass(frozen=True, kw_only=True)
class Plan:
    """Everything that the workers of one run must agree on, and all that a rehearsal in timing mode needs of the model.

    Args:
        schedule: the order of micro-batches where a route has several segments; None where no route has.
        micro: samples of a micro-batch; the last of a step may have fewer.
        codecs: link (``"from>to"``) → codec of the values and gradients on it; the others are dense.
        graph_digest: of the operator graph whose operators `Segment.ops` names; empty where none are named.
        tokens_per_sample: of the job's data; 1 where samples are not sequences.
        flows: micro-batches take ways of their own: a stage is held by a pool of peers, all that any route has for it.
            All routes are cut alike then, and a device may be in several.
        experts: of a model whose experts live on devices of their own; None: every device holds all that it trains.
        splits: region → the units of each of its parts, in order: so the graph was rewritten before it was cut.
        found_by: the planner, where the job's has asked others.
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

    @property
    def pipelined(self) -> bool:
        """Does any route have several segments?"""
        return any(segment.ops for route in self.routes for segment in route.segments)

    def expert_of(self, block: BlockSpec) -> tuple[int, int] | None:
        """As `Experts.find`; None: a block of all who train."""
        return None if self.experts is None else self.experts.find(block.slices[0].name)

    def work(self, segment: Segment) -> Work:
        """What `segment` computes, the whole model too."""
        costs = self.costs
        return segment.work or Work(forward_flops=costs.forward_flops, backward_flops=costs.backward_flops)

    def codec(self, source: str, target: str) -> Codec | None:
        """Of the values and gradients that `source` sends to `target`; None: they travel as they are."""
        from shoal import compress  # imports torch, which data needs not

        name = self.codecs.get(f"{source}>{target}")
        return None if name is None else compress.parse(name)

    def route_of(self, device: str) -> Route:
        """The route that `device` works on; the first of several."""
        return self._route_by_device[device]

    def places_of(self, device: str) -> dict[int, Route]:
        """The places of the segments that `device` computes, ascending → the first route in which it does."""
        routes = self.routes if self.shared else (self.route_of(device),)
        found = {k: route for route in reversed(routes) for k, s in enumerate(route.segments) if s.device == device}
        return {k: found[k] for k in sorted(found)}

    def segments_of(self, device: str) -> list[Segment]:
        """Those at these places."""
        return [route.segments[k] for k, route in self.places_of(device).items()]

    @cached_property
    def shared(self) -> bool:
        """Do routes share devices, without `flows`? Then all are cut alike, and a device works on several."""
        return not self.flows and len(self.whole_routes) < len(self.routes)

    @cached_property
    def whole_routes(self) -> tuple[Route, ...]:
        """Those that share no device with one before them."""
        return tuple(r for r in self.routes if all(self.route_of(device) is r for device in r.devices))

    @cached_property  # each of a thousand virtual workers asks
    def _route_by_device(self) -> Mapping[str, Route]:
        return {segment.device: route for route in reversed(self.routes) for segment in route.segments}

    @cached_property
    def peers(self) -> tuple[str, ...]:
        return tuple(sorted(self._route_by_device))

    def with_memory_settings(self, micro: int = 0, like: Segment | None = None) -> Plan:
        """A plan of whole models with this micro-batch size, and checkpointing and offloading as in `like`; by default
        without any. Each member of an open run may choose these for itself. Any other plan is returned as it is."""
        if any(segment.ops for route in self.routes for segment in route.segments):
            return self
        like = like or Segment(name="", device="")
        own = {"recompute": like.recompute, "memory": like.memory, "pages": like.pages}
        routes = tuple(replace(r, segments=tuple(replace(s, **own) for s in r.segments)) for r in self.routes)
        return replace(self, routes=routes, micro=micro)

    def digest(self) -> str:
        """Peers that were handed different plans must find out before the first exchange. What was measured of memory
        may differ."""
        same = replace(self, costs=replace(self.costs, memory_bytes=0.0, smaller={}))
        return hashlib.sha256(same.to_json().encode()).hexdigest()[:16]

    def to_json(self) -> str:
        told = asdict(replace(self, prediction=None))
        told["prediction"] = self.prediction and self.prediction.to_dict()
        for segment in (segment for route in told["routes"] for segment in route["segments"]):
            if segment["span"] is None:  # so the digest of an older plan stays what it was
                del segment["span"]
            if segment["work"] is not None and segment["work"]["recomputed"] == 1.0:
                del segment["work"]["recomputed"]
        if not self.costs.smaller:
            del told["costs"]["smaller"]
        return json.dumps(told, indent=1, sort_keys=True)

    @classmethod
    def from_json(cls, text: str) -> Plan:
        """What `to_json` was given."""
        return rebuilt(cls, json.loads(text))


def split(size: int, peers: Sequence[str]) -> dict[str, int]:
    """`size` samples over `peers` as evenly as whole numbers allow, the first peers taking the remainder (11/11/10)."""
    base, rest = divmod(size, len(peers))
    return {peer: base + (n < rest) for n, peer in enumerate(peers)}
