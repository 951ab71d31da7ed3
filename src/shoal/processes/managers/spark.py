"""Places the tasks on Spark, as one barrier stage of `TorchDistributor`."""

# pyright: reportMissingImports=false
from __future__ import annotations

import math
import os
import shutil
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from shoal.errors import UserError
from shoal.processes.managers.protocol import LOOPBACK, ManagerRequest, Session
from shoal.processes.managers.task import run_rank

_UNCONFIGURED_MASTER = "local[*]"
_TASK_GPUS = "spark.task.resource.gpu.amount"


@contextmanager
def connect(request: ManagerRequest, scratch: Path) -> Iterator[Session]:
    """Connect to the requested master, else to the one in Spark's settings, else start Spark on this machine.

    Raises:
        UserError: there is no usable Java, or a local master has too few cores.
    """
    _check_java()
    from pyspark import SparkConf, SparkContext
    from pyspark.ml.torch.distributor import TorchDistributor
    from pyspark.sql import SparkSession

    SparkContext._ensure_initialized()  # only the JVM reads spark-defaults.conf
    settings = SparkConf().setAppName("shoal")
    master = request.address or settings.get("spark.master") or _UNCONFIGURED_MASTER
    if master == _UNCONFIGURED_MASTER:  # its cores may be too few for a barrier stage
        master = f"local[{request.workers * request.threads}]"
    settings.setMaster(master).set("spark.task.cpus", str(request.threads))
    settings.setIfMissing("spark.ui.enabled", "false")
    local = master.partition("[")[0] == "local"
    if local:
        os.environ.setdefault("PYSPARK_PYTHON", sys.executable)
        settings.setIfMissing("spark.driver.host", LOOPBACK).setIfMissing("spark.local.dir", str(scratch))
        settings.setExecutorEnv("TMPDIR", str(scratch))
    settings.setAll([*task_settings(request, dict(settings.getAll()), local=local).items()])
    spark = SparkSession.Builder().config(conf=settings).getOrCreate()
    try:
        if local and (cores := spark.sparkContext.defaultParallelism) < request.workers * request.threads:
            problem = f"the workers need {request.workers * request.threads} cores, and this master has {cores}"
            raise UserError(problem, key="--address", value=master, hint="leave it out, or use fewer workers")
        gpus = request.gpus and settings.contains(_TASK_GPUS)
        distributor = TorchDistributor(num_processes=request.workers, local_mode=False, use_gpu=gpus)
        host = spark.conf.get("spark.driver.host") or LOOPBACK
        yield Session(host=host, description=f"Spark at {master}", run=partial(distributor.run, run_rank))
    finally:
        spark.stop()


def task_settings(request: ManagerRequest, given: Mapping[str, str], *, local: bool) -> dict[str, str]:
    """What a barrier stage of workers needs beyond the `given` settings of Spark.

    Raises:
        UserError: they do not give a task exactly one GPU, which `TorchDistributor` assumes.
    """
    if request.gpus and _TASK_GPUS in given and given[_TASK_GPUS].strip() not in ("1", "1.0"):
        raise UserError("each worker needs exactly one GPU", key=_TASK_GPUS, value=given[_TASK_GPUS], hint="write 1")
    defaults: dict[str, str] = {}
    if not local:
        cores = given.get("spark.executor.cores", "")
        tasks = max(1, int(cores) // request.threads) if cores.isdecimal() else 1
        defaults["spark.executor.cores"] = str(request.threads)
        defaults["spark.executor.memoryOverhead"] = f"{math.ceil(tasks * request.memory_bytes / 2**20)}m"
        if request.needs_gpus:
            defaults |= {_TASK_GPUS: "1", "spark.executor.resource.gpu.amount": str(tasks)}
        defaults["spark.executor.instances"] = str(math.ceil(request.workers / tasks))
    missing = {key: value for key, value in defaults.items() if key not in given}
    return missing | {"spark.dynamicAllocation.enabled": "false"}  # barrier stages refuse it


def _check_java() -> None:
    home = os.environ.get("JAVA_HOME")
    hint = "install Java 17 or newer, such as Debian's default-jre-headless or conda-forge's openjdk"
    if home and not shutil.which(Path(home, "bin", "java")):
        raise UserError("this folder has no bin/java", key="JAVA_HOME", value=home, hint=f"correct it, or {hint}")
    if not home and not shutil.which("java"):
        raise UserError("Spark needs Java, and there is none on the PATH", key="--on", hint=hint)
