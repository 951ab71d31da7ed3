"""An open run begins on this machine, and others are invited."""

from __future__ import annotations

import time
import warnings
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from shoal import job as jobs
from shoal.errors import Notice
from shoal.runtime.launch.credentials import Network, refuse_twice
from shoal.runtime.launch.joining import come_back, label_of, names_here
from shoal.runtime.launch.manifest import pack
from shoal.runtime.launch.prepare import Prepared, prepare, saved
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
    """Prepare an open run that begins with the workers of this machine, and what newcomers are given of it.

    Args:
        label: what a person calls this machine; see `names_here`.
        resume: go on with the newest one of this job, if there is one. Its invitations hold as before. If other members
            are training, this machine joins them and takes their settings.
        relay: what `shoal relay` has printed on another machine. It is told this run's secret, and serves the run.

    Raises:
        UserError: something a person wrote cannot be used, or nobody could join such a run.
    """
    job = jobs.load(job_file, overrides)
    before = saved(runs, f"{job.name}-open") if resume else None
    stored = None if before is None else Network(before.root)
    charter = RunCredentials.new() if stored is None else stored.charter
    refuse_twice(charter.run)
    names = names_here(charter, label, workers, before)
    contacts = [register(relay, charter, label_of(names[0]), stored.now if stored else time.time)] if relay else []
    if before is not None and stored is not None:
        stored.know(contacts)
        if back := come_back(before, label=label, workers=workers, reach=reach, home=job.base, resources=resources):
            said = f"the run is in progress elsewhere: joining it, with its settings ({back.job.run.steps:,} steps)"
            warnings.warn(said, Notice, stacklevel=2)
            return back
    if job.cluster is not None:
        warnings.warn(f"{job.cluster} is not used: an open run has whoever comes", Notice, stacklevel=2)
    prepared = prepare(
        job_file,
        overrides=overrides,
        names=names,
        runs=runs,
        resume=resume,
        world="open",
        resources=resources,
    )
    network = Network(prepared.folder.root).make(charter)
    pack(prepared, network.root)
    network.know(contacts)
    network.start(joined=False)
    replace(reach, relays=reach.relays or relays_of(network.contacts())).note(network.reach)
    return prepared
