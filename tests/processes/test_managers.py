"""The parts of ``shoal train --on`` that need neither Spark nor Ray; tests/cli/test_managers.py starts both."""

from __future__ import annotations

import os
import socket
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, cast
from unittest import mock
from unittest.mock import Mock

import pytest

from shoal import job as jobs
from shoal.cli.main import app
from shoal.data.splits import find_files
from shoal.errors import UserError
from shoal.processes.managers import ray, spark, task
from shoal.processes.managers.driver import Driver, exit_status, launch
from shoal.processes.managers.protocol import LOOPBACK, Assignment, Channel, ManagerRequest
from shoal.processes.managers.submitter import root_cause
from shoal.utils.signals import StopSignals


def request_for(manager: str, address: str | None = None) -> ManagerRequest:
    return ManagerRequest(manager=manager, address=address, workers=2, threads=1, gpus=False)


@pytest.fixture
def job(tmp_path: Path) -> jobs.Job:
    (tmp_path / "job.toml").write_text("run.steps = 1")
    return jobs.load(tmp_path / "job.toml")


@contextmanager
def on_threads() -> Iterator[Driver]:
    """A driver whose manager runs the two tasks in threads."""
    driver_end, manager_end = map(Channel, socket.socketpair())

    def manager() -> None:
        manager_end.receive()
        manager_end.send(host=LOOPBACK, description="threads")
        assignment = Assignment(**manager_end.receive())
        ranks = [{"RANK": rank, "LOCAL_RANK": "0", "WORLD_SIZE": "2"} for rank in "01"]
        tasks = [threading.Thread(target=task.run_rank, args=(assignment, variables)) for variables in ranks]
        for each in tasks:
            each.start()
        for each in tasks:
            each.join()
        manager_end.close()

    threading.Thread(target=manager, daemon=True).start()
    with (
        closing(driver_end),
        closing(Driver(request_for("ray"), driver_end, StopSignals(), lambda text: None)) as driver,
    ):
        yield driver


@pytest.mark.parametrize(
    ("statuses", "tolerant", "expected"),
    [((0, 0), False, 0), ((3, 2), False, 2), ((3, -9), False, 3), ((0, -9), True, 0), ((4, 4), True, 4)],
)
def test_the_exit_status_is_that_of_the_root_cause(statuses: Sequence[int], tolerant: bool, expected: int) -> None:
    assert exit_status(dict(enumerate(statuses)), tolerant=tolerant) == expected


def test_a_node_without_the_shared_disk_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(task, "APPEAR_SECONDS", 0.0)
    with on_threads() as driver, pytest.raises(UserError, match=f"node {socket.gethostname()} does not share") as error:
        driver.place(["--version"], shared=[tmp_path / "marker"])
    assert error.value.file == str(tmp_path)


@pytest.mark.system
def test_a_usage_error_of_all_ranks_is_shown_once(job: jobs.Job, capsys: pytest.CaptureFixture[str]) -> None:
    with on_threads() as driver:
        driver.place(["train", "--steps", "0", "job.toml"], shared=[])
        assert driver.supervise(job) == 2
    assert capsys.readouterr().err.count("--steps") == 1


