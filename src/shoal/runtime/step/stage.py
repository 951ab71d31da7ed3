"""A pipeline stage on this device: its inputs, outputs, and the activations saved for the backward pass.

Everything here is synchronous and runs inside `World.run` or `World.reach`. Activations are saved per micro-batch. With
activation checkpointing only the inputs are saved, and the rest is recomputed with the same random numbers and without
updating running statistics twice.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import accumulate, chain

import torch
from torch import Tensor, nn

from shoal.core.fusion import Fusion
from shoal.core.graph.deferred import Weights
from shoal.core.graph.modules.factors import recording
from shoal.core.graph.modules.recomputing import recomputing
from shoal.core.graph.opgraph import Passes
from shoal.core.loading import LoadedJob
from shoal.core.pass_times import work_of
from shoal.core.plan import Edge, Plan, Route
from shoal.core.state import Block, Watch
from shoal.core.world import Work
from shoal.runtime.step.offloading import OffloadManager


@dataclass(slots=True)
class SavedPass:
    """The saved activations of one micro-batch. `deferred` holds its pending weight gradients, and `block_bytes` is its
    part of `Segment.kept_bytes`, which holds `block_share` of the stage's blocks."""

    leaves: dict[str, Tensor]
    outputs: dict[str, Tensor] = field(default_factory=dict)
    deferred: list[Weights] | None = None
    shapes: dict[str, tuple[int, ...]] = field(default_factory=dict)
    block_bytes: float = 0.0
    block_share: float = 0.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Inputs:
    """The inputs of a micro-batch, other than activations."""

    samples: int
    batch: Sequence[Tensor]
    seed: Callable[[str], None]
    step: int = 0


