"""One pipeline step: this device's stages compute, and exchange activations and gradients (remote autodiff).

For each stage and micro-batch, the forward pass receives activations, computes and sends its outputs. The backward pass
receives their gradients, sums them in stage order and sends the input gradients. The schedule sets the order. Early
messages wait in the inbox, so no arrival order can deadlock, and sends overlap with computation.

A stage's last backward pass *marks* each bucket as soon as its gradients are complete. The bucket's update starts at
once, so its communication overlaps with the rest of the pass.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial
from typing import Protocol

import torch
from torch import Generator, Tensor

from shoal.core.plan import Edge
from shoal.core.state import Block
from shoal.core.state.lookups import head_key, separate_lookups
from shoal.core.world import Key, Message, Payload, Peer, Tag, Work, dense
from shoal.devices.gpu import Number, total
from shoal.runtime.step.pipeline import Pipeline, Sending
from shoal.runtime.step.stage import Stage
from shoal.runtime.step.tied_parameters import TiedParameters
from shoal.runtime.step.wire import Mask

VALUE = "value"
GRADIENT = "gradient"
WEIGHT = "weight"
Ready = Callable[[Hashable], None]
"""Called with the key of each bucket that is sealed because its gradients are complete."""


class Computation(Protocol):
    """A worker's computation in one step. `loss` and `weight` are sums over the micro-batches whose loss is computed
    here. The first entry of `clock` is the start time, and the last the end time."""

    clock: list[float]

    @property
    def loss(self) -> float: ...
    @property
    def weight(self) -> float: ...
    async def run(self) -> None:
        """Compute the step's gradients."""
        ...


