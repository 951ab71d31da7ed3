"""Starts or resumes an elastic run on this machine (`shoal host`)."""

from __future__ import annotations

import time
import warnings
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from shoal import job as jobs
from shoal.errors import Notice
from shoal.runtime.launch.credentials import NetworkFolder, refuse_twice
from shoal.runtime.launch.joining import label_of, names_here, prepare_rejoin, with_earlier_memory
from shoal.runtime.launch.manifest import pack
from shoal.runtime.launch.prepare import Prepared, prepare, read, saved
from shoal.runtime.launch.private_data import workers_of
from shoal.runtime.launch.reachability import Reach
from shoal.runtime.launch.resources import Resources
from shoal.runtime.launch.visit import register, relays_of
from shoal.transport.peering.invitation import Invitation, RunCredentials


def begin(
    job_file: Path,
    *,
    label: str | None,
    overrides: Sequence[str] = (),
    workers: int | None = None,
    runs: Path = Path("runs"),
    resume: bool = False,
    relay: Invitation | None = None,
    reach: Reach = Reach(),  # noqa: B008 - it is frozen
    resources: Resources = Resources(),  # noqa: B008 - it is frozen
) -> Prepared:
    """Prepare an elastic run that starts with this machine's workers, and the manifest for joining machines.

    Args:
        label: this machine's display name; see `names_here`.
        resume: continue the job's newest run, if there is one. Its invitations stay valid. If other members are
            training, this machine joins them and adopts their settings.
        relay: the line printed by `shoal relay` on another machine, which receives the run's secret and serves it.

    Raises:
        UserError: the input is invalid, or the job cannot run with changing membership.
    """
    job = jobs.load(job_file, overrides)
    before = saved(runs, f"{job.name}-open") if resume else None
    stored = None if before is None else NetworkFolder(before.root)
    charter = RunCredentials.new() if stored is None else stored.charter
    refuse_twice(charter.run)
    names = names_here(charter, label, workers_of(job, workers), before)
    contacts = [register(relay, charter, label_of(names[0]), stored.now if stored else time.time)] if relay else []
    if before is not None and stored is not None:
        stored.know(contacts)
        if back := prepare_rejoin(
            before, label=label, workers=workers, reach=reach, home=job.base, resources=resources
        ):
            said = f"the run is in progress elsewhere: joining it, with its settings ({back.job.run.steps:,} steps)"
            warnings.warn(said, Notice, stacklevel=2)
            return back
        resources = with_earlier_memory(resources, read(before).job, before)
    if job.cluster is not None:
        warnings.warn(
            f"{job.cluster} is not used: an elastic run trains on the machines that join", Notice, stacklevel=2
        )
    prepared = prepare(
        job_file,
        overrides=overrides,
        names=names,
        runs=runs,
        resume=resume,
        world="open",
        resources=resources,
    )
    network = NetworkFolder(prepared.folder.root).make(charter)
    pack(prepared, network.root)
    network.know(contacts)
    network.start(joined=False)
    replace(reach, relays=reach.relays or relays_of(network.contacts())).note(network.reach)
    return prepared
