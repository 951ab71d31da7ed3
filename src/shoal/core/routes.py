"""Pipeline replicas: the segments of the model that each device computes, and the tensors sent between them."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from shoal.core.graph import spans
from shoal.core.graph.opgraph import ITEM_BYTES, Passes, Value

if TYPE_CHECKING:
    from shoal.compress import Codec


@dataclass(frozen=True, slots=True, kw_only=True)
class Work(Passes):
    """The cost of a segment, from which its duration on any device follows.

    Args:
        state_bytes: bytes of parameters, gradients, optimizer state and buffers; independent of the batch size.
        efficiency: measured fraction of the device's FLOP/s and memory bandwidth that these operators reach.
        timed: if the passes were timed, the FLOPs that would take the device equally long.
        recomputed: the fraction of the forward pass that activation checkpointing repeats.
    """

    state_bytes: float = 0.0
    efficiency: float = 1.0
    timed: Passes | None = None
    recomputed: float = 1.0

    def cost(self, kind: str, samples: float, recompute: float = False) -> tuple[float, float]:
        """As `Passes.cost`, scaled up where the device does not reach its nominal speed."""
        passes, efficiency = (self, self.efficiency) if self.timed is None else (self.timed, 1.0)
        flops, touched = Passes.cost(passes, kind, samples, recompute * self.recomputed)
        return flops / efficiency, touched / efficiency

    def passes(self, kind: str, model_flops: float, recompute: float = False) -> float:
        """An action as a share of both passes of the whole model, which take `model_flops` per sample."""
        flops, _ = Passes.cost(self, kind, 1, recompute * self.recomputed)
        return flops / model_flops if model_flops else 0.0

    def scaled(self, factor: float) -> Work:
        """The work of samples that take `factor` times as long. Memory is unchanged."""

        def times(passes: Passes) -> dict[str, Any]:
            names = ("forward_flops", "backward_flops", "weight_flops", "touched_bytes")
            return {name: factor * getattr(passes, name) for name in names}

        return replace(self, **times(self), timed=self.timed and replace(self.timed, **times(self.timed)))


@dataclass(frozen=True, slots=True, kw_only=True)
class Traffic:
    """The bytes that a GPU moves for the whole model, apart from those of matrix products.

    Args:
        pass_bytes, sample_bytes: in its memory, for any forward and backward pass, and for each sample in it.
        bus_bytes: in each direction of its bus, for an update.
        round_bus_bytes: in both directions together, for streaming the deltas of all parameters once.
    """

    pass_bytes: float
    sample_bytes: float
    bus_bytes: float = 0.0
    round_bus_bytes: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Page:
    """Parameters of a segment that are loaded onto the device together when they are offloaded.

    Args:
        nbytes, gradient_bytes: size of all the parameters, and of the trainable ones.
        saved_bytes: activations saved per sample for the backward pass of their operators.
        share: their operators' fraction of the segment's computation.
        unit: adjacent pages with the same number are recomputed together under activation checkpointing; None: never
            recomputed.
    """

    nbytes: float
    gradient_bytes: float
    saved_bytes: float
    share: float
    unit: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Segment:
    """A pipeline stage, or one device's part of it: a set of operators. Empty `ops` means the whole model.

    Args:
        layers: names of the layers that `ops` make up, for display.
        work: None for the whole model, whose cost is in `Plan.costs`.
        recompute: use activation checkpointing.
        kept_bytes: with checkpointing by block, the memory for activations of blocks that are then not recomputed.
        upcast_bytes: the memory for float32 copies of its blocks' frozen 16-bit matrices.
        row_tokens: for the whole model with dynamic packing, the positions of a row, which then takes any number of
            records. 0: they follow from the micro-batch size.
        memory: the memory (offloading) strategy: a name, or a table with its options.
        blocks: names of the buckets that hold its parameters.
        pages: its parameters in forward order, if anything is offloaded.
        traffic: counted for a whole model that a GPU trains with the fused kernels.
        team: segments of a route with the same number form a tensor-parallel group, which a schedule treats as one
            stage; None: a stage of its own.
        span: the model's own modules that compute `ops`; None: the operator graph computes them.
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
    kept_bytes: float = 0.0
    upcast_bytes: float = 0.0
    row_tokens: int = 0
    traffic: Traffic | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Edge(Value):
    """A tensor that one segment produces and others read. Nothing is sent between segments on the same device.

    If it has a gradient, every target sends one back.

    Args:
        value: the operator that produces it.
        source, targets: indices of segments in the route.
        local: no gradient comes back, because the source trains with a local loss.
    """

    value: str
    source: int
    targets: tuple[int, ...]
    local: bool = False

    @property
    def coded(self) -> bool:
        """Whether it may be compressed: only activations that training uses, produced for every micro-batch."""
        return not self.per_step and (self.gradient or self.local)

    def nbytes(self, samples: int, codec: Codec | None = None) -> int:
        """Bytes sent for it, or for its gradient, on a link with this codec; None: uncompressed."""
        if codec is None or not self.coded:
            return Value.nbytes(self, samples)
        return codec.nbytes(self.numel(samples), ITEM_BYTES[self.dtype])


@dataclass(frozen=True, slots=True, kw_only=True)
class Route:
    """A pipeline replica: the segments that a micro-batch passes through, in topological order.

    `share` is the number of samples per step that this replica processes.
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
        """The stage number of each segment; the segments of a tensor-parallel group share one."""
        numbers: dict[tuple[int, int | None], int] = {}
        for place, segment in enumerate(self.segments):
            numbers.setdefault((place if segment.team is None else -1, segment.team), len(numbers))
        return tuple(numbers[place if s.team is None else -1, s.team] for place, s in enumerate(self.segments))

    @property
    def after(self) -> tuple[tuple[int, ...], ...]:
        """For each segment, the later segments that read its activations."""
        found: list[set[int]] = [set() for _ in self.segments]
        for edge in self.edges:
            found[edge.source].update(() if edge.per_step else edge.targets)
        return tuple(tuple(sorted(later)) for later in found)

    @property
    def returning(self) -> tuple[tuple[int, ...], ...]:
        """For each segment, those of `after` that send it gradients: all of them, unless there are local losses."""
        if not any(edge.local for edge in self.edges):
            return self.after
        found: list[set[int]] = [set() for _ in self.segments]
        for edge in self.edges:
            found[edge.source].update(edge.targets if edge.gradient and not edge.per_step else ())
        return tuple(tuple(sorted(later)) for later in found)

    def part_of(self, device: str) -> tuple[int, ...]:
        """Indices of the segments that gradients connect to those of `device`, ascending."""
        if not any(edge.local for edge in self.edges):
            return tuple(range(len(self.segments)))
        part = {k for k, segment in enumerate(self.segments) if segment.device == device}
        linked = [{edge.source, *edge.targets} for edge in self.edges if edge.gradient]
        linked += [{k for k, segment in enumerate(self.segments) if segment.device == each} for each in self.devices]
        while joined := [group for group in linked if part & group and not group <= part]:
            part.update(*joined)
        return tuple(sorted(part))

    def partners_of(self, device: str) -> tuple[str, ...]:
        """The devices of `part_of`, sorted."""
        return tuple(sorted({self.segments[k].device for k in self.part_of(device)}))

    def link_bytes(self, samples: int) -> dict[tuple[str, str], int]:
        """(from, to) → uncompressed bytes of a micro-batch's activations and gradients, in the order of the edges.

        Only compressible traffic counts, which excludes traffic within a tensor-parallel group.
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
