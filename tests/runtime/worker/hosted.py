"""Simulated members of an elastic run, each with a run folder of its own and a disk that can be full."""

from __future__ import annotations

import errno
import math
import os
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, cast

import pytest
import torch
from safetensors.torch import load_file

from shoal.cluster import Cluster
from shoal.core.plan import Plan
from shoal.core.state import checkpoint
from shoal.core.world import Peer, World
from shoal.elastic.layout import is_pooled
from shoal.errors import UserError
from shoal.export.export import FILE, export, newest
from shoal.job import Job
from shoal.runtime.loop.settings import Order
from shoal.runtime.loop.shard_cache import ShardCache
from shoal.runtime.worker import Outcome, Report, RunFolder, work
from shoal.simulation.virtual.faults import Fault
from shoal.simulation.virtual.simulation import Simulation


@dataclass
class Session:
    """What became of the members that were not killed, and their reports."""

    outcomes: dict[Peer, Outcome] = field(default_factory=dict)
    errors: dict[Peer, UserError] = field(default_factory=dict)
    reports: list[tuple[Peer, Report]] = field(default_factory=list)
    told_at: list[float] = field(default_factory=list)
    """The time of each report."""
    ended_at: dict[Peer, float] = field(default_factory=dict)

    def fields(self, peer: Peer, kind: str) -> list[dict[str, Any]]:
        return [report.fields for to, report in self.reports if (to, report.kind) == (peer, kind)]


class NoPrompts:
    """The mailbox that every member of a real pool has."""

    def take(self) -> None:
        return None


@dataclass
class Members:
    """The first peer of `cluster` is the host."""

    job: Job
    plan: Plan
    cluster: Cluster
    root: Path
    own_jobs: Mapping[Peer, Job] = field(default_factory=dict)
    shards: Mapping[Peer, ShardCache] = field(default_factory=dict)
    drops_steps: bool = False
    on_report: Callable[[Peer, Report], None] = lambda peer, report: None

    def run(
        self,
        first: Collection[Peer],
        *faults: Fault,
        leaves: Mapping[Peer, float] | None = None,
        serving: Collection[Peer] = (),
        hosted: bool = True,
        keep_s: float = 0.0,
        ends: Mapping[Peer, float] | None = None,
        orders: Mapping[float, Order] = {},
    ) -> Session:
        """Start or resume the run. Without `hosted` the members do not know that their folders are separate.

        Args:
            leaves, ends: when a member's user presses Ctrl-C, and types `shoal end`.
            orders: time → what the host's user then orders.
        """
        session = Session()

        async def program(world: World) -> None:
            me = world.me
            stop_s = (leaves or {}).get(me, math.inf)
            if me in session.ended_at:  # its user has started it again
                stop_s = math.inf
            options: dict[str, Any] = {"local_workers": (me,)} if hosted else {}

            def tell(report: Report) -> None:
                session.reports.append((me, report))
                session.told_at.append(world.now())
                self.on_report(me, report)

            def latest_order() -> Order | None:
                return orders.get(max((at for at in orders if at <= world.now()), default=-1))

            try:
                session.outcomes[me] = await work(
                    world,
                    self.own_jobs.get(me, self.job),
                    self.plan,
                    folder=RunFolder(self.root / me).make(),
                    resume=True,
                    cluster=self.cluster,
                    shards=self.shards.get(me),
                    tell=tell,
                    should_stop=lambda: world.now() >= stop_s,
                    serve=me in serving,
                    is_host=me == self.cluster.peers[0],
                    keep_s=keep_s,
                    ends_run=lambda: world.now() >= (ends or {}).get(me, 1e9),
                    take_order=latest_order if me == self.cluster.peers[0] else lambda: None,
                    drops_steps=self.drops_steps,
                    mailbox=cast(Any, NoPrompts()) if serving and is_pooled(self.job) else None,
                    **options,
                )
            except UserError as error:
                session.errors[me] = error
            session.ended_at[me] = world.now()

        settings = {"seed": self.job.run.seed, "threads": 1, "peer_deadline": 0.15, "wait_deadline": 20.0}
        Simulation(self.cluster, faults=faults, open=True, **cast(Any, settings)).run(program, peers=tuple(first))
        return session

    def with_job(self, job: Job) -> Members:
        return replace(self, job=job)

    def saved(self, peer: Peer) -> list[int]:
        return checkpoint.committed(self.root / peer / "checkpoints")

    def exported(self, peer: Peer) -> dict[str, torch.Tensor]:
        """The final model, from the folder of `peer` alone."""
        stored = newest(self.root / peer / "checkpoints", self.job.run.steps)
        export(self.job, stored, self.root / peer / "export")
        return {name: tensor.clone() for name, tensor in load_file(self.root / peer / "export" / FILE).items()}

    def check_exports(self, peers: Collection[Peer], expected: Mapping[str, torch.Tensor] | None = None) -> None:
        models = [self.exported(peer) for peer in peers]
        for model in models:
            torch.testing.assert_close(model, expected or models[0], rtol=0, atol=0)


def fill_disk(patch: pytest.MonkeyPatch, folder: Path, is_full: Callable[[int], bool]) -> None:
    """No file of a checkpoint can be written under `folder` while `is_full` holds for its step."""

    def check(path: Path) -> None:
        steps = [int(part.removeprefix("step-")) for part in path.parts if part.startswith("step-")]
        if path.is_relative_to(folder) and steps and is_full(steps[0]):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    save_file = checkpoint.safetensors.torch.save_file
    open_file = Path.open

    def saving(tensors: Any, path: Path, **options: Any) -> None:
        check(path)
        save_file(tensors, path, **options)

    def opening(path: Path, mode: str = "r", *arguments: Any, **options: Any) -> Any:
        if mode not in ("r", "rb"):
            check(path)
        return open_file(path, mode, *arguments, **options)

    patch.setattr(checkpoint.safetensors.torch, "save_file", saving)
    patch.setattr(Path, "open", opening)
