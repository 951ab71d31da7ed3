"""Turns what an organiser has typed to resume an elastic run into an `Order`, which the local workers then announce."""

from __future__ import annotations

from dataclasses import replace

from shoal.core import loading
from shoal.data.shards.corpus import unrepeated_samples
from shoal.errors import UserError
from shoal.job import Job
from shoal.preparation import resumed_inputs
from shoal.preparation.pretraining.scaling import MOST_PASSES
from shoal.preparation.stored_runs import Request
from shoal.roster.credentials import NetworkFolder
from shoal.runtime.loop.settings import Order, Revision, RunPace, Timed, store, stored
from shoal.runtime.worker import RunFolder
from shoal.shared_scripts.jobs import is_shared
from shoal.utils.system import quoted

END_KEYS = frozenset({"run.steps", "run.epochs"})
KEYS = END_KEYS | {"optimizer.lr", "optimizer.clip"}
"""The keys that may change while a run trains."""


def order_of(wanted: Request) -> Order | None:
    """The order that resumes a stored elastic run as `wanted`; None if its settings stay.

    Raises:
        UserError: this machine may not change them.
    """
    assert wanted.folder is not None and wanted.stored is not None
    network = NetworkFolder(wanted.folder.root)
    job = wanted.job
    present = present_revision(wanted.folder, wanted.stored)
    order = Order(number=max(round(1000 * network.now()), present.end_order + 1, present.optimizer_order + 1))
    kept_s = present.timed and present.timed.seconds
    if not END_KEYS.isdisjoint(wanted.changed) or wanted.time_s not in (None, kept_s):
        job = loading.with_steps(job)
        if job.run.steps != present.steps or wanted.time_s != kept_s:
            order = replace(order, steps=job.run.steps, timed=_timed(job, wanted.time_s))
    if "optimizer.lr" in wanted.changed and job.optimizer.lr != present.lr:
        order.optimizer["lr"] = job.optimizer.lr
    if "optimizer.clip" in wanted.changed and job.optimizer.clip != present.clip:
        order.optimizer["clip"] = job.optimizer.clip
    if order.steps is None and not order.optimizer:
        return None
    if is_shared(job):
        raise UserError("its scripts set the end and the rate of this run", file=str(wanted.folder.root))
    network.rights.refuse_unless_organiser("change the run's settings")
    return order


def present_revision(folder: RunFolder, job: Job) -> Revision:
    """The revision of the run in `folder`, whose stored job is `job`, with any order that has yet to be announced."""
    revision = stored(Revision, folder.revision) or Revision.of(job)
    order = stored(Order, folder.order)
    return revision if order is None else revision.ordered(order, job)


def place(order: Order, folder: RunFolder, before: Job) -> None:
    """Leave `order` for the workers of the run in `folder`, whose job it changes from `before`.

    Raises:
        OSError: the folder cannot be written.
    """
    revision = stored(Revision, folder.revision)
    if revision is None:
        revision = Revision.of(before)
        store(revision, folder.revision)
    earlier = stored(Order, folder.order)
    if earlier is not None and earlier.number > revision.optimizer_order:
        order = replace(order, optimizer=earlier.optimizer | order.optimizer)
    if earlier is not None and earlier.number > revision.end_order and order.steps is None:
        order = replace(order, steps=earlier.steps, timed=earlier.timed)
    store(order, folder.order)


def start(folder: RunFolder, job: Job, wanted: Request) -> None:
    """Give a run that is first hosted its revision, with the time that is `wanted`. Errors as for `place`."""
    folder.order.unlink(missing_ok=True)
    revision = replace(Revision.of(job), pace=RunPace(step=wanted.steps_done))
    if (timed := _timed(job, wanted.time_s)) is not None:
        revision = revision.ordered(Order(number=1, steps=job.run.steps, timed=timed), job)
    store(revision, folder.revision)


def refuse_other_changes(wanted: Request, theirs: Job, where: str) -> None:
    """Raise a `UserError` for a change that no order can make to a run that is in progress with the job `theirs`."""
    assert wanted.folder is not None
    if not wanted.job.data.private and resumed_inputs.names_other_data(wanted):
        problem = f"the run is in progress {where}, with other data"
        raise wanted.job.error("data.files", problem, hint="leave it out, or start a new run without --resume")
    known = wanted.changes(theirs)
    for key, change in wanted.changes(wanted.job).items():
        if key not in KEYS and known.get(key) != change:
            problem = f"the run is in progress {where}, and only its end, rate and clipping can change meanwhile"
            hint = f"leave it as it was; or type `shoal end {quoted(str(wanted.folder.root))}`, and then change it"
            raise wanted.job.error(key, problem, hint=hint)


def _timed(job: Job, time_s: float | None) -> Timed | None:
    if time_s is None:
        return None
    most = MOST_PASSES * unrepeated_samples(loading.load_corpus(job).train) // job.batch.size
    return Timed(seconds=time_s, planned=job.run.steps, most=max(1, most))