def test_a_missing_library_names_the_extra(job: jobs.Job, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("importlib.util.find_spec", lambda name: None)
    with pytest.raises(UserError, match=r"pip install .*pyspark>="):
        launch(request_for("spark"), [], job=job, job_file=tmp_path, runs=tmp_path, note=print)


@pytest.mark.parametrize(("minor", "hint"), [(14, r"pip install .*ray>="), (15, "in Python 3.14")])
def test_ray_is_to_be_installed_only_where_it_has_a_build(
    minor: int, hint: str, job: jobs.Job, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("importlib.util.find_spec", lambda name: None)
    monkeypatch.setattr("shoal.utils.installation.sys", Mock(executable=sys.executable, version_info=Mock(minor=minor)))
    with pytest.raises(UserError, match=hint):
        launch(request_for("ray"), [], job=job, job_file=tmp_path, runs=tmp_path, note=print)


@pytest.mark.parametrize(("home", "problem"), [("", "Spark needs Java"), ("absent", "JAVA_HOME: this folder has no")])
def test_spark_without_java_is_refused(
    home: str, problem: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("JAVA_HOME", home)
    monkeypatch.setitem(sys.modules, "pyspark", None)  # it must never start outside a network namespace
    with pytest.raises(UserError, match=problem), spark.connect(request_for("spark"), tmp_path):
        pass


def test_ray_client_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "ray", None)
    with pytest.raises(UserError, match="on a node"), ray.connect(request_for("ray", "ray://head:10001"), tmp_path):
        pass


@pytest.mark.parametrize(
    ("options", "environment", "key"),
    [
        (["--address", "auto"], {}, "--address"),
        (["--on", "ray", "--world", "lab"], {}, "--world"),
        (["--on", "spark"], {"RANK": "0", "WORLD_SIZE": "2"}, "--on"),
    ],
)
def test_contradictory_options_are_refused(options: list[str], environment: dict[str, str], key: str) -> None:
    with mock.patch.dict(os.environ, environment), pytest.raises(UserError, match=f"^{key}: "):
        app(["train", "job.toml", *options], standalone_mode=False)


def test_nested_tracebacks_become_their_root_cause() -> None:
    text = (
        "Py4JJavaError: An error occurred while calling o1.collectToPython.\n"
        ": org.apache.spark.SparkException: Job aborted due to stage failure\n"
        "\x1b[36mModuleNotFoundError: No module named 'shoal'\x1b[39m\n"
        "\tat org.apache.spark.api.python.PythonRunner.handlePythonException(PythonRunner.scala:572)\n"
    )
    assert root_cause(text) == "ModuleNotFoundError: No module named 'shoal'"


def test_only_the_part_files_of_a_spark_folder_are_data(tmp_path: Path) -> None:
    data = ["_notes.json", "lang=en/part-00000.json", "part-00001.json"]
    for name in (*data, "_SUCCESS", "._SUCCESS.crc", "_committed_17", "_metadata", "_temporary/0/part-00002.json"):
        (tmp_path / "out" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "out" / name).touch()
    assert find_files(["out"], tmp_path) == [tmp_path.resolve() / "out" / name for name in data]


def test_spark_gets_what_a_barrier_stage_of_workers_needs() -> None:
    wanted = ManagerRequest(manager="spark", address="yarn", workers=4, threads=2, gpus=True, needs_gpus=True)
    given = {"spark.dynamicAllocation.enabled": "true", "spark.executor.cores": "4"}
    assert spark.task_settings(replace(wanted, memory_bytes=2**30), given, local=False) == {
        "spark.dynamicAllocation.enabled": "false",
        "spark.executor.instances": "2",
        "spark.executor.memoryOverhead": "2048m",
        "spark.executor.resource.gpu.amount": "2",
        "spark.task.resource.gpu.amount": "1",
    }
    for amount in ("0.25", "2"):
        with pytest.raises(UserError, match="each worker needs exactly one GPU"):
            spark.task_settings(wanted, {"spark.task.resource.gpu.amount": amount}, local=False)


@pytest.mark.parametrize("needs_gpus", [False, True])
def test_a_cluster_file_with_gpus_requests_them_from_a_ray_that_has_none_yet(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, needs_gpus: bool
) -> None:
    monkeypatch.setitem(sys.modules, "ray", Mock(cluster_resources=lambda: {"CPU": 8}))
    monkeypatch.setattr("os.environ", {})
    wanted = ManagerRequest(manager="ray", address="auto", workers=2, threads=1, gpus=True, needs_gpus=needs_gpus)
    with ray.connect(wanted, tmp_path) as session:
        assert cast(Any, session.run).args == (2, {"CPU": 1, "GPU": int(needs_gpus)})