class Stage(ABC):
    """A stage has `input_edges` and `output_edges` for the activations of every micro-batch. Once per step, tied
    parameters travel along its `borrowed_edges` and `lent_edges`, and gradients come back along `returning_edges`.

    Args:
        place: the index of `segment` in `route`.
        blocks: the buckets of the segment's parameters.
        model: may hold only this device's part.
    """

    runs_graph = False
    """Whether it runs a captured operator graph instead of the model's own code."""

    def __init__(
        self,
        plan: Plan,
        route: Route,
        place: int,
        blocks: Sequence[Block],
        *,
        model: nn.Module | None = None,
        device: torch.device | None = None,
        offload: OffloadManager | None = None,
    ) -> None:
        segment = route.segments[place]
        self._plan = plan
        self.route = route
        self.place = place
        self.segment = replace(segment, work=plan.work(segment))
        self.fused = not segment.ops
        """Whether a micro-batch's forward pass runs in the same action as its backward pass, as in an uncut model."""
        self._model = model
        self._device = device
        self._offload = offload
        activations = [edge for edge in route.edges if not edge.per_step]
        tied = [edge for edge in route.edges if edge.per_step]
        self.input_edges = tuple(edge for edge in activations if place in edge.targets)
        self.output_edges = tuple(edge for edge in activations if edge.source == place)
        self.borrowed_edges = tuple(edge for edge in tied if place in edge.targets)
        self.lent_edges = tuple(edge for edge in tied if edge.source == place)
        self.recomputes = segment.recompute  # as a whole, from its inputs
        self.last = place == len(route.segments) - 1
        self.returning_edges = tuple(edge for edge in self.lent_edges if edge.gradient)
        self.watch = Watch(blocks)
        self.marks = self._ready_fractions(blocks)
        self._named_parameters = {} if model is None else dict(model.named_parameters())
        self._named_buffers = {} if model is None else dict(model.named_buffers())
        self._factors = {
            id(p): partial(b.note_factors, k) for b in blocks if b.spec.rows for k, p in enumerate(b.params)
        }
        self._saved: dict[int, SavedPass] = {}
        self._borrowed: dict[str, Tensor] = {}  # tied parameters, which gather gradients over the whole step
        self.loss = "loss"  # the names of the model's loss and target count among the last stage's outputs
        self.weight = "weight"
        self.losses: tuple[str, ...] = ()  # from which backward passes start
        self.targets = ""  # the operator that counts targets; empty without a loss
        self.reads_batch = False

    def _ready_fractions(self, blocks: Sequence[Block]) -> Mapping[Hashable, float]:
        """Bucket → the fraction of the stage's last backward pass after which its gradients are complete."""
        if self.fused:
            return {block.key: block.spec.ready for block in blocks}
        order = sorted(blocks, key=lambda block: block.spec.ready)
        total = sum(block.numel for block in blocks) or 1
        return {block.key: n / total for block, n in zip(order, accumulate(b.numel for b in order), strict=True)}

    def work(self, kind: str, samples: float, label: str) -> Work:
        """The cost of an action on a micro-batch."""
        kinds = f"F{kind}" if self.fused and kind != "F" else kind
        return work_of(self._plan, self.segment, kinds, samples, label)

    def nominal_flops(self, kind: str, samples: float) -> float:
        """The FLOPs of an action, whatever the device's efficiency, and without recomputation."""
        work = self.segment.work
        kinds = ("F", kind) if self.fused else (kind,)
        return 0.0 if work is None else sum(Passes.cost(work, each, samples)[0] for each in kinds)

    def recomputed_share(self, m: int) -> float:
        """The fraction of the forward pass of micro-batch `m` that its backward pass, which is still due, repeats."""
        if self.fused or not self.segment.recompute or self.segment.work is None:
            return 0.0
        return self.segment.work.recomputed * (1.0 - self._saved[m].block_share if m in self._saved else 1.0)

    def tied_parameter(self, edge: Edge) -> Tensor:
        """The parameter that `edge` lends."""
        return self._named_parameters[edge.value].detach().to(self._device)

    def borrow_parameter(self, edge: Edge, value: Tensor) -> None:
        self._borrowed[edge.value] = value.requires_grad_(edge.gradient)

    def forward(self, m: int, values: Mapping[str, Tensor], inputs: Inputs, *, split: bool) -> dict[str, Tensor]:
        """Compute micro-batch `m` and return its detached outputs.

        Args:
            values: activations of other stages, by operator.
            split: weight gradients will be made by `weight_gradients`, not by `backward`.
        """
        leaves = {edge.value: values[edge.value].detach().requires_grad_(edge.gradient) for edge in self.input_edges}
        saved = SavedPass(leaves | self._borrowed, deferred=[] if split else None)
        self._saved[m] = saved
        if self.recomputes:
            with self._on_device("F"), torch.no_grad():
                outputs = self._run(saved, inputs)
        else:
            with self._on_device("F"), self._offloading_activations((*saved.leaves.values(), *inputs.batch)):
                outputs = saved.outputs = self._run(saved, inputs)
        saved.shapes = {name: tuple(value.shape) for name, value in outputs.items()}
        return {name: value.detach() for name, value in outputs.items()}

    def shape(self, edge: Edge, m: int) -> tuple[int, ...] | None:
        """The shape of an output of micro-batch `m`, and so of its gradient; None if it was not computed here."""
        return self._saved[m].shapes.get(edge.value) if m in self._saved else None

    def backward(self, m: int, gradients: Mapping[str, Tensor], inputs: Inputs | None) -> dict[str, Tensor]:
        """Backpropagate micro-batch `m` and return the gradients of its input activations.

        Args:
            gradients: of the outputs of `forward`, by operator, already summed over their readers.
            inputs: those of the forward pass, if it is recomputed.
        """
        saved = self._saved[m]
        with self._on_device("B"):
            if self.recomputes:
                assert inputs is not None
                saved.outputs = self._run(saved, inputs, again=True)
            roots = [(saved.outputs[name], gradient) for name, gradient in gradients.items()]
            roots = [(value, gradient) for value, gradient in roots if value.requires_grad]
            if roots:
                torch.autograd.backward([value for value, _ in roots], [gradient for _, gradient in roots])
        leaves = saved.leaves
        saved.outputs = {}  # what may still wait for `weight_gradients` needs neither
        saved.leaves = {}
        saved.block_bytes = 0.0
        if saved.deferred is None:
            del self._saved[m]
        return {edge.value: gradient_of(leaves[edge.value]) for edge in self.input_edges if edge.gradient}

    def weight_gradients(self, m: int) -> None:
        """Compute the weight gradients of micro-batch `m` that `backward` deferred."""
        deferred = self._saved.pop(m).deferred or []
        with self._on_device("W"):
            while deferred:
                deferred.pop(0).add()

    def borrowed_gradients(self) -> dict[str, Tensor]:
        """Return the step's gradients of the borrowed parameters, and release those parameters."""
        gradients = {e.value: gradient_of(self._borrowed[e.value]) for e in self.borrowed_edges if e.gradient}
        self._borrowed.clear()
        return gradients

    def add_tied_gradient(self, edge: Edge, gradient: Tensor) -> None:
        """Add another stage's gradient to a tied parameter of this one."""
        parameter = self._named_parameters[edge.value]
        with self._on_device("variables"):
            torch.autograd.backward([parameter.view_as(parameter)], [gradient])

    @abstractmethod
    def evaluate(self, values: Mapping[str, Tensor], inputs: Inputs, model: nn.Module) -> dict[str, Tensor]:
        """A forward pass outside training, with the parameters and buffers of `model`."""

    @abstractmethod
    def _run(self, saved: SavedPass, inputs: Inputs, *, again: bool = False) -> dict[str, Tensor]:
        """The outputs of a training pass. If it runs `again`, it must not update running statistics."""

    def _on_device(self, kind: str, model: nn.Module | None = None) -> AbstractContextManager[object]:
        """A context that makes the offloaded parameters of the model, or of a copy, available."""
        model = self._model if model is None else model
        if self._offload is None or model is None:
            return nullcontext()
        return self._offload.present(model, (kind, self.place))

    def _offloading_activations(self, resident: Iterable[Tensor]) -> AbstractContextManager[object]:
        """A context that offloads saved activations, except `resident`, parameters and buffers."""
        if self._offload is None or self._model is None:
            return nullcontext()
        resident = chain(resident, self._model.parameters(), self._model.buffers())  # walked only if anything offloads
        return self._offload.saving(self.segment, resident)


