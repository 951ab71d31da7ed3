"""Programs that processes of a test run; they are found by name, so they live in a module of their own."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from runtime.worker.pipelines import Steps
from shoal import cluster as clusters
from shoal.core.world import Payload, Peer, Tag, World
from shoal.job import load
from shoal.planners import planning
from shoal.runtime.worker import Outcome, RunFolder, work


@dataclass(frozen=True, slots=True)
class Train:
    """``await Train(...)(world)`` is one worker's whole run, planned where it runs."""

    job: Path
    overrides: tuple[str, ...]
    workers: int
    islands: int = 2
    folder: Path | None = None
    resume: bool = False

    async def __call__(self, world: World) -> Outcome:
        job = load(self.job, self.overrides)
        plan = planning.plan(job, clusters.local(self.workers, islands=self.islands))
        folder = None if self.folder is None else RunFolder(self.folder).make()
        return await work(world, job, plan, folder=folder, resume=self.resume)


@dataclass(frozen=True, slots=True)
class Counted(Steps):
    """Also returns how many messages of each kind the worker has sent to each other one."""

    async def __call__(self, world: World) -> Any:
        watched = Watched(world)
        values = await Steps.__call__(self, watched)  # type: ignore[arg-type]
        return values, dict(watched.sent)


class Watched:
    def __init__(self, world: World) -> None:
        self._world = world
        self.sent = Counter[tuple[str, Peer]]()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._world, name)

    async def send(self, to: Peer, tag: Tag, body: Payload, *, priority: int = 0) -> None:
        self.sent[tag.kind, to] += 1
        await self._world.send(to, tag, body, priority=priority)
