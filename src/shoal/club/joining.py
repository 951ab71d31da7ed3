"""Joins an elastic run: the launcher connects to a member, downloads what it needs and creates the run folder.

The workers then connect on their own, as members. A returning machine reuses its folder, member name and newest
checkpoint: it joins the members that it finds, or continues alone until one appears.
"""

from __future__ import annotations

import json
import socket
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from shoal import cluster as clusters
from shoal.club import known_runs, manifest, packing
from shoal.club.fitting import fitted, helpful_gpus
from shoal.club.reachability import Reach
from shoal.club.run_download import DownloadedRun, DownloadProgress
from shoal.club.visit import GuestConnection, JoinResult, OnReply, UnreachableError, relays_of, replying
from shoal.core import inputs, loading, resolution
from shoal.core.plan import Plan
from shoal.devices.hardware import gpus
from shoal.elastic.layout import is_pooled
from shoal.errors import UserError
from shoal.job import Job, published
from shoal.job.model import PRETRAINED
from shoal.job.paths import DATA_KEYS, MODEL_KEYS, absolute, paths_of, value_of
from shoal.models.partial import Copy, complete, if_partial
from shoal.preparation import consent, private_data, relocation, rereading, resumed_inputs
from shoal.preparation.devices import warn_of_unusable_gpus
from shoal.preparation.gpu_choice import earlier_gpus
from shoal.preparation.precision import check_precision
from shoal.preparation.prepare import Prepared, cannot_write, read, texts, write
from shoal.preparation.resources import Resources, offered
from shoal.preparation.slots import here, numbered, on_this_machine, with_threads, within_free_memory
from shoal.preparation.stored_runs import run_name
from shoal.roster.active_runs import refuse_twice
from shoal.roster.credentials import NetworkFolder
from shoal.runtime.loop.resume_checks import refuse_to_resume
from shoal.runtime.worker import RunFolder
from shoal.transport.peering.address import MOST_PLACES, Address
from shoal.transport.peering.invitation import Contact, Invitation, RunCredentials
from shoal.transport.peering.keys import key_part, machine_secret, peer_name, public_key, worker_secret
from shoal.utils import system
from shoal.utils.system import quoted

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
    earlier_peers = clusters.load(before.cluster).peers if before is not None and before.cluster.is_file() else ()
    label = label or (label_of(earlier_peers[0]) if earlier_peers else this_machine())
    machine = machine_secret()
    count = workers or len(earlier_peers) or len(gpus()) or 1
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
    progress: DownloadProgress,
    workers: int | None = None,
    resources: Resources = Resources(),  # noqa: B008 - it is frozen
    data: Sequence[str] = (),
    reach: Reach | None = None,
    on_reply: OnReply | None = None,
    check: Callable[[Job], None] = lambda job: None,
) -> JoinResult:
    """Connect as a guest and download the run. Arguments and errors as for `GuestConnection` and its `take`."""

    async def go() -> JoinResult:
        async with GuestConnection(invitation, label, reach=reach, reply=replying(invitation, on_reply)) as guest:
            gpu_names: tuple[str, ...] = ()

            @resolution.resolving()  # each card is planned with the same corpus and model
            def fit(job: Job, plan: Plan) -> Plan:
                nonlocal gpu_names
                check(job)
                asked = private_data.workers_of(job, workers)
                gpu_names = helpful_gpus(job, plan, asked, resources)
                names = names_here(guest.charter, label, len(gpu_names) or asked)
                return fitted(job, plan, resources.cluster(here(names, gpu_names)))

            result = await guest.take(home, allowed, progress, fit=fit, data=absolute(data, home), new_data=True)
            return replace(result, gpus=gpu_names)

    refuse_twice(invitation.admits.run)
    warn_of_unusable_gpus()  # before the download
    try:
        with system.runner() as runner:
            return runner.run(go())
    except RuntimeError as error:
        # Closing the loop starts a thread, which fails if this machine was just found to lack memory.
        if isinstance(error.__context__, UserError):
            raise error.__context__ from None
        raise


