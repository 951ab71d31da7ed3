"""Joins an elastic run: the launcher connects to a member, downloads what it needs and creates the run folder.

The workers then connect on their own, as members. A returning machine reuses its folder, member name and newest
checkpoint: it joins the members that it finds, or continues alone until one appears.
"""

from __future__ import annotations

import asyncio
import json
import socket
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from shoal import cluster as clusters
from shoal.core import loading
from shoal.core.plan import Plan
from shoal.errors import UserError
from shoal.job import Job
from shoal.runtime.launch import private_data
from shoal.runtime.launch.credentials import NetworkFolder, refuse_twice
from shoal.runtime.launch.devices import warn_of_unusable_gpus
from shoal.runtime.launch.fitting import fitted
from shoal.runtime.launch.manifest import DownloadedRun, Progress, keep, shelf
from shoal.runtime.launch.precision import check_precision
from shoal.runtime.launch.prepare import Prepared, here, offered, read, texts, with_threads, write
from shoal.runtime.launch.reachability import Reach
from shoal.runtime.launch.resources import Resources
from shoal.runtime.launch.slots import numbered, on_this_machine
from shoal.runtime.launch.visit import GuestConnection, JoinResult, UnreachableError, relays_of
from shoal.runtime.worker import RunFolder
from shoal.runtime.worker.pooling import is_pooled
from shoal.runtime.worker.resume_checks import refuse_to_resume
from shoal.transport.peering.invitation import Invitation, RunCredentials
from shoal.transport.peering.keys import machine_secret, peer_name, public_key, worker_secret
from shoal.utils.devices import gpus

RETURN_S = 6.0
"""How long a returning machine looks for members before it continues alone."""


def names_here(
    charter: RunCredentials, label: str | None, workers: int | None, before: RunFolder | None = None
) -> tuple[str, ...]:
    """The peer names of this machine's workers.

    Args:
        label: this machine's display name; by default the one in `before`, or else the host name.
        workers: by default as many as in `before`, or else one per GPU, or one.
        before: the run folder, if this machine has been in the run.
    """
    had = clusters.load(before.cluster).peers if before is not None and before.cluster.is_file() else ()
    label = label or (label_of(had[0]) if had else this_machine())
    machine, count = machine_secret(), workers or len(had) or len(gpus()) or 1
    return tuple(peer_name(label, public_key(worker_secret(machine, charter.run, n))) for n in range(count))


def label_of(peer: str) -> str:
    return peer.rpartition("-")[0]


def this_machine() -> str:
    return socket.gethostname().partition(".")[0]


def download_run(
    invitation: Invitation,
    *,
    label: str,
    home: Path,
    allowed: Collection[str],
    progress: Progress,
    workers: int | None = None,
    resources: Resources = Resources(),  # noqa: B008 - it is frozen
    data: Sequence[str] = (),
) -> JoinResult:
    """Connect as a guest and download the run. Arguments and errors as for `GuestConnection` and its `take`."""

    async def go() -> JoinResult:
        async with GuestConnection(invitation, label) as guest:

            def fit(job: Job, plan: Plan) -> Plan:
                names = names_here(guest.charter, label, private_data.workers_of(job, workers))
                return fitted(job, plan, resources.cluster(here(names)))

            return await guest.take(home, allowed, progress, fit=fit, data=private_data.absolute(data, home))

    refuse_twice(invitation.admits.run)
    try:
        return asyncio.run(go())
    except RuntimeError as error:
        # Closing the loop starts a thread, which fails if this machine was just found to lack memory.
        if isinstance(error.__context__, UserError):
            raise error.__context__ from None
        raise


def prepare_joined(
    brought: JoinResult,
    *,
    label: str,
    workers: int | None,
    runs: Path,
    reach: Reach,
    resources: Resources = Resources(),  # noqa: B008 - it is frozen
) -> Prepared:
    """Create the run folder for workers that join a run in progress."""
    taken = brought.taken
    names = names_here(brought.charter, label, private_data.workers_of(taken.job, workers))
    prepared = _prepare_local(taken.job, taken.plan, RunFolder.fresh(runs, f"{taken.job.name}-open"), names, resources)
    write(prepared.folder, texts(prepared))
    network = NetworkFolder(prepared.folder.root).make(brought.charter)
    keep(network.root, taken.manifest, taken.held, taken.downloaded_bytes)
    network.know(brought.contacts)
    network.note_invitation(brought.came_with)
    network.note_clock(brought.clock_offset)
    network.start(joined=True)
    replace(reach, relays=relays_of(brought.contacts)).note(network.reach)
    return prepared


