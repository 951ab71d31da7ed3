"""Carries out a `LaunchSpec`: sets up this process, prepares the run, and supervises its workers to the summary."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import ExitStack, nullcontext
from dataclasses import replace

from shoal.club.lending.folder import loans_folder
from shoal.launcher.events import Emit, phase
from shoal.launcher.internal import managers
from shoal.launcher.relay_consent import with_consent
from shoal.launcher.spec import (
    Elastic,
    FinetuneSource,
    JobSource,
    JoinSource,
    LaunchSpec,
    Local,
    Managed,
    PretrainSource,
    Simulation,
)
from shoal.launcher.startup import fork_server, restrict_devices
from shoal.processes import preloading
from shoal.processes.external.ranks import place
from shoal.utils import system
from shoal.utils.files import job_file_of
from shoal.utils.waiting import LOADING


def launch(spec: LaunchSpec, emit: Emit) -> int:
    """Run `spec` to its end, and return the exit status. A signal saves a checkpoint and stops the run.

    Call it in the main thread. Workers start sooner, and share this process's memory, if torch is not yet imported.

    Raises:
        UserError: the run cannot start.
    """
    restrict_devices(spec.resources)
    rank = place() if isinstance(spec.placement, Local | Managed) else None
    if isinstance(spec.placement, Managed):
        managers.check_available(rank)
        if rank is None:
            return managers.launch_on(spec, emit)
    has_borrowed = os.path.isdir(loans_folder())  # reading the loans needs torch, which the fork server loads
    if not has_borrowed:
        spec = _with_relay_consent(spec, emit, has_borrowed=False)
    with ExitStack() as stack:
        server = None
        if rank is None and not isinstance(spec.placement, Simulation):
            server = stack.enter_context(fork_server(phase(emit, LOADING), _preloaded_modules(spec)))
        is_announced = rank is None and server is None  # a fork server has loaded torch already
        with phase(emit, LOADING) if is_announced else nullcontext():
            from shoal.core import resolution
            from shoal.launcher.internal import fixed, resources

        resources.check_device(spec.resources)
        if has_borrowed:
            spec = _with_relay_consent(spec, emit, has_borrowed=True)
        if isinstance(source := spec.source, FinetuneSource | PretrainSource):
            from shoal.launcher.internal import finetuning, pretraining

            stack.enter_context(resolution.resolving())  # planning uses the corpus and the skeleton of the choices
            chooser = finetuning if isinstance(source, FinetuneSource) else pretraining
            spec = chooser.with_chosen_job(spec, emit)
            if source.dry_run:
                return 0
        if not isinstance(spec.placement, Simulation):
            stack.enter_context(system.awake("training a model"))
        if isinstance(spec.placement, Elastic):
            from shoal.launcher.internal import elastic

            enter = elastic.join if isinstance(spec.source, JoinSource) else elastic.host
            return enter(spec, emit, server)
        if rank is not None:
            return fixed.train_as_rank(spec, emit, rank)
        return fixed.train(spec, emit, server)


def _with_relay_consent(spec: LaunchSpec, emit: Emit, *, has_borrowed: bool) -> LaunchSpec:
    if not isinstance(spec.placement, Elastic) or not _begins_run(spec):
        return spec
    asks = True
    if has_borrowed:
        from shoal.club.lending.loans import Loans

        asks = Loans().relays_in_use() is None
    return replace(spec, placement=with_consent(spec.placement, emit, resumes=spec.resume, asks=asks))


def _begins_run(spec: LaunchSpec) -> bool:
    match spec.source:
        case FinetuneSource(dry_run=dry_run) | PretrainSource(dry_run=dry_run):
            return not dry_run
        case JobSource(path=path):
            return os.path.exists(path)
        case _:
            return False


def _preloaded_modules(spec: LaunchSpec) -> Sequence[str]:
    match spec.source:
        case FinetuneSource() | PretrainSource():
            return preloading.pretrained_modules()
        case JobSource(path=path):
            return preloading.modules_for(job_file_of(path), spec.overrides)
        case JoinSource(script=str()):
            return ()
        case JoinSource(invitation=invitation):
            return preloading.modules_to_join(invitation or "")