def prepare_joined(
    result: JoinResult,
    *,
    label: str,
    workers: int | None,
    runs: Path,
    reach: Reach,
    resources: Resources = Resources(),  # noqa: B008 - it is frozen
    settings: Mapping[str, Any] | None = None,
) -> Prepared:
    """Create the run folder for workers that join a run in progress.

    Args:
        settings: values of job keys that each member chooses for itself, such as ``run.serve``.
    """
    downloaded = result.taken
    job = _with_settings(downloaded.job, settings)
    names = names_here(result.charter, label, len(result.gpus) or private_data.workers_of(job, workers))
    try:
        folder = RunFolder.fresh(runs, run_name(job.name, "open"))
        network = NetworkFolder(folder.root).make(result.charter)
        network.know(result.contacts)
        network.note_invitation(result.came_with)
        network.note_clock(result.clock_offset)
    except OSError as error:
        raise cannot_write(error, runs) from error
    return _started(_prepare_local(job, downloaded.plan, folder, names, resources, result.gpus), reach, downloaded)


def prepare_rejoin(
    folder: RunFolder,
    *,
    label: str | None = None,
    workers: int | None = None,
    reach: Reach = Reach(),  # noqa: B008 - it is frozen
    resources: Resources = Resources(),  # noqa: B008 - it is frozen
    home: Path,
    allowed: Collection[str] = (),
    progress: DownloadProgress = lambda done, total, label: None,
    data: Sequence[str] = (),
    settings: Mapping[str, Any] | None = None,
    invitation: Invitation | None = None,
    on_reply: OnReply | None = None,
) -> Prepared | None:
    """Look for the members of the run in `folder` and prepare to rejoin them. None if no member answers.

    If they have resumed the run with other settings, adopt those, unless they protect private data less. Files that
    this machine has lost are downloaded again. Arguments as for `names_here`, `download_run` and `prepare_joined`.

    Args:
        data: private files, which replace those that this member has used so far.
        invitation: to the same run. It names further members and, with `data`, accepts the run's current settings.

    Raises:
        UserError: this machine was expelled or is already in the run, or as for `download_run`.
    """
    network = NetworkFolder(folder.root)
    charter = network.charter
    refuse_twice(charter.run)
    stored = _stored_run(folder, absolute(data, home), settings, allowed)
    own_files = absolute(stored.job.data.files, stored.job.base) if stored.job.data.private else ()
    names = names_here(charter, label, private_data.workers_of(stored.job, workers), folder)
    gpu_names = earlier_gpus(stored.cluster, len(names))
    own_keys = {key_part(name) for name in names}
    contacts = _merged(invitation.contacts if invitation else (), network.contacts())
    contacts = [contact for contact in contacts if key_part(contact.peer) not in own_keys]
    if not contacts:
        return None
    has_files = _has_files(stored)
    reach = reach.settled(network.reach)

    async def visit() -> JoinResult | None:
        patience = None if invitation else RETURN_S
        async with GuestConnection(
            None,
            label_of(names[0]),
            charter=charter,
            contacts=contacts,
            patience=patience,
            reach=reach,
            reply=replying(invitation, on_reply),
        ) as guest:
            catalogue = await guest.catalogue()
            guest.check_path(stored.job)
            network.know(guest.contacts)
            network.note_clock(guest.clock_offset)
            if has_files and catalogue == manifest.shelf(network.root)[1]:
                return None
            fit = partial(fitted, cluster=resources.cluster(here(names, gpu_names)))
            trusted = {*allowed, *consent.callables_in(stored.job)}
            modules = stored.job.base if stored.job.base.is_dir() else home
            return await guest.take(modules, trusted, progress, fit=fit, data=own_files)

    try:
        with system.runner() as runner:
            result = runner.run(visit())
    except UnreachableError:
        if invitation is not None:
            raise
        return None
    except OSError as error:
        raise cannot_write(error, folder.root) from error
    if result is None:
        resumed_inputs.note_changed_data(stored.job, folder)
        prepared = _prepare_local(stored.job, stored.plan, folder, names, resources, gpu_names)
        return _started(replace(prepared, resume=True), reach)
    rereading.refuse_earlier_data(folder, json.loads(result.taken.manifest)["corpus"])
    if invitation is None or not data:
        private_data.refuse_less_privacy(stored.job, result.taken.job)
    job = _with_settings(_updated(stored.job, result.taken), settings)
    try:
        refuse_to_resume(folder.checkpoints, job, if_finished=None)
    except UserError:  # the members have started the run over, with other settings
        return prepare_joined(
            replace(result, came_with=network.came_with, gpus=gpu_names),
            label=label_of(names[0]),
            workers=len(names),
            runs=folder.root.resolve().parents[1],
            reach=reach,
            resources=resources,
            settings=settings,
        )
    resumed_inputs.note_changed_data(job, folder)
    prepared = _prepare_local(job, result.taken.plan, folder, names, resources, gpu_names)
    return _started(replace(prepared, resume=True), reach, result.taken)


