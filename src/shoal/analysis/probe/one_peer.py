"""Runs one peer of a survey in the current process."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from shoal.analysis.probe.describe import to_cluster
from shoal.analysis.probe.figures import Survey
from shoal.analysis.probe.host_facts import about_me, find_device
from shoal.analysis.probe.measure import Spec
from shoal.analysis.probe.messages import hear, tell
from shoal.analysis.probe.pairs import TRANSPORT
from shoal.analysis.probe.ping import wall_clock
from shoal.analysis.probe.protocol import Progress, survey
from shoal.cluster import roofline_s
from shoal.core.world import Peer, World
from shoal.worlds.fast_links import Site, site_in
from shoal.worlds.process import run_process
from shoal.worlds.rendezvous import Coordinator, from_environment

SITE = "probe-site"


def take_part(
    me: Peer, spec: Spec, tell_progress: Callable[[Progress], None], *, coordinator: Coordinator | None = None
) -> Survey | None:
    """Run the survey as peer `me`. Returns the result on the first peer, and None on the others.

    Links are measured on the path that training will take. Which hosts may share a process group is known only after
    a first survey, so if there are any, a second one follows.

    Args:
        coordinator: the rendezvous; by default taken from the environment.
    """
    device, pace = find_device(spec.kinds.get(me), spec.numbers.get(me, 0)), spec.paces.get(me)

    async def program(world: World) -> tuple[Survey | None, str]:
        about = about_me(device)
        found = await survey(
            world, about, spec.settings, names=spec.names, wall=wall_clock, tell_progress=tell_progress
        )
        if found is None:
            return None, (await hear(world, world.peers[0], SITE, 0, within=spec.settings.patience))["site"]
        sites = _sites_across_hosts(found, spec) or [""] * len(world.peers)
        for peer, site in zip(world.peers[1:], sites[1:], strict=True):
            await tell(world, peer, SITE, 0, {"site": site})
        return found, sites[0]

    run = partial(
        run_process,
        program,
        me=me,
        peers=spec.peers,
        device=device,
        transport=TRANSPORT,
        threads=spec.threads,
        wait_deadline=spec.settings.patience,
        seconds=None if pace is None else (lambda work: roofline_s(work.flops, work.touched_bytes, *pace)),
    )
    host = Site(name=spec.names[me][1] if me in spec.names else "", gloo=spec.fast_links == "always")
    found, site = run(coordinator=coordinator, site=None if spec.fast_links == "never" else host)
    if site:
        first = coordinator or from_environment()
        again = replace(first, attempt=f"{first.attempt}/fast")
        found, _ = run(coordinator=again, site=replace(host, name=site, trusted=True))
    return found


def _sites_across_hosts(found: Survey, spec: Spec) -> list[str]:
    """The name of each peer's site, if devices of different hosts would form a fast group; otherwise none."""
    kinds = {"auto": ("cuda",), "always": ("cuda", "cpu")}.get(spec.fast_links, ())
    devices = {name: facts for name, facts in found.devices.items() if facts.kind in kinds}
    if spec.paces or len({facts.host for facts in devices.values()}) < 2:  # a lab's hosts never form one
        return []
    cluster = to_cluster(found)
    sites = {name: site_in(cluster, name, gloo=False, trusted=True).name for name in found.devices}
    places = {(sites[name], facts.kind, facts.host) for name, facts in devices.items()}
    return [*sites.values()] if len({place[:2] for place in places}) < len(places) else []
