"""A stage that runs its operators of the model's captured graph, and the part of the model that they need."""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Mapping, Sequence
from dataclasses import replace

import torch
from torch import Tensor, nn

from shoal.core import loading
from shoal.core.graph.operators.capture import Captured
from shoal.core.graph.operators.program import Pass
from shoal.core.graph.operators.slicing import sliced
from shoal.core.loading import LoadedJob
from shoal.core.plan import Plan, Route, Segment
from shoal.core.state import Block
from shoal.devices.torch_private import own_buffers, own_parameters
from shoal.errors import UserError
from shoal.job import Job
from shoal.runtime.step.offloading import OffloadManager
from shoal.runtime.step.stage import Inputs, SavedPass, Stage


class GraphStage(Stage):
    """`captured` and `model` are the results of `partition_graph`."""

    runs_graph = True

    def __init__(
        self,
        plan: Plan,
        route: Route,
        place: int,
        blocks: Sequence[Block],
        *,
        captured: Captured,
        model: nn.Module,
        device: torch.device,
        offload: OffloadManager | None,
    ) -> None:
        super().__init__(plan, route, place, blocks, model=model, device=device, offload=offload)
        graph = captured.graph
        ops = self.segment.ops
        heads = [end for end in graph.ends if end.loss in ops]
        self.loss = graph.loss
        self.weight = graph.weight
        self.losses = tuple(head.loss for head in heads)
        if self.last:
            self.losses += (graph.loss,)
            self.targets = graph.weight
        elif heads:
            self.targets = heads[-1].weight
        activations = [edge.value for edge in self.output_edges]
        evaluation = None
        if heads:  # auxiliary heads are used only in training
            wanted = [*activations, graph.loss, graph.weight] if self.last else activations
            evaluation = captured.program(captured.behind(wanted, ops), wanted, device=device)
        outputs = [*activations, *self.losses, self.targets] if self.losses else activations
        self._program = captured.program(ops, outputs, device=device)
        self._evaluation = evaluation or self._program
        self.reads_batch = bool(self._program.batch)

    def evaluate(self, values: Mapping[str, Tensor], inputs: Inputs, model: nn.Module) -> dict[str, Tensor]:
        settings = Pass(samples=inputs.samples, seed=inputs.seed, training=False)
        parameters = dict(model.named_parameters())
        buffers = dict(model.named_buffers())
        with self._on_device("evaluate", model), torch.no_grad():
            values = ChainMap(dict(values), parameters)  # type: ignore[arg-type]
            return self._evaluation(settings, values=values, parameters=parameters, buffers=buffers, batch=inputs.batch)

    def _run(self, saved: SavedPass, inputs: Inputs, *, again: bool = False) -> dict[str, Tensor]:
        buffers = self._own_statistics() if again else self._named_buffers
        values = ChainMap(saved.leaves, self._named_parameters)  # type: ignore[arg-type]  # frozen variables are here
        settings = Pass(samples=inputs.samples, seed=inputs.seed, later=saved.deferred, factors=self._factors)
        return self._program(
            settings, values=values, parameters=self._named_parameters, buffers=buffers, batch=inputs.batch
        )

    def _own_statistics(self) -> Mapping[str, Tensor]:
        """Buffers for a recomputation: what a pass writes is a copy."""
        return {name: b.clone() if name in self._program.written else b for name, b in self._named_buffers.items()}


def partition_graph(
    job: Job, plan: Plan, whole: LoadedJob, segments: Sequence[Segment], trained: set[str]
) -> tuple[LoadedJob, Captured]:
    """`whole` with only the `trained` parameters and the tensors of `segments`, and the operator graph.

    What stays keeps its name; a tied parameter stays wherever it is used.

    Raises:
        UserError: the graph is not the one that was planned.
    """
    captured = loading.capture_operators(job, whole).split(plan.splits)
    if captured.graph.digest() != plan.graph_digest:
        hint = "install one version of torch everywhere"
        raise UserError("the model's graph is not the one that was planned", hint=hint)
    ops = [op for segment in segments for op in segment.ops]
    sent = {edge.value for route in plan.routes for edge in route.edges}  # a plan may send frozen parameters too
    copies = {name for segment in segments for name in captured.graph.frozen_inputs(segment.ops)} - sent
    model = _pruned(whole.model, captured.parameters(ops) | trained | copies, captured.buffers(ops))
    return replace(whole, model=model), captured


def _pruned(model: nn.Module, parameters: set[str], buffers: set[str]) -> nn.Module:
    """For programs, which do not run the modules' own code."""
    model = sliced(model, parameters)
    stay = {id(p) for name, p in model.named_parameters() if name in parameters}
    for path, module in model.named_modules():
        for name, p in list(own_parameters(module).items()):
            if p is not None and id(p) not in stay:
                own_parameters(module)[name] = None
        for name, b in list(own_buffers(module).items()):
            if b is not None and f"{path}.{name}".removeprefix(".") not in buffers:
                own_buffers(module)[name] = None
    return model