def prepare_alone(
    folder: RunFolder,
    *,
    label: str | None,
    workers: int | None,
    reach: Reach,
    resources: Resources = Resources(),  # noqa: B008 - it is frozen
    data: Sequence[str] = (),
    settings: Mapping[str, Any] | None = None,
    allowed: Collection[str] = (),
) -> Prepared:
    """Prepare to continue from the newest checkpoint in `folder`. The workers keep looking for known members.

    Arguments as for `prepare_rejoin`; `data` is relative to the working folder.

    Raises:
        UserError: the run is finished, or needs files that only its members have.
    """
    network = NetworkFolder(folder.root)
    charter = network.charter
    stored = _stored_run(folder, absolute(data, Path.cwd()), settings, allowed)
    names = names_here(charter, label, private_data.workers_of(stored.job, workers), folder)
    hint = f"type `shoal export {quoted(str(folder.root))}`, or add --serve to give the model to late members"
    refuse_to_resume(folder.checkpoints, stored.job, if_finished=hint)
    fetch_base_model(stored.job)
    resumed_inputs.note_changed_data(stored.job, folder)
    gpu_names = earlier_gpus(stored.cluster, len(names))
    prepared = _prepare_local(stored.job, stored.plan, folder, names, resources, gpu_names)
    return _started(replace(prepared, joined=False, resume=True), reach)


def _with_settings(job: Job, settings: Mapping[str, Any] | None) -> Job:
    if settings and "data.min_members" in settings and not job.data.private:
        raise UserError("only a run with private data waits for members", key="--min-members", hint="leave it out")
    return job.with_values(settings or {})


def _stored_run(
    folder: RunFolder, files: Sequence[str], settings: Mapping[str, Any] | None, allowed: Collection[str]
) -> Prepared:
    """The run in `folder`, with `files` as this member's private data if there are any. That data is checked."""
    stored = read(folder)
    job = stored.job
    relocation.check_base_model(job, folder)
    rereading.update(job, folder)
    job = consent.with_allowed_rewards(job, {*allowed, *consent.callables_in(job)}, job.base)
    is_new = bool(files) and not (job.data.private and list(files) == absolute(job.data.files, job.base))
    if is_new:
        job = private_data.with_files(job, files)
    elif job.data.private and not files:
        resumed_inputs.refuse_replaced_private_data(job, folder)
    job = _with_settings(job, settings)
    if job.data.private and not _is_lost(job, "data.tokenizer"):
        private_data.own_terms(job)
        if is_new:
            private_data.refuse_mostly_dropped(job)
    return replace(stored, job=job)


def _is_lost(job: Job, key: str) -> bool:
    """Whether `key` names a download that is gone."""
    paths = [job.base / path for path in paths_of(job, key)]
    return any(relocation.is_received(path) and not path.exists() for path in paths)


def _lost_download(job: Job) -> str | None:
    """The key of a download that is gone and that the run has no copy of."""
    keys = [key for key in (*MODEL_KEYS, *DATA_KEYS) if key != "data.files" or not inputs.reads_copy(job)]
    return next((key for key in keys if _is_lost(job, key)), None)


def _partial_model(job: Job) -> Copy | None:
    """A joined member's copy of the base model, if it lacks weights that its workers would not fetch themselves."""
    if job.model.pretrained is None or (is_pooled(job) and job.model.factory == PRETRAINED):
        return None
    folder = published.model_folder(job)
    listed = if_partial(folder)
    return None if listed is None else Copy(folder, listed)


