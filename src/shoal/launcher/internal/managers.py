"""The request that a job makes of Spark or Ray. Does not import torch."""

from __future__ import annotations

import os
import warnings

from shoal.errors import Notice, UserError
from shoal.launcher.events import Advice, Emit
from shoal.launcher.job_settings import all_overrides
from shoal.launcher.spec import JobSource, LaunchSpec, Managed, option_words
from shoal.processes.external.ranks import RankInfo
from shoal.utils import system
from shoal.utils.files import job_file_of


def check_available(rank: RankInfo | None) -> None:
    """Raise a `UserError` if this process cannot use a manager."""
    from shoal.processes.managers.protocol import STARTED_ON

    if system.IS_WINDOWS:
        raise UserError("Windows cannot start workers there", key="--on", hint="run the command on Linux, or in WSL")
    if rank is not None and STARTED_ON not in os.environ:
        hint = "run the command once, without torchrun or srun"
        raise UserError("another launcher has already started this process as a rank", key="--on", hint=hint)


def launch_on(spec: LaunchSpec, emit: Emit) -> int:
    """Run the command of `spec` once per worker through the manager, and return the run's exit status."""
    from shoal import cluster as clusters
    from shoal import job as jobs
    from shoal.preparation.slots import DEFAULT_WORKERS
    from shoal.processes.managers.driver import launch
    from shoal.processes.managers.protocol import WORKER_BYTES, ManagerRequest

    source = spec.source
    managed = spec.placement
    assert isinstance(source, JobSource) and isinstance(managed, Managed)
    workers = spec.resources.workers
    job_file = job_file_of(source.path)
    overrides = all_overrides(source.path, spec.session_overrides, steps=spec.steps, recipe=source.recipe)
    with warnings.catch_warnings(action="ignore", category=Notice):  # rank 0 shows them
        job = jobs.load(job_file, overrides)
        cluster_file = source.cluster or (None if job.cluster is None else job.base / job.cluster)
        devices = () if cluster_file is None else clusters.load(cluster_file).devices
    if devices and workers is not None:
        problem = f"the cluster {cluster_file} says how many workers there are"
        raise UserError(problem, key="--workers", value=workers, hint="leave it out")
    needs_gpus = any(device.kind != "cpu" for device in devices) or spec.resources.device not in (None, "cpu")
    request = ManagerRequest(
        manager=managed.manager,
        address=managed.address,
        workers=len(devices) or workers or DEFAULT_WORKERS,
        threads=spec.resources.threads or job.run.threads or 1,
        gpus=needs_gpus or not (devices or spec.resources.device),
        needs_gpus=needs_gpus,
        memory_bytes=max((device.memory_bytes for device in devices if device.kind == "cpu"), default=WORKER_BYTES),
    )
    options = option_words(resume=spec.resume, from_step=spec.from_step, json=managed.prints_json, steps=spec.steps)
    arguments = [*spec.typed_words(), *options]
    return launch(request, arguments, job=job, job_file=job_file, runs=spec.runs, note=lambda text: emit(Advice(text)))
