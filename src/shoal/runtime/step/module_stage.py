"""A stage that runs the model's own modules (see `shoal.core.graph.modules.eager`) instead of a captured graph."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from shoal.core.graph.deferred import Deferring
from shoal.core.graph.layers import repeated
from shoal.core.graph.loss import total_and_weight
from shoal.core.graph.modules import eager
from shoal.core.graph.modules.keeping import KeptActivations
from shoal.core.graph.modules.recomputing import own_statistics, recomputing
from shoal.core.graph.operators.export import weight_tensor
from shoal.core.link_codecs import lossy_activation_codecs
from shoal.core.loading import LoadedJob
from shoal.core.plan import Edge, Plan, Route
from shoal.core.state import Block
from shoal.data.packing import dynamically_packed
from shoal.errors import BadMessage
from shoal.models.frozen import upcasts
from shoal.models.frozen.compact import half_matrices
from shoal.models.losses import ReferenceLoss
from shoal.runtime.step.offloading import OffloadManager
from shoal.runtime.step.stage import Inputs, SavedPass, Stage


class ModuleStage(Stage):
    """The model of `loaded` holds only this device's parameters."""

    def __init__(
        self,
        plan: Plan,
        route: Route,
        place: int,
        blocks: Sequence[Block],
        *,
        loaded: LoadedJob,
        device: torch.device,
        offload: OffloadManager | None,
    ) -> None:
        super().__init__(plan, route, place, blocks, model=loaded.model, device=device, offload=offload)
        assert self.segment.span is not None
        self._span = self.segment.span
        self._runner = eager.Runner(self._span)
        self._own = loaded.model
        self._loss = loaded.loss
        self._compiled = loaded.compiled
        self.reads_batch = True
        if self.last:
            self.losses = (self.loss,)
            self.targets = self.weight
        self.recomputes = self.segment.recompute and not self._span.by_block
        own_blocks = _own_blocks(loaded.model, self._span.own)
        upcasts.allow(half_matrices(own_blocks), self.segment.upcast_bytes)
        self._blocks = own_blocks if self.segment.kept_bytes else []
        work = self.segment.work
        self._block_bytes = work.saved_bytes / len(self._blocks) if self._blocks and work is not None else 0.0
        """The memory that keeping a block adds for a planned sample: as planned, and then as measured."""
        self._measured_samples = 0.0
        self._rounds = bool(self._blocks and lossy_activation_codecs(plan))
        """Whether blocks save their activations in bfloat16, which loses less than the links do."""
        self._joined_tokens = loaded.corpus.tokens_per_sample if dynamically_packed(loaded.corpus.train) else 0
        """Positions of a planned sample, if batches join samples; otherwise 0."""

    def backward(self, m: int, gradients: Mapping[str, Tensor], inputs: Inputs | None) -> dict[str, Tensor]:
        with eager.borrowing(self._own, self._span, self._borrowed):  # for blocks that are recomputed
            return super().backward(m, gradients, inputs)

    def evaluate(self, values: Mapping[str, Tensor], inputs: Inputs, model: nn.Module) -> dict[str, Tensor]:
        with self._on_device("evaluate", model), torch.no_grad():
            return self._loss_pass(values, inputs, model)

    def infer(
        self, values: Mapping[str, Tensor], inputs: Inputs, model: nn.Module, compute: Callable[[], dict[str, Tensor]]
    ) -> dict[str, Tensor]:
        """This stage's part of `compute`, which calls `model` once: its outputs, or the result at the last stage."""
        with self._on_device("evaluate", model), torch.no_grad():
            outputs = self._pass(values, self.input_edges[: len(self._span.takes)], inputs, model, compute)
        if self.last:
            return outputs
        if isinstance(self._loss, ReferenceLoss):  # the plan has edges for both passes
            outputs = [*outputs, *outputs]
        return self._given(outputs)

    def _run(self, saved: SavedPass, inputs: Inputs, *, again: bool = False) -> dict[str, Tensor]:
        model = self._own
        by_block = self.segment.recompute and self._span.by_block
        with (
            self._compiled(),
            own_statistics(model) if again else nullcontext(),
            self._recomputing(saved, inputs) if by_block else nullcontext(),
            nullcontext() if saved.deferred is None else Deferring(saved.deferred),
        ):
            return self._loss_pass(saved.leaves, inputs, model)

    @contextmanager
    def _recomputing(self, saved: SavedPass, inputs: Inputs) -> Iterator[None]:
        """Checkpoint all blocks but the last ones, as many as the memory allows that other micro-batches have left.
        Their size is measured on the largest micro-batch so far."""
        samples = inputs.batch[0].numel() / self._joined_tokens if self._joined_tokens else inputs.samples
        free_bytes = self.segment.kept_bytes - sum(other.block_bytes for other in self._saved.values())
        count = int(free_bytes / (samples * self._block_bytes)) if self._block_bytes else 0
        blocks = self._blocks[-count:] if count > 0 else []
        is_largest = samples > self._measured_samples
        activations = KeptActivations(blocks if is_largest or self._rounds else [], rounded=self._rounds)
        with recomputing(self._own, blocks), activations.recording():
            yield
        if activations.saved_bytes and is_largest:
            added_bytes = max(1, activations.saved_bytes - activations.input_bytes)  # the plan has room for the inputs
            self._block_bytes = added_bytes / (samples * len(blocks))
            self._measured_samples = samples
        saved.block_bytes = len(blocks) * samples * self._block_bytes
        saved.block_share = len(blocks) / max(1, len(self._blocks))

    def _loss_pass(self, values: Mapping[str, Tensor], inputs: Inputs, model: nn.Module) -> dict[str, Tensor]:
        """A loss with a reference runs the model twice. The reference's activations follow the others in the edges."""
        loss: Any = self._loss
        batch = tuple(inputs.batch)
        count = len(self._span.takes)
        reference = []
        if isinstance(loss, ReferenceLoss):
            reference = self._pass(
                values, self.input_edges[count:], inputs, model, partial(loss.reference, model, batch)
            )
            loss = partial(loss.against, reference=reference) if self.last else loss.against
        compute = partial(total_and_weight, loss, model, batch, gradient=False)
        outputs = self._pass(values, self.input_edges[:count], inputs, model, compute)
        if not self.last:
            return self._given([*outputs, *reference])
        return {self.loss: outputs[0].reshape(()), self.weight: weight_tensor(outputs[1])}

    def _given(self, activations: Sequence[Tensor]) -> dict[str, Tensor]:
        return {edge.value: value for edge, value in zip(self.output_edges, activations, strict=True)}

    def _pass(
        self,
        values: Mapping[str, Tensor],
        takes: Sequence[Edge],
        inputs: Inputs,
        model: nn.Module,
        compute: Callable[[], Any],
    ) -> Any:
        """The activations for the next stage, or at the last stage the result of `compute`."""
        try:
            with eager.borrowing(model, self._span, values):
                return self._runner(model, compute, [values[edge.value] for edge in takes], inputs.seed)
        except eager.WrongShape as wrong:
            edge = takes[wrong.position]
            source = self.route.segments[edge.source].device
            raise BadMessage(source, inputs.step, f"value of {edge.value}: {wrong}") from None


def _own_blocks(model: nn.Module, paths: Sequence[str]) -> list[nn.Module]:
    blocks = {*repeated(model)}
    return [module for module in map(model.get_submodule, paths) if module in blocks]
