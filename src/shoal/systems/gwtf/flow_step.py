"""One flow-routed step: each micro-batch takes its own path through the pools of peers that hold the stages.

A peer keeps the activations and gradients that it sends until the step ends. When a peer fails, a substitute from its
pool redoes its work: it requests the input from the previous stage and the gradient from the next. No other peer
recomputes anything, whether the failure came in the forward pass, in the backward pass or afterwards. Substitutes are a
function of the set of failed peers (`FlowPaths.holder`), so choosing them needs no communication.

Without failures results are pushed along the flow. Transfers from or to a substitute are requested (`WANT`). The step
ends when all live peers have told the leader that they are idle, and all know of the same failures.

Source: Blagoev et al., "Go With The Flow", arXiv 2509.21221. Recovery after a peer's backward pass is an addition.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Hashable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from torch import Tensor

from shoal.core.plan import Edge
from shoal.core.priority_scheduler import PriorityScheduler, SlotPool
from shoal.core.state import Block
from shoal.core.world import Message, Payload, Peer, Tag, Task, Work, patiently
from shoal.devices.gpu import Number, total
from shoal.errors import Late, PeerLost
from shoal.runtime.step.pipeline import Pipeline, Sending
from shoal.runtime.step.stage import Stage
from shoal.runtime.step.stage_replicas import Job, crossing
from shoal.runtime.step.step import Ready
from shoal.runtime.step.tied_parameters import TiedParameters
from shoal.systems.gwtf import control_messages
from shoal.systems.gwtf.finding import flows_of
from shoal.systems.gwtf.flow_log import GRADIENT, VALUE, ResultKey, StepLog, last_holder_lost
from shoal.systems.gwtf.network import Flow

WANT = "flow-want"
DONE = "flow-done"
ANNOUNCE = "flow-word"


class FlowStep:
    """The flow-routed counterpart of `shoal.runtime.step.step.Step`.

    Args:
        rooms: local stage → its limit of micro-batches in flight.
        ready: called with the key of each sealed bucket.
        fresh: no peer has begun this step before. Otherwise every missing result is requested.
        records: returns this peer's result of the flow search, or None while it runs. When all peers have one,
            `found` holds the flows.
    """

    def __init__(
        self,
        pipeline: Pipeline,
        step_log: StepLog,
        ready: Ready,
        *,
        rooms: Mapping[int, int],
        fresh: bool = True,
        records: Callable[[], Awaitable[list[Any] | None]],
    ) -> None:
        self.pipeline = pipeline
        self.step_log = step_log
        self.ready = ready
        self._fresh = fresh
        self.world = pipeline.world
        self.me = pipeline.world.me
        self.t = step_log.t
        self.gone = {peer for pool in step_log.ways.pools for peer in pool} - set(self.world.peers)
        self.clock = [self.world.now()]
        self.weights: dict[int, float] = {}
        """Of all micro-batches, when `compute` is over."""
        self.found: list[Flow] = []
        self.computed_s = 0.0  # compute time of the local stages
        self._records = records
        self._crossing = crossing(pipeline.route)
        self._last = len(self._crossing) - 1
        self._turns = PriorityScheduler(self.world)
        self._rooms = {k: SlotPool(free) for k, free in rooms.items()}
        self._events: dict[ResultKey, asyncio.Event] = {}
        self._jobs: dict[Job, Task[None]] = {}
        self._busy = 0
        self._background: list[Task[Any]] = []  # tasks that serve other peers
        self._changed = asyncio.Event()
        self._stuck = ""  # a failed peer that was the last of its pool
        self._failure: PeerLost | None = None
        self._variables = TiedParameters(pipeline, self.t, Sending(self.world, None))

    @property
    def loss(self) -> float:
        return total(list(self.step_log.losses.values()))

    @property
    def weight(self) -> float:
        return total(list(self.step_log.weights.values()))

    async def run(self) -> None:
        """Compute the step's gradients.

        Raises:
            PeerLost: a peer has failed, so the membership must be renewed. All possible work has been done.
        """
        if not self.step_log.shared:
            await self._variables.share()
            self.step_log.shared = True
        await (self.world.attempt(self.compute(), lasting=True) if self.world.open else self.compute())
        if lost := self.gone & set(self.world.peers):
            raise PeerLost(min(lost), self.t, "failed during the step; its work is recomputed")
        await self.seal()
        self.clock.append(self.world.now())

    async def compute(self) -> None:
        """Run all micro-batches forward and backward through all stages, replacing peers that fail.

        Raises:
            PeerLost: a stage has no holder left, or the leader has failed.
        """
        leader = self.world.members.leader
        for kind in (VALUE, GRADIENT, WANT):
            self.world.discard(kind, before_step=self.t)  # unused messages of earlier steps
        self._spawn(self._serve())
        self._start_assigned()
        try:
            await (self._lead() if leader == self.me else self._follow(leader))
        finally:
            for task in (*self._background, *self._jobs.values()):
                task.cancel()

    # --------------------------------------------------------------------------------------------------- scheduling

    def _start_assigned(self) -> None:
        """Start every pass that is assigned to this peer and not yet started."""
        for job in self.step_log.ways.of(self.me, self.gone, list(self.pipeline.stages)):
            self._start_pass(job)

    def _start_pass(self, job: Job) -> None:
        if job not in self._jobs and job not in self.step_log.done:
            self._busy += 1
            self._jobs[job] = self.world.spawn(self._run_pass(*job), "flow")

    def _mark_failed(self, peer: Peer) -> None:
        if peer not in self.gone:
            self.gone.add(peer)
            self.world.event("flow-lost", step=self.t, peer=peer)
            self._start_assigned()
            self._changed.set()

    async def _run_pass(self, m: int, k: int) -> None:
        try:
            await self._pass(m, k)
        except PeerLost as lost:
            self._stuck = lost.peer
        self._busy -= 1
        self._changed.set()

    async def _pass(self, m: int, k: int) -> None:
        """The forward and backward pass of micro-batch `m` at local stage `k`."""
        stage = self.pipeline.stages[k]
        samples = len(self.step_log.micros[m])
        room = self._rooms.get(k)
        if (VALUE, m, k) not in self.step_log.results:
            inputs = await self._fetch(VALUE, m, k - 1, to=k) if k else {}
            async with self._turns.turn(self._priority("F", m, k), room):
                sizes = self._sizes(m, k, inputs)
                work = self.pipeline.work(stage, "F", samples, self.t, m)
                payloads = await self._timed(partial(self._forward, stage, m, inputs), work, sizes)
            self._publish((VALUE, m, k), payloads)
        elif room is not None:
            room.free -= 1
        gradients = await self._fetch(GRADIENT, m, k + 1, to=k) if k < self._last else {}
        async with self._turns.turn(self._priority("B", m, k)):
            sizes = self._gradient_sizes(m, k)
            work = self.pipeline.work(stage, "B", samples, self.t, m)
            payloads = await self._timed(partial(self._backward, stage, m, gradients), work, sizes)
            self.step_log.done.add((m, k))
        if room is not None:
            self._turns.leave(room)
        self._publish((GRADIENT, m, k), payloads)

    async def _timed(
        self, compute: Callable[[], dict[str, Payload]], work: Work, sizes: dict[str, Payload]
    ) -> dict[str, Payload]:
        began = self.world.now()
        payloads = await self.world.run(compute, work, timing=sizes)
        self.computed_s += self.world.now() - began
        return payloads

    def _priority(self, kind: str, m: int, k: int) -> int:
        """Backward passes come first, and late stages before early ones, because they free activation memory."""
        count = len(self.step_log.micros)
        depth = self._last + 1
        return m * depth + k if kind == "B" else count * depth + (self._last - k) * count + m

    # ---------------------------------------------------------------------------------------------------- transfers

    def _edges(self, kind: str, k: int) -> list[Edge]:
        """The activations that stage `k` sends, or whose gradients it returns."""
        if kind == VALUE:
            return self._crossing[k]
        return [edge for edge in self._crossing[k - 1] if edge.gradient] if k else []

    def _publish(self, key: ResultKey, payloads: dict[str, Payload]) -> None:
        """Store a result for later requests, and push it to the next peer of the flow."""
        kind, m, k = key
        self.step_log.results[key] = payloads
        self._event(key).set()
        to = k + 1 if kind == VALUE else k - 1
        flow = self.step_log.ways.flows[m]
        if 0 <= to <= self._last and self._fresh and flow[k] == self.me != flow[to]:
            self._send_result(flow[to], key)

    def _send_result(self, to: Peer, key: ResultKey) -> None:
        kind, m, k = key
        for edge in self._edges(kind, k):
            self._spawn(self._send(to, Tag(kind, self.t, (m, k, edge.value)), self.step_log.results[key][edge.value]))

    async def _send(self, to: Peer, tag: Tag, body: Payload) -> None:
        with suppress(PeerLost):  # its substitute will request the result
            await self.world.send(to, tag, body)

    async def _fetch(self, kind: str, m: int, k: int, *, to: int) -> dict[str, Message]:
        """Get the result of stage `k` for micro-batch `m`, which local stage `to` needs, from its current holder."""
        edges = self._edges(kind, k)
        key = (kind, m, k)
        while edges:
            holder = self.step_log.ways.holder(m, k, self.gone)
            if holder is None:
                raise last_holder_lost(self.step_log.ways.flows[m][k], self.t)
            if holder == self.me:
                self._start_pass((m, k))
                await self._event(key).wait()
                payloads = self.step_log.results[key]
                return {e.value: Message(self.me, Tag(kind, self.t, (m, k, e.value)), payloads[e.value]) for e in edges}
            flow = self.step_log.ways.flows[m]
            try:
                if not self._fresh or (flow[k], flow[to]) != (holder, self.me):
                    await self.world.send(holder, Tag(WANT, self.t, key), Payload((), 0))
                tags = {edge.value: Tag(kind, self.t, (m, k, edge.value)) for edge in edges}
                return {value: await self.world.recv(tag, source=holder) for value, tag in tags.items()}
            except PeerLost:
                self._mark_failed(holder)
        return {}

    async def _serve(self) -> None:
        """Answer requests as results become available. A request for a pass that has not started here starts it."""
        while True:
            with suppress(Late):
                request = await self.world.recv_any(WANT, match=lambda message: message.tag.step == self.t)
                kind, m, k = request.tag.part
                self._start_pass((m, k))  # type: ignore[arg-type]
                self._spawn(self._answer(request.source, (kind, m, k)))  # type: ignore[arg-type]

    async def _answer(self, to: Peer, key: ResultKey) -> None:
        await self._event(key).wait()
        self._send_result(to, key)

    def _event(self, key: ResultKey) -> asyncio.Event:
        if key not in self._events:
            self._events[key] = asyncio.Event()
            if key in self.step_log.results:
                self._events[key].set()
        return self._events[key]

    def _spawn(self, coro: Coroutine[Any, Any, None]) -> None:
        self._background.append(self.world.spawn(coro, "flows"))

    # ------------------------------------------------------------------------------------------------- computations

    def _forward(self, stage: Stage, m: int, inputs: Mapping[str, Message]) -> dict[str, Payload]:
        pipeline = self.pipeline
        k = stage.place
        step_log = self.step_log
        samples = step_log.micros[m]
        values = {}
        for edge in stage.input_edges:
            values[edge.value], step_log.masks[m, k, edge.value] = pipeline.unpacked(
                inputs[edge.value], edge, len(samples)
            )
        outputs = pipeline.forward(stage, self.t, m, samples, values)
        if stage.last:
            step_log.losses[m] = Number(outputs[stage.loss])
            step_log.weights[m] = Number(outputs[stage.weight])
        payloads = {}
        for edge in self._crossing[k]:
            if edge.source != k:
                payloads[edge.value] = inputs[edge.value].body
                continue
            rng = partial(self.world.rng, "codec", "flow", self.t, m, edge.value)
            payloads[edge.value], step_log.masks[m, k, edge.value] = pipeline.packed(
                outputs[edge.value], self._peer(m, k + 1), edge, rng
            )
        step_log.results[VALUE, m, k] = payloads
        return payloads

    def _backward(self, stage: Stage, m: int, messages: Mapping[str, Message]) -> dict[str, Payload]:
        pipeline = self.pipeline
        k = stage.place
        step_log = self.step_log
        count = len(step_log.micros[m])

        input_gradients: dict[str, Tensor] = {}

        def arrived(edge: Edge) -> Tensor:
            shape = input_gradients[edge.value].shape if edge.value in input_gradients else stage.shape(edge, m)
            return pipeline.unpacked(messages[edge.value], edge, count, step_log.masks[m, k, edge.value], shape)[0]

        gradients = {edge.value: arrived(edge) for edge in stage.output_edges if edge.gradient}
        input_gradients = pipeline.backward(stage, self.t, m, step_log.micros[m], gradients)
        payloads = {}
        for edge in self._edges(GRADIENT, k):
            if edge.value not in input_gradients:
                payloads[edge.value] = messages[edge.value].body  # only later stages read it
                continue
            gradient = (
                input_gradients[edge.value] + arrived(edge) if edge.value in messages else input_gradients[edge.value]
            )
            rng = partial(self.world.rng, "codec", "flow", self.t, m, edge.value, k)
            mask = step_log.masks[m, k, edge.value]
            payloads[edge.value] = pipeline.wire.pack_gradient(gradient, self._peer(m, k - 1), edge, mask, rng)
        step_log.results[GRADIENT, m, k] = payloads
        step_log.done.add((m, k))
        return payloads

    def _peer(self, m: int, k: int) -> Peer:
        return self.step_log.ways.flows[m][k]

    def _sizes(self, m: int, k: int, inputs: Mapping[str, Message]) -> dict[str, Payload]:
        count = len(self.step_log.micros[m])
        return {
            e.value: self.pipeline.wire.size(self._peer(m, k + 1), e, count) if e.source == k else inputs[e.value].body
            for e in self._crossing[k]
        }

    def _gradient_sizes(self, m: int, k: int) -> dict[str, Payload]:
        count = len(self.step_log.micros[m])
        edges = self._edges(GRADIENT, k)
        return {e.value: self.pipeline.wire.gradient_size(self._peer(m, k - 1), e, count) for e in edges}

    # -------------------------------------------------------------------------------------------------- termination

    async def _lead(self) -> None:
        """Wait until all live peers are idle, then announce the end of the step."""
        others = [peer for peer in self.world.peers if peer != self.me]
        received: dict[Peer, dict[str, Any]] = {}
        for peer in others:
            self._spawn(self._listen(peer, received))
        known = set[Peer]()
        number = 0
        while True:
            living = [peer for peer in others if peer not in self.gone]
            if known != self.gone & set(self.world.peers):
                known = self.gone & set(self.world.peers)
                number += 1
                await self._announce(living, number, {"gone": sorted(known)})
                continue
            if stuck := next((report["stuck"] for report in received.values() if report["stuck"]), self._stuck):
                await self._announce(living, number + 1, {"stuck": stuck})
                raise last_holder_lost(stuck, self.t)
            if not self._busy and all(peer in received and received[peer]["heard"] == number for peer in living):
                break
            await self._wait_for_change()
        reports = {self.me: await self._report(number), **{peer: received[peer] for peer in living}}
        records = {peer: report["flows"] for peer, report in reports.items()}
        over = {
            "weights": {m: weight for report in reports.values() for m, weight in report["weights"].items()},
            "flows": [] if None in records.values() else flows_of(records, self._last),
        }
        self._end(over)
        await self._announce(living, number + 1, over)

    async def _report(self, heard: int) -> dict[str, Any]:
        """This peer's idle report, after `heard` announcements of the leader."""
        weights = {str(m): total([weight]) for m, weight in self.step_log.weights.items()}
        return {"heard": heard, "weights": weights, "flows": await self._records(), "stuck": self._stuck}

    def _end(self, announcement: Mapping[str, Any]) -> None:
        self.weights = {int(m): float(weight) for m, weight in announcement["weights"].items()}
        self.found = [tuple(map(str, flow)) for flow in announcement["flows"]]

    async def _announce(self, peers: Sequence[Peer], number: int, announcement: Mapping[str, Any]) -> None:
        for peer in peers:
            await self._send(peer, Tag(ANNOUNCE, self.t, (number,)), control_messages.said(self.world, announcement))

    async def _next_control(self, kind: str, number: int, source: Peer) -> dict[str, Any]:
        tag = Tag(kind, self.t, (number,))
        return control_messages.heard(await patiently(lambda: self.world.recv(tag, source=source)))

    async def _listen(self, peer: Peer, received: dict[Peer, dict[str, Any]]) -> None:
        number = 0
        while True:
            try:
                received[peer] = await self._next_control(DONE, number, peer)
                number += 1
            except PeerLost:
                self._mark_failed(peer)
                return
            finally:
                self._changed.set()

    async def _follow(self, leader: Peer) -> None:
        """Report to the leader whenever this peer is idle, until the leader ends the step."""
        heard = 0
        over = asyncio.Event()

        async def listen() -> None:
            nonlocal heard
            while not over.is_set():
                try:
                    announcement = await self._next_control(ANNOUNCE, heard + 1, leader)
                except PeerLost as lost:
                    self._failure = lost
                    self._changed.set()
                    return
                heard += 1
                if "stuck" in announcement:
                    self._failure = last_holder_lost(announcement["stuck"], self.t)
                if "weights" in announcement:
                    self._end(announcement)
                    over.set()
                for peer in announcement.get("gone", ()):
                    self._mark_failed(peer)
                self._changed.set()

        self._spawn(listen())
        reported = -1
        number = 0
        while not over.is_set():
            if (not self._busy or self._stuck) and reported != heard:
                reported = heard
                report = control_messages.said(self.world, await self._report(heard))
                await self.world.send(leader, Tag(DONE, self.t, (number,)), report)
                number += 1
                continue
            await self._wait_for_change()

    async def _wait_for_change(self) -> None:
        self._changed.clear()
        await self._changed.wait()
        if self._failure is not None:
            raise self._failure

    async def seal(self) -> None:
        """Seal the buckets, whose gradients are complete, and start their updates."""
        stages = self.pipeline.stages.values()
        blocks = [block for stage in stages for block in stage.watch.blocks]
        for stage in stages:
            self._variables.give_back(stage)

        def run(mark: Callable[[Hashable], None]) -> None:
            for stage in stages:
                if stage.returning_edges:
                    self._variables.add(stage, {})
            for stage in stages:
                share = (
                    sum(self.weights[m] for m, k in sorted(self.step_log.done) if k == stage.place) / self.pipeline.norm
                )

                def seal(block: Block, share: float = share) -> None:
                    block.seal(share)
                    if self.world.open:
                        self.step_log.sealed[block.key] = block.wire.clone()
                    mark(block.key)

                stage.watch.arm(seal)
                stage.watch.flush()

        marks: dict[Hashable, float] = {block.key: 1.0 for block in blocks}
        work = Work("seal", touched_bytes=float(sum(block.wire_nbytes for block in blocks)), marks=marks)
        async for key in self.world.reach(run, work):
            self.ready(key)
