"""Starts or resumes an elastic run on this machine (`shoal host`)."""

from __future__ import annotations

import time
import warnings
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from shoal.club import known_runs, orders
from shoal.club.joining import fetch_base_model, label_of, names_here, prepare_rejoin, with_earlier_memory
from shoal.club.needs import needs_text
from shoal.club.packing import pack
from shoal.club.reachability import Reach, Relays
from shoal.club.visit import register, relays_of
from shoal.core.state.checkpoint import committed
from shoal.errors import Notice, UserError
from shoal.job.paths import absolute
from shoal.preparation import resuming
from shoal.preparation.prepare import Prepared, cannot_write, prepare, read
from shoal.preparation.private_data import workers_of
from shoal.preparation.resources import Resources
from shoal.preparation.stored_runs import Request
from shoal.roster.active_runs import active_run, refuse_twice
from shoal.roster.credentials import NetworkFolder
from shoal.runtime.loop import returns
from shoal.runtime.loop.settings import Order
from shoal.transport.peering.invitation import Contact, Invitation, RunCredentials
from shoal.utils.system import quoted

LOAN_RELAY_S = 15.0
"""How long a run waits for a `shoal relay` that its host has not named."""


def begin(
    job_file: Path | Request,
    *,
    label: str | None,
    overrides: Sequence[str] = (),
    workers: int | None = None,
    runs: Path = Path("runs"),
    resume: bool = False,
    relay: Invitation | None = None,
    loan_relays: Relays | None = None,
    reserved: bool = False,
    reach: Reach = Reach(),  # noqa: B008 - it is frozen
    resources: Resources = Resources(),  # noqa: B008 - it is frozen
) -> Prepared:
    """Prepare an elastic run that starts with this machine's workers, and the manifest for joining machines.

    Args:
        job_file: as for `prepare`.
        label: this machine's display name; see `names_here`.
        resume: continue the run that `resuming` finds, if there is one. Its invitations stay
            valid. If other members are training, this machine joins them. Changes to the end, the rate and
            the clipping then reach them as an order.
        relay: the line printed by `shoal relay` on another machine, which receives the run's secret and serves it.
        loan_relays: those of the host's loans. A run that invites lent machines uses them if it has no other way in.
        reserved: in a new run, only this machine and those that it names may invite and expel.

    Raises:
        UserError: the input is invalid, or the job cannot run with changing membership.
    """
    wanted = job_file
    if not isinstance(wanted, Request):
        wanted = resuming.request(wanted, overrides, runs=runs, world="open", resume=resume)
    job = wanted.job
    before = None if wanted.moves else wanted.folder
    stored = None if before is None else NetworkFolder(before.root)
    if stored is not None and not stored.root.is_dir():  # it was interrupted while it was being prepared
        stored = None
    charter = RunCredentials.new() if stored is None else stored.charter
    refuse_twice(charter.run)
    is_resumed = stored is not None and wanted.stored is not None
    order = orders.order_of(wanted) if is_resumed else None
    if stored is not None and wanted.from_step is not None:
        stored.rights.refuse_unless_organiser("take the run back")
    workers = workers_of(job, workers)
    names = names_here(charter, label, workers, before)
    reach = reach.settled(stored.reach if stored else None, probe=True)
    contacts: list[Contact] = []
    now = stored.now if stored else time.time
    borrows = not job.data.private and not (stored and stored.came_with)
    if relay:
        contacts.append(register(relay, charter, label_of(names[0]), now))
    elif loan_relays is not None and borrows and not reach.relays and reach.address is None:
        warnings.warn("this run uses the relay that was given to `shoal borrow`", Notice, stacklevel=2)
        reach = replace(reach, relays=loan_relays.urls)
        if loan_relays.line is not None:
            try:
                contacts.append(register(loan_relays.line, charter, label_of(names[0]), now, LOAN_RELAY_S))
            except UserError as error:
                warnings.warn(f"continuing without it: {error.problem}", Notice, stacklevel=2)
    if before is not None and stored is not None:
        stored.know(contacts)
        if rejoined := _join_members(wanted, label=label, workers=workers, reach=reach, resources=resources):
            _place(order, wanted)
            if wanted.from_step is not None:
                returns.order(rejoined.folder, wanted.from_step)
            return rejoined
        reach.await_port()
        fetch_base_model(job)
        resources = with_earlier_memory(resources, read(before).job, before)
    elif wanted.moves:
        fetch_base_model(job)
    if job.cluster is not None:
        warnings.warn(
            f"{job.cluster} is not used: an elastic run trains on the machines that join", Notice, stacklevel=2
        )
    prepared = prepare(wanted, names=names, workers=workers, runs=runs, world="open", resources=resources)
    try:
        network = NetworkFolder(prepared.folder.root).make(charter)
        if reserved and stored is None:
            network.rights.appoint(())
        if not is_resumed:
            orders.start(prepared.folder, prepared.job, wanted)
        _place(order, wanted)
        pack(prepared, network.root)
        network.note_needs(needs_text(prepared.job, prepared.plan))
        network.know(contacts)
        network.start(joined=False)
        replace(reach, relays=reach.relays or relays_of(network.contacts())).note(network.reach)
    except OSError as error:
        raise cannot_write(error, prepared.folder.root) from error
    known_runs.remember(prepared.folder)
    return prepared