class WholeStage(Stage):
    """An unpartitioned model and its loss as a single stage. Nothing is captured, so any module works.

    Args:
        norm: the constant that every loss is divided by.
    """

    loss_scale = 1.0
    """As `Pipeline.loss_scale`."""

    def __init__(
        self,
        plan: Plan,
        route: Route,
        blocks: Sequence[Block],
        *,
        loaded: LoadedJob,
        norm: float,
        offload: OffloadManager | None,
        fusion: Fusion | None = None,
    ) -> None:
        super().__init__(plan, route, 0, blocks, offload=offload)
        self._model = loaded.model  # not given to the base, whose references would keep replaced parameters alive
        self.reads_batch = True
        self.losses = (self.loss,)
        self.targets = self.weight
        self._loaded = loaded
        self._norm = norm
        self._compiled = nullcontext if fusion is None else fusion.applied
        self._summed_loss: Tensor | None = None

    def forward(self, m: int, values: Mapping[str, Tensor], inputs: Inputs, *, split: bool) -> dict[str, Tensor]:
        outputs = self._run(SavedPass({}), inputs)
        self._summed_loss = outputs[self.loss]
        return outputs | {self.loss: self._summed_loss.detach()}

    def backward(self, m: int, gradients: Mapping[str, Tensor], inputs: Inputs | None) -> dict[str, Tensor]:
        total = self._summed_loss
        assert total is not None
        self._summed_loss = None
        with recording(self._loaded.model, self._factors), self._on_device("B"):  # for layers that are recomputed
            (total / (self._norm / self.loss_scale)).backward()
        return {}

    def evaluate(self, values: Mapping[str, Tensor], inputs: Inputs, model: nn.Module) -> dict[str, Tensor]:
        with self._on_device("evaluate", model), torch.no_grad():
            total, weight = self._loaded.loss(model, tuple(inputs.batch))
        return {self.loss: total, self.weight: weight}

    def _run(self, saved: SavedPass, inputs: Inputs, *, again: bool = False) -> dict[str, Tensor]:
        model = self._loaded.model
        layers = recomputing(model) if self.segment.recompute else self._compiled()
        with (
            self._loaded.compiled(),
            layers,
            recording(model, self._factors),
            self._on_device("F"),
            self._offloading_activations(inputs.batch),
        ):
            total, weight = self._loaded.loss(model, tuple(inputs.batch))
        return {self.loss: total, self.weight: weight}


class TimingStage(Stage):
    """A stage in timing mode. It has edges, buckets and costs, but no model; the world runs none of its passes."""

    def evaluate(self, values: Mapping[str, Tensor], inputs: Inputs, model: nn.Module) -> dict[str, Tensor]:
        raise AssertionError("timing mode evaluates nothing")

    def _run(self, saved: SavedPass, inputs: Inputs, *, again: bool = False) -> dict[str, Tensor]:
        raise AssertionError("timing mode computes nothing")


def gradient_of(leaf: Tensor) -> Tensor:
    """Zeros if the activation was unused, because its sender still waits for a gradient."""
    return torch.zeros_like(leaf) if leaf.grad is None else leaf.grad
