"""Flow-routed training: each stage is held by a pool of peers, and each micro-batch has its own path through them.

A *flow* is that path: from a data node through one peer of every stage and back to the data node. `Router` is one node
of the protocol that finds flows, and knows only its neighbours. `Finder` runs one peer's routers through its `World`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from shoal.core.plan import Plan
from shoal.core.world import Task, Work, World
from shoal.data import samples_of
from shoal.runtime.step.compute import micro_batches
from shoal.runtime.step.meter import Tally
from shoal.runtime.step.pipeline import Pipeline
from shoal.runtime.step.setup import Executor, ModelPart, Parts
from shoal.runtime.step.stage_replicas import FlowPaths, crossing, plain, pools
from shoal.runtime.step.step import Ready
from shoal.runtime.step.trainer import Trainer
from shoal.systems.gwtf.finding import Finder
from shoal.systems.gwtf.flow_log import StepLog
from shoal.systems.gwtf.flow_step import FlowStep
from shoal.systems.gwtf.network import Flow

SECONDS = "flow-seconds"
FOUND = "flow-found"
RECOVER = Work("recover", lane="update")
SEARCH_EVERY = 100
"""Steps between two flow searches, since machines and links change. The first search uses the planned times."""


class FlowExecutor(Executor):
    """Executes plans with flows."""

    def _pipeline(self, world: World, before: Parts | None, **components: Any) -> Pipeline:
        stages = None if before is None else before.trainer.pipeline.stages  # they may hold an interrupted step
        return super()._pipeline(world, before, batch_parts=1, stages=stages, **components)

    def _trainer(self, pipeline: Pipeline, local: ModelPart, before: Parts | None, **components: Any) -> Trainer:
        return FlowTrainer(self.world, self.plan, pipeline, **components)


class FlowTrainer(Trainer):
    """A `Trainer` for plans with flows. `components` are passed to it."""

    def __init__(self, world: World, plan: Plan, pipeline: Pipeline, **components: Any) -> None:
        super().__init__(world, plan, pipeline, **components)
        self._pools = pools(plan)
        self.flows: Sequence[Flow] = ()
        self._steps = 0
        self._search: tuple[Finder, Task[None]] | None = None
        self._current: FlowStep | None = None
        self._step_log: StepLog | None = None  # of an interrupted step
        self._micro_batch_s = self._planned_seconds()

    @property
    def _begun(self) -> StepLog | None:
        """The log of the unfinished step, if any."""
        return self._step_log if self._current is None else self._current.step_log

    async def recover(self, t: int) -> int:
        """Keep the work of a step that does not count yet, for the next epoch to continue."""
        decided = self._gate.decided
        if decided is not None and decided[0] == t:
            return await super().recover(t)
        await self.world.run(self._take_back, RECOVER)
        return t

    def _take_back(self) -> None:
        """Restore the local gradients of an interrupted step if synchronisation had begun."""
        step_log = self._begun
        if step_log is not None and step_log.sealed:
            for key, sealed in step_log.sealed.items():
                self._blocks[key].restore_gradient(sealed)
            step_log.sealed = {}
            step_log.shared = False

    def unfinished(self, t: int) -> FlowPaths | None:
        step_log = self._begun
        return step_log.ways if step_log is not None and step_log.t == t else None

    async def discard_unfinished(self) -> None:
        await self.world.run(lambda: [block.drop() for block in self.blocks], RECOVER)

    def take_over(self, before: Trainer | None, t: int, unfinished: FlowPaths | None) -> None:
        """Flows are searched anew: a newcomer has none, and a failure may have kept the last result from some peers."""
        begun = None
        if isinstance(before, FlowTrainer):
            self._micro_batch_s = before._micro_batch_s
            begun = before._begun
        if unfinished is not None:
            self._step_log = (
                begun if begun is not None and begun.t == t else StepLog(t, unfinished, self._micro_batches(t))
            )

    def _micro_batches(self, t: int) -> list[Sequence[int]]:
        return micro_batches(self.samples(t), self.pipeline.micro)

    def _computation(self, t: int, micros: list[Sequence[int]], ready: Ready) -> FlowStep:
        options = {"rooms": self.rooms(len(micros)), "records": self._records}
        if self._step_log is not None:
            self._current = FlowStep(self.pipeline, self._step_log, ready, fresh=False, **options)
            self._step_log = None
            return self._current
        flows = [self.flows[m % len(self.flows)] for m in range(len(micros))] if self.flows else None
        step_log = StepLog(t, FlowPaths(tuple(flows or plain(self._pools, len(micros))), self._pools), micros)
        if self._search is None and self._steps % SEARCH_EVERY == 0:
            finder = self._finder(t, len(micros))
            self._search = finder, self.world.spawn(finder.go(), "find flows")
        self._current = FlowStep(self.pipeline, step_log, ready, **options)
        return self._current

    async def _records(self) -> list[Any] | None:
        if self._search is None:
            return None
        finder, task = self._search
        if not self.world.decide(FOUND, int(task.done())):
            return None
        await task
        return finder.records()

    async def step(self, t: int) -> Tally:
        tally = await super().step(t)
        step = self._current
        self._current = None
        self._steps += 1
        assert step is not None
        if step.found:
            self.flows = step.found
            self._search = None
        if count := len({m for m, _ in step.step_log.done}):
            self._micro_batch_s = self.world.decide(SECONDS, round(1e6 * step.computed_s / count)) / 1e6
        return tally

    def _finder(self, t: int, count: int) -> Finder:
        samples = self.pipeline.micro
        nbytes = [float(sum(edge.nbytes(samples) for edge in edges)) for edges in crossing(self.pipeline.route)]
        return Finder(self.world, t, self._pools, count=count, seconds=self._micro_batch_s, nbytes=nbytes)

    def _planned_seconds(self) -> float:
        """This peer's planned time per micro-batch; for a later joiner, the mean of the others."""
        plan = self.plan
        me = self.world.me
        if plan.prediction is None:
            return 1.0
        micro = self.pipeline.micro
        loads = plan.prediction.loads
        samples = dict.fromkeys(plan.peers, 0)
        for route in plan.routes:
            for device in route.devices:
                samples[device] += route.share
        known = {p: loads[p].compute_s / samples[p] * micro for p in plan.peers if p in loads and samples[p]}
        return known.get(me) or sum(known.values()) / max(1, len(known)) or 1.0

    def rooms(self, count: int) -> dict[int, int]:
        """Local stage → its limit of micro-batches in flight: all under ``"gpipe"``, otherwise that of 1F1B for each
        pipeline replica that includes this peer."""
        if self.plan.schedule == "gpipe":
            return dict.fromkeys(self.pipeline.stages, count)
        depth = len(self._pools)
        me = self.world.me
        return {
            k: sum(route.segments[k].device == me for route in self.plan.routes) * min(count, depth - k)
            for k in self.pipeline.stages
        }

    def samples(self, t: int, route: str | None = None) -> Sequence[int]:
        """The global batch of step `t`."""
        loaded = self.pipeline.loaded
        job = self.pipeline.job
        if loaded is None:
            return range(job.batch.size)
        return samples_of(loaded.corpus.train, job.run.seed, t, size=job.batch.size)


kind = "worker"
strategy = FlowExecutor