def _has_files(stored: Prepared) -> bool:
    """Whether this machine can train and serve the run without downloading it again."""
    if _lost_download(stored.job) or _partial_model(stored.job):
        return False
    try:
        packing.renew(stored, NetworkFolder(stored.folder.root).root)
    except UserError, OSError:
        return False
    return True


def fetch_base_model(job: Job) -> None:
    """Without other members, get what the cache has lost from the Hugging Face cache or the Hub.

    Raises:
        UserError: only the members have it.
    """
    hint = "join again while another member is in the run, which supplies it"
    if key := _lost_download(job):
        raise UserError("this download is no longer in the cache", key=key, value=value_of(job, key), hint=hint)
    if (copy := _partial_model(job)) is not None:
        try:
            complete(copy.folder, copy.everything)
        except UserError as error:
            raise UserError(error.problem, file=error.file, hint=hint) from error


def _merged(*lists: Sequence[Contact]) -> list[Contact]:
    """Each peer once, with all of its endpoints: either list may be out of date."""
    merged = dict[str, Contact]()
    for contact in (contact for contacts in lists for contact in contacts):
        first = merged.setdefault(key_part(contact.peer), contact)
        with suppress(ValueError):  # an invalid address is reported when it is dialled
            known = Address.read(first.address)
            other = Address.read(contact.address)
            places = [*dict.fromkeys((*known.places, *other.places))]
            address = replace(known, places=tuple(places[:MOST_PLACES]), relay=known.relay or other.relay)
            merged[key_part(contact.peer)] = Contact(peer=first.peer, address=str(address))
    return [*merged.values()]


def _updated(own: Job, downloaded: DownloadedRun) -> Job:
    """The members' job, with the user's own files where this machine has the run's model or data."""
    keys = ["folder", "run.threads"]
    for key in MODEL_KEYS:
        path = value_of(own, key)
        if path and value_of(downloaded.job, key) and not relocation.is_received(own.base / path):
            keys.append(key)
    if own.data.private:
        keys += ["data.files", "data.validation"]
    with suppress(UserError):
        corpus = private_data.own_terms(own) if own.data.private else loading.load_corpus(own).digest()
        if json.loads(downloaded.manifest)["corpus"] == corpus:
            values = {key: value_of(own, key) for key in (*keys, *DATA_KEYS)}
            return downloaded.job.with_values(values).with_inputs(own.inputs)
    return downloaded.job.with_values({key: value_of(own, key) for key in keys})


def with_earlier_memory(resources: Resources, job: Job, folder: RunFolder) -> Resources:
    """A machine that returns to a pooled run offers what is free of its last offer, unless its user names an amount."""
    if resources.memory_bytes is None and is_pooled(job) and folder.cluster.is_file():
        earlier = within_free_memory(clusters.load(folder.cluster))
        return replace(resources, memory_bytes=earlier.devices[0].memory_bytes)
    return resources


def _prepare_local(
    job: Job, plan: Plan, folder: RunFolder, names: Sequence[str], resources: Resources, gpu_names: Sequence[str]
) -> Prepared:
    resources = with_earlier_memory(resources, job, folder)
    slots = on_this_machine(len(names), gpu_names)
    cluster = resources.cluster(here(names, gpu_names))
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


def _started(prepared: Prepared, reach: Reach, downloaded: DownloadedRun | None = None) -> Prepared:
    """Write the run, its inputs and what it serves to its folder. `downloaded` is what has just been downloaded."""
    folder = prepared.folder
    network = NetworkFolder(folder.root)
    try:
        with folder.claimed():
            if downloaded is None:
                packing.renew(prepared, network.root)
            skeleton = manifest.skeleton_in(downloaded.manifest if downloaded else manifest.stored_in(network.root))
            prepared = replace(prepared, job=relocation.store(prepared.job, folder, "open", skeleton=skeleton))
            if downloaded is not None:
                manifest.keep(network.root, downloaded.manifest, downloaded.held, downloaded.downloaded_bytes)
            write(folder, texts(prepared))
            network.start(joined=prepared.joined)
            replace(reach, relays=(*reach.relays, *relays_of(network.contacts()))).note(network.reach)
    except OSError as error:
        raise cannot_write(error, folder.root) from error
    known_runs.remember(folder)
    reach.settled(network.reach).await_port()
    return prepared