class Step:
    """The work of the local stages in step `t`; see `Computation`.

    Messages are tagged with (micro-batch, activation), and gradients also with the consuming stage. `clock` holds the
    start time and the end time of each computation.

    Args:
        drops: given the start time, whether to drop the remaining micro-batches.
        on_sent: as for `Sending`.
        tied: a bucket of an uncut model that is sealed without its lookups, and is then marked with its `head_key`.
    """

    def __init__(
        self,
        pipeline: Pipeline,
        t: int,
        micros: list[Sequence[int]],
        ready: Ready,
        *,
        drops: Callable[[float], bool],
        on_sent: Callable[[Peer, int, float], None],
        tied: Block | None = None,
    ) -> None:
        self._drops = drops
        self._tied_block = tied
        self.pipeline = pipeline
        self.t = t
        self.micros = micros
        self.ready = ready
        self.world = pipeline.world
        self.wire = pipeline.wire
        self.me = pipeline.world.me
        self.order = pipeline.order(len(micros))
        self.split = any(action.kind == "W" for action in self.order)
        self.activations: dict[tuple[str, int], Tensor] = {}  # kept until their last reader
        self.pending_readers: dict[tuple[str, int], int] = {}
        self.masks: dict[tuple[str, int, Peer], Mask | None] = {}  # of what went to or came from a peer
        self.local_gradients: dict[tuple[str, int], dict[int, Tensor]] = {}  # from local stages, by reader
        self.send = Sending(pipeline.world, on_sent)
        self.tied_parameters = TiedParameters(pipeline, t, self.send)
        self.clock = [self.world.now()]
        self.losses: list[Number] = []  # per micro-batch; read lazily, to avoid a device synchronisation
        self.weights: list[Number] = []
        self.targets: dict[int, Number] = {}  # target counts of the losses that are computed here
        self.local_losses = pipeline.paths.local_losses(len(micros))
        self.pending_losses = {key: len(batches) for key, batches in self.local_losses.items()}
        self.remote_targets: dict[Key, float] = {}  # by batch set, the targets of losses that others compute
        self._extra_amount = pipeline.extra_amount(micros)
        self.drop_factor = 1.0  # assigned samples / computed samples

    @property
    def loss(self) -> float:
        return total(self.losses)

    @property
    def weight(self) -> float:
        is_last = any(stage.last for stage in self.pipeline.stages.values())
        return total(self.weights) + (self.pipeline.skipped_targets if is_last else 0)

    async def run(self) -> None:
        if not any(self.micros) and len(self.pipeline.devices) > 1 and not self.pipeline.paths.turns:
            await self._seal_without_passes()
            return
        await self.tied_parameters.share()
        last_actions = {action.stage: n for n, action in enumerate(self.order)}
        for n, action in enumerate(self.order):
            stage = self.pipeline.stages[action.stage]
            m = action.microbatch
            self._drop_if_late(m)
            if not self.micros[m] and n != last_actions[stage.place]:
                continue
            ends = n == last_actions[stage.place] and not stage.returning_edges
            if action.kind == "F":
                await self._forward(stage, m)
            elif action.kind == "W":
                work = self._work(stage, "W", m)
                await self._compute(stage, partial(stage.weight_gradients, m), work, None, ends=ends)
            else:
                await self._backward(stage, m, action.kind, ends=ends)
            self.clock.append(self.world.now())
            if n == last_actions[stage.place]:
                self.tied_parameters.give_back(stage)
        for stage in self.pipeline.stages.values():
            if stage.returning_edges:
                messages = await self.tied_parameters.returned(stage)
                work = Work("backward", touched_bytes=12.0 * sum(edge.fixed for edge in stage.returning_edges))
                await self._compute(stage, partial(self.tied_parameters.add, stage, messages), work, None, ends=True)
        await self.send.done()

    async def _seal_without_passes(self) -> None:
        """All stages know that the replica has nothing to compute, so they exchange nothing."""
        for stage in self.pipeline.stages.values():
            self.remote_targets[self.pipeline.paths.batch_set(stage.place)] = 0.0
            await self._compute(stage, lambda: None, Work("backward"), None, ends=True)
        self.clock.append(self.world.now())

    def _work(self, stage: Stage, kind: str, m: int) -> Work:
        """The cost of an action that is about to be computed."""
        amount = self.pipeline.amount(self.micros[m])
        computed = self.pipeline.computed
        computed.flops += stage.nominal_flops(kind, amount)
        computed.extra_flops += stage.nominal_flops(kind, self._extra_amount)
        if kind in "BI":
            computed.extra_flops += stage.recomputed_share(m) * stage.nominal_flops("F", amount)
        return self.pipeline.work(stage, kind, amount, self.t, m)

    def _drop_if_late(self, m: int) -> None:
        """Drop micro-batch `m` and later ones if that is wanted. They count as zero gradients."""
        if not m or not self.micros[m] or not self._drops(self.clock[0]):
            return
        self.world.event("drop", step=self.t, computed=m, of=len(self.micros))
        self.drop_factor = sum(map(len, self.micros)) / sum(map(len, self.micros[:m]))
        self.micros[m:] = [()] * (len(self.micros) - m)

    async def _compute[T](
        self, stage: Stage, compute: Callable[[], T], work: Work, timing: T, *, ends: bool, from_hooks: bool = False
    ) -> T:
        """Run a computation. The one that `ends` a stage's work seals its buckets and starts their updates.

        Args:
            from_hooks: every parameter gets exactly one gradient in it, so buckets can be sealed from gradient hooks.
        """
        if not ends:
            trails = stage.fused and not work.moves and self.pipeline.job.batch.drop_after is None
            with self.pipeline.timed():
                return await self.world.run(compute, replace(work, trails=trails), timing=timing)
        await self._receive_weight(stage)
        result = timing
        tied = self._tied_block

        def compute_and_seal(mark: Callable[[Hashable], None]) -> None:
            nonlocal result

            def seal(block: Block) -> None:
                block.seal(self._sample_weight(stage), self.pipeline.loss_scale)
                mark(head_key(block.key) if block is tied else block.key)

            with self._separating_lookups():
                if from_hooks:
                    stage.watch.arm(seal)
                result = compute()
                if not from_hooks:
                    stage.watch.arm(seal)
                stage.watch.flush()
            if tied is not None:
                mark(tied.key)

        marks = (work.marks or stage.marks) if from_hooks else dict.fromkeys(stage.marks, 1.0)
        if tied is not None and tied.spec.head is not None:
            marks = {head_key(tied.key): tied.spec.head.ready, **marks}
        with self.pipeline.timed():
            async for key in self.world.reach(compute_and_seal, replace(work, marks=marks)):
                self.ready(key)
        return result

    def _separating_lookups(self) -> AbstractContextManager[None]:
        loaded = self.pipeline.loaded
        if self._tied_block is None or loaded is None:
            return nullcontext()
        return separate_lookups(loaded.model, self._tied_block, self.pipeline.loss_scale)

    # ------------------------------------------------------------------------------------------------ forward

    async def _forward(self, stage: Stage, m: int) -> None:
        await self.pipeline.queues.wait(self.t, m, stage.output_edges)
        values = {e.value: await self._activation(e, m) for e in stage.input_edges}
        with self.pipeline.timed():
            outputs, payloads = await self.world.run(
                partial(self._compute_forward, stage, m, values),
                self._work(stage, "F", m),
                timing=({}, self._sized_payloads(stage, m)),
            )
        for edge in stage.input_edges:
            self._count_read(edge, m)
        for edge in stage.output_edges:
            local_readers = sum(self._device_of(k, m) == self.me for k in edge.targets)
            if local_readers and self.world.numeric:
                self.activations[edge.value, m] = outputs[edge.value]
                self.pending_readers[edge.value, m] = local_readers
            for to in self.pipeline.receivers(edge, m):
                payload = self.pipeline.collectives.value(payloads[edge.value, to], edge, m, to)
                self.send(to, Tag(VALUE, self.t, (m, edge.value)), payload)
        if stage.place == self.pipeline.part[-1]:
            self._send_weight(m)

    def _compute_forward(
        self, stage: Stage, m: int, values: Mapping[str, Message | Tensor | None]
    ) -> tuple[dict[str, Tensor], dict[tuple[str, Peer], Payload]]:
        samples = self.micros[m]
        activations = {e.value: self._decoded_activation(e, m, values[e.value]) for e in stage.input_edges}
        outputs = self.pipeline.forward(stage, self.t, m, samples, activations, split=self.split)
        if stage.last:
            self.losses.append(Number(outputs[stage.loss]))
            self.weights.append(Number(outputs[stage.weight]))
        if stage.place == self.pipeline.part[-1] and stage.targets:
            self.targets[m] = Number(outputs[stage.targets])
        payloads: dict[tuple[str, Peer], Payload] = {}
        for edge in stage.output_edges:
            for to in self.pipeline.receivers(edge, m):
                rng = partial(self._rng, m, edge.value, to)
                payloads[edge.value, to], mask = self.pipeline.packed(outputs[edge.value], to, edge, rng)
                self.masks[edge.value, m, to] = mask
        return outputs, payloads

    def _decoded_activation(self, edge: Edge, m: int, value: Message | Tensor | None) -> Tensor:
        """Decode a received activation once, for its first reader."""
        key = (edge.value, m)
        if isinstance(value, Message):
            source = value.source
            value, self.masks[edge.value, m, source] = self.pipeline.unpacked(value, edge, len(self.micros[m]))
            if key in self.pending_readers:
                self.activations[key] = value
        assert value is not None
        return value

    def _device_of(self, stage: int, m: int) -> Peer:
        return self.pipeline.paths.at(stage, m)

    def _sized_payloads(self, stage: Stage, m: int) -> dict[tuple[str, Peer], Payload]:
        count = len(self.micros[m])
        return {
            (e.value, to): self.wire.size(to, e, count)
            for e in stage.output_edges
            for to in self.pipeline.receivers(e, m)
        }

    async def _activation(self, edge: Edge, m: int) -> Message | Tensor | None:
        """Another stage's activation: computed locally, already received, or received now."""
        source = self._device_of(edge.source, m)
        key = (edge.value, m)
        if source == self.me or key in self.activations:
            return self.activations.get(key)
        if key in self.pending_readers:
            return None  # timing mode: an earlier reader has taken it
        local_readers = sum(self._device_of(k, m) == self.me for k in edge.targets)
        message = await self.world.recv(Tag(VALUE, self.t, (m, edge.value)), source=source)
        self.pending_readers[key] = local_readers
        self.pipeline.queues.take(self.t, m, edge, self.send)
        return message

    def _count_read(self, edge: Edge, m: int) -> None:
        """Count one read, and free the activation after the last."""
        key = (edge.value, m)
        if key in self.pending_readers:
            self.pending_readers[key] -= 1
            if self.pending_readers[key] == 0:
                del self.pending_readers[key]
                self.activations.pop(key, None)

    # ----------------------------------------------------------------------------------------------- backward

    async def _backward(self, stage: Stage, m: int, kind: str, *, ends: bool) -> None:
        messages = await self._gradient_messages(stage, m)
        samples = len(self.micros[m])
        payloads = await self._compute(
            stage,
            partial(self._compute_backward, stage, m, messages),
            self._work(stage, kind, m),
            {
                e.value: self.wire.gradient_size(self._device_of(e.source, m), e, samples)
                for e in stage.input_edges
                if e.gradient and self._device_of(e.source, m) != self.me
            },
            ends=ends,
            from_hooks=True,
        )
        for edge in stage.input_edges:
            if edge.value in payloads:
                tag = Tag(GRADIENT, self.t, (m, edge.value, stage.place))
                payload = self.pipeline.collectives.gradient(payloads[edge.value], edge, m, stage.place)
                self.send(self._device_of(edge.source, m), tag, payload)

    async def _gradient_messages(self, stage: Stage, m: int) -> dict[tuple[str, int], Message]:
        """Receive the gradients of this stage's outputs from other devices."""
        messages = {}
        for edge in stage.output_edges:
            if edge.gradient:
                for k in edge.targets:
                    if (reader := self._device_of(k, m)) != self.me:
                        tag = Tag(GRADIENT, self.t, (m, edge.value, k))
                        messages[edge.value, k] = await self.world.recv(tag, source=reader)
        return messages

    def _compute_backward(
        self, stage: Stage, m: int, messages: Mapping[tuple[str, int], Message]
    ) -> dict[str, Payload]:
        if not self.micros[m]:
            return {}
        if stage.fused:
            self._compute_forward(stage, m, {})
        gradients = {
            e.value: self._summed_gradient(e, m, messages, stage.shape(e, m)) for e in stage.output_edges if e.gradient
        }
        input_gradients = self.pipeline.backward(stage, self.t, m, self.micros[m], gradients)
        payloads = {}
        for edge in stage.input_edges:
            if edge.value not in input_gradients:
                continue
            to = self._device_of(edge.source, m)
            if to == self.me:
                self.local_gradients.setdefault((edge.value, m), {})[stage.place] = input_gradients[edge.value]
            else:
                rng = partial(self._rng, m, edge.value, to, stage.place)
                mask = self.masks[edge.value, m, to]
                payloads[edge.value] = self.wire.pack_gradient(input_gradients[edge.value], to, edge, mask, rng)
        return payloads

    def _summed_gradient(
        self, edge: Edge, m: int, messages: Mapping[tuple[str, int], Message], shape: tuple[int, ...] | None
    ) -> Tensor:
        """The gradient of a value, over its readers in their order."""
        local = self.local_gradients.pop((edge.value, m), {})
        total: Tensor | None = None
        for k in edge.targets:
            part = local[k] if k in local else self._received_gradient(messages[edge.value, k], edge, m, shape)
            total = part if total is None else total + part
        assert total is not None
        return total

    def _received_gradient(self, message: Message, edge: Edge, m: int, shape: tuple[int, ...] | None) -> Tensor:
        mask = self.masks[edge.value, m, message.source]
        return self.pipeline.unpacked(message, edge, len(self.micros[m]), mask, shape)[0]

    # -------------------------------------------------------------------------------------------------- weight

    def _send_weight(self, m: int) -> None:
        """The loss of `m` is known: send the target count to each peer whose last micro-batch this was.

        Waiting for other peers' losses too could deadlock, since those may depend on this peer's backward passes.
        """
        for (to, batch_set), batches in self.local_losses.items():
            if m in batches:
                self.pending_losses[to, batch_set] -= 1
                if not self.pending_losses[to, batch_set]:
                    weight = total([number for k, number in self.targets.items() if k in batches])
                    self.send(to, Tag(WEIGHT, self.t, batch_set), dense(torch.tensor([weight], dtype=torch.float64)))

    async def _receive_weight(self, stage: Stage) -> None:
        batch_set = self.pipeline.paths.batch_set(stage.place)
        loss_devices = self.pipeline.paths.loss_devices(stage.place)
        if batch_set not in self.remote_targets and self.world.numeric:
            messages = [await self.world.recv(Tag(WEIGHT, self.t, batch_set), source=device) for device in loss_devices]
            self.remote_targets[batch_set] = sum(
                float(message.one(torch.zeros(1, dtype=torch.float64))) for message in messages
            )

    def _sample_weight(self, stage: Stage) -> float:
        """The weight of the samples that `stage` computed here, relative to an equal part of the step."""
        own = total([number for m, number in self.targets.items() if self._device_of(stage.place, m) == self.me])
        own += self.pipeline.skipped_targets
        remote = self.remote_targets[self.pipeline.paths.batch_set(stage.place)]
        return (own + remote) / self.pipeline.norm * self.drop_factor

    def _rng(self, *key: object) -> Generator:
        parts: Key = ("codec", self.me, self.t, *(str(part) for part in key))
        return self.world.rng(*parts)