def prepare_rejoin(
    folder: RunFolder,
    *,
    label: str | None = None,
    workers: int | None = None,
    reach: Reach = Reach(),  # noqa: B008 - it is frozen
    resources: Resources = Resources(),  # noqa: B008 - it is frozen
    home: Path,
    allowed: Collection[str] = (),
    progress: Progress = lambda done, of, what: None,
    data: Sequence[str] = (),
) -> Prepared | None:
    """Look for the members of the run in `folder` and prepare to rejoin them. None if no member answers.

    If they have resumed the run with other settings, adopt those, unless they protect private data less. Arguments as
    for `names_here` and `download_run`. Private `data` replaces the files that this member has used so far.

    Raises:
        UserError: this machine was expelled or is already in the run, or as for `download_run`.
    """
    network = NetworkFolder(folder.root)
    charter = network.charter
    refuse_twice(charter.run)
    stored = _with_own_data(read(folder), private_data.absolute(data, home))
    own = private_data.absolute(stored.job.data.files, stored.job.base) if stored.job.data.private else ()
    names = names_here(charter, label, private_data.workers_of(stored.job, workers), folder)
    contacts = [contact for contact in network.contacts() if contact.peer not in names]

    async def visit() -> JoinResult | None:
        async with GuestConnection(
            None, label_of(names[0]), charter=charter, contacts=contacts, patience=RETURN_S
        ) as guest:
            same = await guest.catalogue() == shelf(network.root)[1]
            network.know(guest.contacts)
            network.note_clock(guest.clock_offset)
            fit = partial(fitted, cluster=resources.cluster(here(names)))
            return None if same else await guest.take(home, allowed, progress, fit=fit, data=own)

    if not contacts:
        return None
    try:
        brought = asyncio.run(visit())
    except UnreachableError:
        return None
    if brought is None:
        return _reopened(_prepare_local(stored.job, stored.plan, folder, names, resources), reach)
    private_data.refuse_less_privacy(stored.job, brought.taken.job)
    if (job := _updated(stored, brought.taken)) is None:
        brought, runs = replace(brought, came_with=network.came_with), folder.root.resolve().parents[1]
        return prepare_joined(
            brought, label=label_of(names[0]), workers=len(names), runs=runs, reach=reach, resources=resources
        )
    keep(network.root, brought.taken.manifest, brought.taken.held, brought.taken.downloaded_bytes)
    return _reopened(_prepare_local(job, brought.taken.plan, folder, names, resources), reach)


def prepare_alone(
    folder: RunFolder,
    *,
    label: str | None,
    workers: int | None,
    reach: Reach,
    resources: Resources = Resources(),  # noqa: B008 - it is frozen
) -> Prepared:
    """Prepare to continue from the newest checkpoint in `folder`. The workers keep looking for known members.

    Raises:
        UserError: the run is finished.
    """
    stored, names = read(folder), names_here(NetworkFolder(folder.root).charter, label, workers, folder)
    refuse_to_resume(folder.checkpoints, stored.job)
    return _reopened(replace(_prepare_local(stored.job, stored.plan, folder, names, resources), joined=False), reach)


def _with_own_data(stored: Prepared, files: Sequence[str]) -> Prepared:
    """Check a returning member's private data, and remember `files` as that data if there are any."""
    job = private_data.with_files(stored.job, files) if files else stored.job
    if job.data.private:
        private_data.own_terms(job)
    changed = replace(stored, job=job)
    if files:
        with stored.folder.claimed():
            write(stored.folder, texts(changed))
    return changed


def _updated(stored: Prepared, taken: DownloadedRun) -> Job | None:
    """The members' job with this machine's files; None if the local checkpoints are incompatible with it."""
    mine = stored.job
    corpus = private_data.own_terms(mine) if mine.data.private else loading.load_corpus(mine).digest()
    if json.loads(taken.manifest)["corpus"] == corpus:
        run = taken.job.run.model_copy(update={"threads": mine.run.threads})
        job = taken.job.model_copy(update={"folder": mine.folder, "data": mine.data, "model": mine.model, "run": run})
        with suppress(UserError):
            refuse_to_resume(stored.folder.checkpoints, job)
            return job
    return None


def with_earlier_memory(resources: Resources, job: Job, folder: RunFolder) -> Resources:
    """A machine that returns to a pooled run offers as much memory as last time, unless its user names an amount."""
    if resources.memory_bytes is None and is_pooled(job) and folder.cluster.is_file():
        return replace(resources, memory_bytes=clusters.load(folder.cluster).devices[0].memory_bytes)
    return resources


def _prepare_local(job: Job, plan: Plan, folder: RunFolder, names: tuple[str, ...], resources: Resources) -> Prepared:
    resources = with_earlier_memory(resources, job, folder)
    slots, cluster = on_this_machine(len(names)), resources.cluster(here(names))
    cluster = offered(job, cluster, resources) if is_pooled(job) else cluster
    warn_of_unusable_gpus()
    check_precision(job, cluster, slots)
    return Prepared(
        job=with_threads(resources.job(job), slots),
        cluster=cluster,
        plan=plan,
        folder=folder,
        numbers=tuple(slot.local for slot in numbered(slots, [device.kind for device in cluster.devices])),
        open=True,
        joined=True,
    )


def _reopened(prepared: Prepared, reach: Reach) -> Prepared:
    network = NetworkFolder(prepared.folder.root)
    with prepared.folder.claimed():
        write(prepared.folder, texts(prepared))
        network.start(joined=prepared.joined)
        replace(reach, relays=(*reach.relays, *relays_of(network.contacts()))).note(network.reach)
    return replace(prepared, resume=True)
