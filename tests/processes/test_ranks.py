from __future__ import annotations

import pytest

from shoal.errors import UserError
from shoal.processes.external.ranks import RankInfo, as_started, place
from shoal.worlds.rendezvous import from_environment
from shoal.worlds.slurm import first_host, tasks_on


def test_a_process_without_rank_and_world_size_is_not_a_rank() -> None:
    assert place({}) is None and place({"RANK": "0"}) is None


def test_rank_is_read_from_torchrun_and_slurm_variables() -> None:
    assert place({"RANK": "5", "WORLD_SIZE": "8", "LOCAL_RANK": "1"}) == RankInfo(rank=5, size=8, local=1)
    assert place({"RANK": "5", "WORLD_SIZE": "8", "SLURM_LOCALID": "3"}) == RankInfo(rank=5, size=8, local=3)
    assert place({"RANK": "0", "WORLD_SIZE": "2"}) == RankInfo(rank=0, size=2, local=0)


TASK = {
    "SLURM_PROCID": "3",
    "SLURM_NTASKS": "64",  # of the job, where srun was told to preserve its environment
    "SLURM_LOCALID": "1",
    "SLURM_NODEID": "1",
    "SLURM_JOB_ID": "4242",
    "SLURM_JOB_NODELIST": "gpu[01-32]",
}
STEP = {
    "SLURM_STEP_ID": "0",
    "SLURM_STEP_NUM_TASKS": "4",
    "SLURM_STEP_NUM_NODES": "2",
    "SLURM_STEP_NODELIST": "gpu[07-08]",
}


def test_a_task_of_srun_needs_no_torchrun() -> None:
    """It is one of the step's tasks, which meet on the step's first node."""
    third = {**TASK, **STEP}
    assert place(third) == RankInfo(rank=3, size=4, local=1, keeps=False)
    meeting = from_environment(third)
    assert (meeting.host, meeting.kept) == ("gpu07", False)
    first = {**third, "SLURM_PROCID": "0", "SLURM_LOCALID": "0", "SLURM_NODEID": "0"}
    assert from_environment(first) == meeting
    here = place(first)
    assert here is not None and here.leads and here.keeps_store
    assert from_environment({**third, "SLURM_STEP_ID": "1"}) != meeting
    assert from_environment({**third, "MASTER_ADDR": "login", "MASTER_PORT": "1234"}).port == 1234
    assert 40000 <= from_environment({**third, "SHOAL_PORT_RANGE": "40000-40009"}).port <= 40009
    assert from_environment({**third, "SLURM_STEP_NUM_NODES": "1"}).host == "127.0.0.1"


@pytest.mark.parametrize(
    ("environment", "typed"),
    [
        ({}, "shoal train"),
        ({"RANK": "1", "WORLD_SIZE": "4"}, "shoal train"),  # by a script of one's own
        ({**TASK, **STEP}, "srun --ntasks 4 shoal train"),
        (
            {"RANK": "1", "WORLD_SIZE": "4", "LOCAL_WORLD_SIZE": "4", "TORCHELASTIC_RUN_ID": "x"},
            "torchrun --nproc-per-node 4 -m shoal train",
        ),
        (
            {"RANK": "1", "WORLD_SIZE": "4", "LOCAL_WORLD_SIZE": "2", "TORCHELASTIC_RUN_ID": "x"},
            "torchrun … -m shoal train",
        ),
    ],
)
def test_the_suggested_command_uses_the_original_launcher(environment: dict[str, str], typed: str) -> None:
    assert as_started("shoal train", place(environment), environment) == typed


def test_a_slurm_batch_script_or_single_task_is_not_a_rank() -> None:
    """A batch script is alone, however many tasks its job may have; so is a shell that srun has opened."""
    assert place({**TASK, "ENVIRONMENT": "BATCH"}) is None
    assert place({**TASK, **STEP, "SLURM_STEP_NUM_TASKS": "1"}) is None
    assert place(TASK) == RankInfo(rank=3, size=64, local=1, keeps=False)
    torchrun = {"RANK": "5", "WORLD_SIZE": "8", "LOCAL_RANK": "0"}
    assert place({**TASK, **STEP, **torchrun}) == RankInfo(rank=5, size=8, local=0)


@pytest.mark.parametrize(("node", "tasks"), [("0", "2"), ("2", "2"), ("3", "1"), ("4", "12"), ("5", ""), ("", "")])
def test_slurm_task_counts_are_expanded_per_node(node: str, tasks: str) -> None:
    assert tasks_on("2(x3),1,12", node) == tasks


@pytest.mark.parametrize(
    ("nodes", "first"),
    [
        ("gpu7", "gpu7"),
        ("gpu7,gpu9", "gpu7"),
        ("gpu[007-012,31]", "gpu007"),
        ("rack[2,4]-node[10-11]-a,login1", "rack2-node10-a"),
        ("", ""),
    ],
)
def test_the_first_host_is_read_from_a_slurm_node_list(nodes: str, first: str) -> None:
    assert first_host(nodes) == first


@pytest.mark.parametrize(
    ("environment", "key"),
    [
        ({"RANK": "x", "WORLD_SIZE": "2"}, "RANK"),
        ({"RANK": "0", "WORLD_SIZE": ""}, "WORLD_SIZE"),
        ({"RANK": "2", "WORLD_SIZE": "2"}, "RANK"),
    ],
)
def test_an_invalid_rank_or_world_size_is_refused(environment: dict[str, str], key: str) -> None:
    with pytest.raises(UserError, match=key):
        place(environment)
