"""One worker's process from the inside: its world, its logs, and what it says at the end.

Shared by the workers that Shoal's launcher starts (`shoal.launch.child`) and those that torchrun, Slurm or the like
start (`shoal.launch.torchrun`).
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Coroutine, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, nullcontext
from typing import Any

import torch

from shoal.cluster import Cluster
from shoal.errors import Notice
from shoal.launch import heap
from shoal.launch.held import Held
from shoal.launch.logs import EventLog, span_file
from shoal.launch.prepare import Prepared
from shoal.plan import Plan
from shoal.trace import Event, Trace
from shoal.worker import Outcome, Report, work
from shoal.world import Link, World
from shoal.worlds.process import run_process
from shoal.worlds.rendezvous import Coordinator
from shoal.worlds.settings import WorldSettings

START_SECONDS, SECONDS_PER_WORKER = 60.0, 10.0
"""How long the workers wait for one another at the start. Many of them on few cores take long to import torch; where
a launcher watches them, one that fails to start is noticed at once all the same."""


def run_session(
    prepared: Prepared,
    peer: str,
    *,
    coordinator: Coordinator,
    device: torch.device,
    tell: Callable[[Report], None],
    should_stop: Callable[[], bool],
    paced: bool = False,
) -> Outcome:
    """Be `peer` until the run ends, and leave its events and spans in the run's folder.

    Args:
        coordinator: its attempt is the same for all peers, and for no other session of the folder.
        paced: computations take the time of the peer's device in the cluster file.

    Raises:
        ShoalError: what the worker or its world raised.
    """
    mine = prepared.cluster.device(peer)
    with logged(prepared, peer, coordinator.attempt, device) as trace, within_plan(prepared.plan, peer, device):
        return run_process(
            program(prepared, tell=tell, should_stop=should_stop),
            WorldSettings.of(prepared.job),
            me=peer,
            peers=prepared.plan.peers,
            coordinator=coordinator,
            device=device,
            digest=prepared.plan.digest(),
            trace=trace,
            start_deadline=max(START_SECONDS, SECONDS_PER_WORKER * len(prepared.plan.peers)),
            links=_predicted(prepared.cluster, peer),
            seconds=(lambda work: mine.seconds(work.flops, work.touched_bytes)) if paced else None,
        )


def within_plan(plan: Plan, peer: str, device: torch.device) -> AbstractContextManager[object]:
    """Keeps the heap of a CPU worker within the memory that `plan` predicts for it."""
    load = plan.prediction.loads.get(peer) if plan.prediction is not None and plan.pipelined else None
    budget = plan.costs.memory_of(peer) if load is None else load.memory_bytes
    return heap.within(budget) if device.type == "cpu" else nullcontext()


def program(
    prepared: Prepared, *, tell: Callable[[Report], None], should_stop: Callable[[], bool]
) -> Callable[[World], Coroutine[Any, Any, Outcome]]:
    """What a worker does in its world."""

    async def live(world: World) -> Outcome:
        return await work(
            world,
            prepared.job,
            prepared.plan,
            folder=prepared.folder,
            resume=prepared.resume,
            tell=tell,
            should_stop=should_stop,
        )

    return live


@contextmanager
def logged(
    prepared: Prepared,
    peer: str,
    session: str,
    device: torch.device,
    *,
    also: Callable[[Event], None] = lambda event: None,
) -> Iterator[Trace]:
    """What is traced while this is entered is left in the run's folder.

    Args:
        session: its name in the folder's logs.
        device: where the worker computes.
        also: told of each event, too.
    """
    warnings.simplefilter("ignore", Notice)  # who planned the run has said it
    folder = prepared.folder
    log, held = EventLog(folder.events(peer), session=session), Held(device)

    def note(event: Event) -> None:
        log(event)
        also(event)
        if news := held(event):
            log(news)

    trace = Trace(on_event=note)
    with closing(log), span_file(folder.spans(peer), trace):
        yield trace
        if news := held.news():
            log(news)


def _predicted(cluster: Cluster, peer: str) -> dict[str, Link]:
    """What the cluster file says of the ways from `peer` to the others, until something has been measured."""
    ways = {other: cluster.link(peer, other) for other in cluster.peers if other != peer}
    return {other: Link(way.latency_s, way.bandwidth_bytes_per_s) for other, way in ways.items()}
