"""A parameter that several stages use (a tied embedding) belongs to the first of them.

The others get its value once a step and return the sum of their gradients, so it has one owner and one optimizer.
"""

from __future__ import annotations

from collections.abc import Mapping

from torch import Tensor

from shoal.core.plan import Edge
from shoal.core.world import Message, Peer, Tag, dense, only_bytes
from shoal.runtime.step.pipeline import Pipeline, Sending
from shoal.runtime.step.stage import Stage

LENT = "value"
RETURNED = "gradient"
WHOLE_STEP = -1
"""Used in tags in place of a micro-batch number."""


class TiedParameters:
    """The exchange of tied parameters and their gradients in step `t`."""

    def __init__(self, pipeline: Pipeline, t: int, send: Sending) -> None:
        self._pipeline = pipeline
        self._t = t
        self._send = send
        self._numeric = pipeline.world.numeric
        self._me = pipeline.world.me
        self._arrived: dict[str, Tensor | None] = {}
        self._local: dict[str, dict[int, Tensor]] = {}  # gradients from local stages for local parameters

    async def share(self) -> None:
        """Send the tied parameters that this device owns, and receive the others."""
        for stage in self._pipeline.stages.values():
            for edge in stage.lent_edges:
                for to in sorted(
                    {peer for k in edge.targets for peer in self._pipeline.paths.borrowers(edge, k)} - {self._me}
                ):
                    body = dense(stage.tied_parameter(edge)) if self._numeric else only_bytes(edge.nbytes(0))
                    self._send(to, Tag(LENT, self._t, (WHOLE_STEP, edge.value)), body)
        for stage in self._pipeline.stages.values():
            for edge in stage.borrowed_edges:
                value = await self._value(edge)
                if value is not None:
                    stage.borrow_parameter(edge, value.detach())

    async def _value(self, edge: Edge) -> Tensor | None:
        """None in timing mode."""
        source = self._pipeline.paths.lender(edge, self._me)
        if source == self._me:
            return self._pipeline.stages[edge.source].tied_parameter(edge) if self._numeric else None
        if edge.value not in self._arrived:
            message = await self._pipeline.world.recv(Tag(LENT, self._t, (WHOLE_STEP, edge.value)), source=source)
            self._arrived[edge.value] = self._pipeline.unpacked(message, edge, 1)[0] if self._numeric else None
        return self._arrived[edge.value]

    def give_back(self, stage: Stage) -> None:
        """After the last backward pass of `stage`, return its gradients of borrowed parameters to their owners."""
        gradients = stage.borrowed_gradients() if self._numeric else {}
        for edge in stage.borrowed_edges:
            if not edge.gradient:
                continue
            to = self._pipeline.paths.lender(edge, self._me)
            if to != self._me:
                body = dense(gradients[edge.value]) if self._numeric else only_bytes(edge.nbytes(0))
                self._send(to, Tag(RETURNED, self._t, (WHOLE_STEP, edge.value, stage.place)), body)
            elif self._numeric:
                self._local.setdefault(edge.value, {})[stage.place] = gradients[edge.value]

    async def returned(self, stage: Stage) -> dict[tuple[str, int, Peer], Message]:
        """Receive other devices' gradients of the parameters that `stage` has lent, by parameter and reader."""
        return {
            (edge.value, k, peer): await self._pipeline.world.recv(
                Tag(RETURNED, self._t, (WHOLE_STEP, edge.value, k)), source=peer
            )
            for edge in stage.returning_edges
            for k in edge.targets
            for peer in self._pipeline.paths.borrowers(edge, k)
            if peer != self._me
        }

    def add(self, stage: Stage, messages: Mapping[tuple[str, int, Peer], Message]) -> None:
        """Accumulate the returned gradients in reader order. Call it inside a computation."""
        for edge in stage.returning_edges:
            local = self._local.pop(edge.value, {})
            for k in edge.targets:
                for peer in self._pipeline.paths.borrowers(edge, k):
                    is_local = peer == self._me
                    gradient = (
                        local[k] if is_local else self._pipeline.unpacked(messages[edge.value, k, peer], edge, 1)[0]
                    )
                    stage.add_tied_gradient(edge, gradient)
