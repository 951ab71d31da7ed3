"""Runs one peer of a survey in the current process."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime

from shoal.analysis.probe.figures import Survey
from shoal.analysis.probe.host_facts import about_me, find_device
from shoal.analysis.probe.measure import Spec
from shoal.analysis.probe.protocol import Progress, survey
from shoal.cluster import roofline_s
from shoal.core.world import Peer, World
from shoal.runtime.worlds.fast_links import Site
from shoal.runtime.worlds.process import run_process
from shoal.runtime.worlds.rendezvous import Coordinator


def take_part(
    me: Peer, spec: Spec, tell_progress: Callable[[Progress], None], *, coordinator: Coordinator | None = None
) -> Survey | None:
    """Run the survey as peer `me`. Returns the result on the first peer, and None on the others.

    Args:
        coordinator: the rendezvous; by default taken from the environment.
    """
    device, pace = find_device(spec.kinds.get(me), spec.numbers.get(me, 0)), spec.paces.get(me)

    async def program(world: World) -> Survey | None:
        about = about_me(device)
        return await survey(world, about, spec.settings, names=spec.names, wall=_wall, tell_progress=tell_progress)

    return run_process(
        program,
        me=me,
        peers=spec.peers,
        coordinator=coordinator,
        device=device,
        site=Site(name=spec.names.get(me, ("", ""))[1]),  # GPUs of one host use NCCL, as they will in training
        threads=spec.threads,
        wait_deadline=spec.settings.patience,
        seconds=None if pace is None else (lambda work: roofline_s(work.flops, work.touched_bytes, *pace)),
    )


def _wall() -> float:
    return datetime.now(UTC).timestamp()
