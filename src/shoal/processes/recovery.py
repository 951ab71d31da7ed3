"""After a GPU has run out of memory, plans the run again for less, so that it continues from its last checkpoint."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from dataclasses import dataclass, replace

from shoal.club.fitting import fitted
from shoal.cluster import Cluster
from shoal.elastic.layout import is_pooled
from shoal.errors import Notice, UserError
from shoal.preparation.checked_plans import fit_checked
from shoal.preparation.memory_settings import reopened
from shoal.preparation.prepare import Prepared, cannot_write, texts, write
from shoal.processes.messages import OUT_OF_MEMORY
from shoal.processes.processes import Ending
from shoal.roster.credentials import NetworkFolder
from shoal.utils.text import size

SHARES = (0.8, 0.95)
"""Of the memory that the failed plan needed. The next plan gets the first of these for which there is one."""
MOST_ATTEMPTS = 7
"""The last one has about a quarter of the first one's memory."""


@dataclass(frozen=True, slots=True)
class Retry:
    """The run to start next, and a line that explains it."""

    prepared: Prepared
    note: str


def retry(prepared: Prepared, ending: Ending, attempts: int) -> Retry | None:
    """None unless the last of these `attempts` has ended for lack of GPU memory, and a smaller plan exists.

    Raises:
        UserError: the run's folder cannot be written.
    """
    planned = {failure.peer: failure.planned_bytes for failure in ending.failures if failure.code == OUT_OF_MEMORY}
    if not planned or ending.signal is not None or not ending.exit_status or attempts >= MOST_ATTEMPTS:
        return None
    for share in SHARES:
        cluster = _reduced(prepared.cluster, planned, share)
        if (smaller := _replanned(prepared, cluster)) is not None:
            sizes = " and ".join(size(cluster.device(peer).memory_bytes) for peer in planned)
            note = f"the GPU of {' and '.join(planned)} ran out of memory: planning again for {sizes}"
            return Retry(_stored(smaller), note)
    return None


def _reduced(cluster: Cluster, planned: Mapping[str, float], share: float) -> Cluster:
    devices = [*cluster.devices]
    for k, device in enumerate(devices):
        if device.name in planned:
            failed_bytes = min(device.memory_bytes, planned[device.name] or device.memory_bytes)
            devices[k] = replace(device, memory_bytes=float(int(share * failed_bytes)))
    return replace(cluster, devices=tuple(devices))


def _replanned(prepared: Prepared, cluster: Cluster) -> Prepared | None:
    """The members of a pool plan for themselves. Other members keep the job that they share."""
    job = prepared.job
    row = max((row for peer in prepared.workers for row in prepared.plan.for_worker(peer).planned_rows), default=0)
    smaller = replace(prepared, cluster=cluster, resume=True)
    if prepared.open and is_pooled(job):
        return smaller
    try:
        with warnings.catch_warnings(action="ignore", category=Notice):  # the first plan has shown them
            if prepared.open:
                plan = fitted(job, prepared.plan, cluster, longest_row=row)
                return None if plan == prepared.plan else replace(smaller, plan=plan)
            fit = fit_checked(reopened(job), cluster, row_limit=row)
    except UserError:
        return None
    return replace(smaller, job=fit.job, plan=replace(fit.plan, reference=prepared.plan.reference))


def _stored(prepared: Prepared) -> Prepared:
    """Write the run to its folder. A host that has met other members looks for them first."""
    folder = prepared.folder
    try:
        with folder.claimed():
            write(folder, texts(prepared))
            if prepared.open:
                network = NetworkFolder(folder.root)
                prepared = replace(prepared, joined=prepared.joined or bool(network.former_members()))
                network.start(joined=prepared.joined)
    except OSError as error:
        raise cannot_write(error, folder.root) from error
    return prepared
