"""Starts a `ProcessWorld` and runs a program in it.

Peers either start together at a rendezvous (`run_process`) or join one by one (`run_open`).
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import closing, nullcontext
from dataclasses import replace
from typing import Any, Unpack

import torch

from shoal.core.world import Link, Peer, Work
from shoal.devices.gpu import gpu_of, has_streams
from shoal.devices.hardware import kinds
from shoal.errors import UserError
from shoal.transport.peering import Links
from shoal.transport.streams import Streams
from shoal.utils import registry, system
from shoal.utils.schema import one_of
from shoal.utils.trace import Trace
from shoal.worlds.fast_links import Site
from shoal.worlds.mesh import HostLinks, Mesh
from shoal.worlds.process_world import ProcessWorld, Program
from shoal.worlds.rendezvous import Coordinator, from_environment, meet
from shoal.worlds.settings import WorldKeywords, WorldSettings


async def take_part[T](
    program: Program[T],
    settings: WorldSettings | None = None,
    *,
    links: Links,
    known: Mapping[Peer, str] | None = None,
    founder: bool = False,
    launch: str = "",
    elastic: bool = True,
    site: Site | None = None,
    device: torch.device | None = None,
    trace: Trace | None = None,
    predicted: Mapping[Peer, Link] | None = None,
    seconds: Callable[[Work], float] | None = None,
    **chosen: Unpack[WorldKeywords],
) -> T:
    """Run ``await program(world)`` as `links.me`, then close `links`. Arguments and errors as for `run_process`.

    Args:
        known: member → address, to join an elastic run in progress. If empty, this peer starts the run.
        founder: continue alone if none of them answers.
        predicted: predicted links to the others.

    Raises:
        Late: this peer was not admitted in time.
        UserError: no member answers.
    """
    device = device or torch.device("cpu")
    settings = replace(settings or WorldSettings(), **chosen)
    if isinstance(links, Mesh):
        first = links.meeting.peers
    elif known:
        first = ()
    elif isinstance(links, HostLinks):
        first = links.local.meeting.peers
    else:
        first = (links.me,)
    world = ProcessWorld(
        links,
        settings,
        first,
        elastic=elastic,
        site=site,
        founder=founder,
        launch=launch,
        device=device,
        gpu=gpu_of(device),
        trace=trace or Trace(span_limit=0, on_event=lambda event: None),
        predicted=predicted or {},
        seconds=seconds,
    )
    return await world.live(program, known or {})


def run_open[T](
    program: Program[T],
    settings: WorldSettings,
    *,
    links: Callable[[], Links],
    device: torch.device,
    host: tuple[Coordinator, Peer, Sequence[Peer]] | None = None,
    **more: Any,
) -> T:
    """Run `take_part` in a new event loop, on which `links` is called.

    Args:
        host: a store on loopback, this worker, and all workers of its machine. They connect to each other there, and
            take part as a unit.
    """

    async def live() -> T:
        if host is None:
            return await take_part(program, settings, links=links(), launch=secrets.token_hex(4), device=device, **more)
        store, me, workers = host
        with closing(await meet(store, me=me, peers=workers, deadline=settings.start_deadline)) as meeting:
            meeting.host = store.host  # whatever interface the user has chosen for other machines
            both = HostLinks(links(), Mesh(meeting, Streams(), pin=has_streams(device)))
            return await take_part(program, settings, links=both, launch=store.attempt, device=device, **more)

    return _run(live, device, settings.threads)


def run_process[T](
    program: Program[T],
    settings: WorldSettings | None = None,
    *,
    me: Peer,
    peers: Sequence[Peer],
    coordinator: Coordinator | None = None,
    device: torch.device | None = None,
    digest: str = "",
    elastic: bool = False,
    site: Site | None = None,
    trace: Trace | None = None,
    links: Mapping[Peer, Link] | None = None,
    seconds: Callable[[Work], float] | None = None,
    **chosen: Unpack[WorldKeywords],
) -> T:
    """Find the other peers, run ``await program(world)`` as peer `me`, and return its result.

    Tasks that the program has spawned are awaited before its result counts. All resources are released in every case.

    Args:
        settings: world settings; the keywords in `chosen` override them.
        peers: all peers of the run, `me` included.
        coordinator: the rendezvous; read from the environment by default. A single peer needs none.
        device: where to compute; the CPU by default.
        digest: the plan's digest; peers with different digests refuse each other.
        elastic: once all are connected, the others continue when one fails.
        site: where this peer may use fast links; None, on all peers alike, for nowhere. Not with `elastic`.
        links: predicted links to the others.
        seconds: target duration of a computation, to emulate another device; None runs at full speed.

    Raises:
        PeerLost: a peer did not come, died, fell silent or failed; names it and the step.
        BadMessage: a peer was handed another plan.
        UserError: an address, port, interface or device cannot be used.
        Exception: whatever the program or one of its tasks raised.
    """
    settings = replace(settings or WorldSettings(), **chosen)
    device = device or torch.device("cpu")
    if device.type not in kinds():
        raise UserError(
            "not a supported device kind", key="device.kind", value=device.type, hint=f"write {one_of(kinds())}"
        )
    if settings.collective == "engine" and device.type not in ("cpu", "cuda"):
        problem = f"neither Gloo nor NCCL sums on {device.type}"
        raise UserError(problem, key="run.collective", value="engine", hint='write "ring"')
    if me not in peers or len(set(peers)) != len(peers):
        raise ValueError(f"{me!r} must be one of distinct peers, got {list(peers)}")

    async def live() -> T:
        with closing(await meet(where, me=me, peers=peers, digest=digest, deadline=settings.start_deadline)) as meeting:
            transport = registry.strategy("transport", settings.transport)()
            mesh = Mesh(meeting, transport, pin=has_streams(device))
            more: dict[str, Any] = {"device": device, "trace": trace, "predicted": links, "seconds": seconds}
            return await take_part(program, settings, links=mesh, elastic=elastic, site=site, **more)

    where = coordinator or (from_environment() if len(peers) > 1 else None)
    return _run(live, device, settings.threads)


def _run[T](live: Callable[[], Coroutine[Any, Any, T]], device: torch.device, threads: int) -> T:
    gpu = gpu_of(device)
    before = torch.get_num_threads()
    torch.set_num_threads(threads)
    try:
        with nullcontext() if gpu is None else gpu.inside(), system.runner() as runner:
            return runner.run(live())
    finally:
        torch.set_num_threads(before)