def hand_over(wanted: Request) -> Path | None:
    """Give what is `wanted` to this machine's workers, if they are in that run and it changes the settings.

    Returns:
        Their run folder; None if there is nothing to hand over, or nobody to take it.

    Raises:
        UserError: the run cannot change in that way while it is in progress.
    """
    folder = wanted.folder
    if folder is None or wanted.stored is None or wanted.moves or not NetworkFolder(folder.root).root.is_dir():
        return None
    active = active_run(NetworkFolder(folder.root).charter.run)
    if active is None or active.folder != folder.root.resolve():
        return None
    if wanted.from_step is not None:
        hint = "type `shoal leave`, and repeat this command; the other members then go back too"
        raise UserError("this machine is training the run", key="--from-step", value=wanted.from_step, hint=hint)
    orders.refuse_other_changes(wanted, wanted.stored, "here")
    if (order := orders.order_of(wanted)) is None:
        return None
    if max(committed(folder.checkpoints), default=0) >= wanted.stored.run.steps:
        hint = f"type `shoal end {quoted(str(folder.root))}`, and then repeat this command"
        raise UserError("the run has finished, and is being served", file=str(folder.root), hint=hint)
    _place(order, wanted)
    return folder.root


def _place(order: Order | None, wanted: Request) -> None:
    """Leave `order` in the resumed run, with a record of what its user has given."""
    if order is None:
        return
    assert wanted.folder is not None and wanted.stored is not None
    try:
        orders.place(order, wanted.folder, wanted.stored)
        wanted.given.write(wanted.folder.given)
    except OSError as error:
        raise cannot_write(error, wanted.folder.root) from error


def _join_members(
    wanted: Request, *, label: str | None, workers: int | None, reach: Reach, resources: Resources
) -> Prepared | None:
    """Rejoin the resumed run if it is in progress elsewhere, with the private data that the job names."""
    job = wanted.job
    assert wanted.folder is not None
    settings: dict[str, object] = {"run.serve": job.run.serve}
    if job.data.private:
        settings["data.validation"] = job.data.validation and absolute(job.data.validation, job.base)
    if "data.min_members" in wanted.changed and job.data.private:
        settings["data.min_members"] = job.data.min_members
    rejoined = prepare_rejoin(
        wanted.folder,
        label=label,
        workers=workers,
        reach=reach,
        home=job.base,
        resources=resources,
        data=job.data.files if job.data.private else (),
        settings=settings,
    )
    if rejoined is None:
        return None
    orders.refuse_other_changes(wanted, rejoined.job, "elsewhere")
    warnings.warn("the run is in progress elsewhere: joining it", Notice, stacklevel=3)
    return rejoined
