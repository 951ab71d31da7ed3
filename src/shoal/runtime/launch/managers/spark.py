"""Places the tasks on Spark, as one barrier stage of `TorchDistributor`."""

# pyright: reportMissingImports=false
from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from shoal.errors import UserError
from shoal.runtime.launch.managers.protocol import LOOPBACK, ManagerRequest, Session
from shoal.runtime.launch.managers.task import run_rank

_UNCONFIGURED_MASTER = "local[*]"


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
    spark = SparkSession.Builder().config(conf=settings).getOrCreate()
    try:
        if local and (cores := spark.sparkContext.defaultParallelism) < request.workers * request.threads:
            problem = f"the workers need {request.workers * request.threads} cores, and this master has {cores}"
            raise UserError(problem, key="--address", value=master, hint="leave it out, or use fewer workers")
        gpus = request.gpus and settings.contains("spark.task.resource.gpu.amount")
        distributor = TorchDistributor(num_processes=request.workers, local_mode=False, use_gpu=gpus)
        host = spark.conf.get("spark.driver.host") or LOOPBACK
        yield Session(host=host, description=f"Spark at {master}", run=partial(distributor.run, run_rank))
    finally:
        spark.stop()


def _check_java() -> None:
    home = os.environ.get("JAVA_HOME")
    hint = "install Java 17 or newer, such as Debian's default-jre-headless or conda-forge's openjdk"
    if home and not shutil.which(Path(home, "bin", "java")):
        raise UserError("this folder has no bin/java", key="JAVA_HOME", value=home, hint=f"correct it, or {hint}")
    if not home and not shutil.which("java"):
        raise UserError("Spark needs Java, and there is none on the PATH", key="--on", hint=hint)
