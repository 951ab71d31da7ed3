"""Every plan is held to device and host memory, and what a job leaves open is chosen to fit."""

from __future__ import annotations

import re
from functools import partial
from pathlib import Path

import pytest

from shoal import cluster as clusters
from shoal import job as jobs
from shoal.analysis.predict.step import step_time
from shoal.cluster import Cluster
from shoal.core.plan import Plan
from shoal.core.state import checkpoint
from shoal.core.state.layout import block_bytes
from shoal.errors import Notice, UserError
from shoal.job import Job
from shoal.planners import planning
from shoal.planners.memory import overhead
from shoal.preparation.prepare import prepare

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("shared_passes")]

SMALL = ("model.args={layers=4, width=176, heads=4}", "data.sequence=80", "batch.size=8", 'mixing.bucket="300 kB"')
LARGE = ("model.args={layers=1, width=1448, heads=4}", "data.sequence=16", "batch={size=2, micro=1}")
STATE = 4
"""Vectors of AdamW training: weights, gradients and two moments."""


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """One for all tests, so that they share the captured graph."""
    return tmp_path_factory.mktemp("limits")


def job_of(folder: Path, *settings: str) -> Job:
    (folder / "job.toml").write_text('name = "limits"')
    return jobs.load(folder / "job.toml", settings)


def devices(*memories: str, kind: str = "cuda", host: str = "", link: str = "10 Gbps", more: str = "") -> str:
    """A cluster file. With `host`, all devices are on one host with that much memory."""
    lines = [f'defaults.within_island = {{ latency = "0.1 ms", bandwidth = "{link}" }}']
    lines += [f'host = [{{ name = "box", memory = "{host}" }}]'] * bool(host)
    for n, memory in enumerate(memories):
        lines += ["[[device]]", f'name = "d{n}"', f'kind = "{kind}"', 'speed = "1 TFLOP/s"', f'memory = "{memory}"']
        lines += ['host = "box"'] * bool(host) + [more]
    return "\n".join(lines)


def cluster_of(*memories: str, **how: str) -> Cluster:
    return clusters.parse(devices(*memories, **how))


def state_on(plan: Plan, device: str) -> float:
    return STATE * sum(block_bytes(block) for block in plan.blocks if device in (block.owners or plan.peers))


@pytest.mark.parametrize("planner", ['"tag", playouts=20', '"asa"', '"zorse"', '"even"'])
def test_offloading_activations_never_promises_less_than_the_state(folder: Path, planner: str) -> None:
    """Two devices of 11 MB cannot hold 24 MB of state, whatever happens to activations."""
    job = job_of(folder, *SMALL, "batch.micro=1", f"plan={{name={planner}}}", "memory.name=offload")
    with pytest.raises(UserError, match="would hold"):
        planning.plan(job, cluster_of("11 MB", "11 MB"))
    plan = planning.plan(job, cluster_of("22 MB", "22 MB"))
    assert plan.prediction is not None
    assert all(load.memory_bytes > state_on(plan, device) for device, load in plan.prediction.loads.items())


@pytest.mark.parametrize("planner", ["data-parallel", "even"])
def test_what_gpus_offload_must_fit_into_their_host(folder: Path, planner: str) -> None:
    job = job_of(folder, *SMALL, "batch.micro=1", f"plan.name={planner}")
    assert planning.plan(job, cluster_of("8 MB", "8 MB", host="64 MB")).routes[0].segments[0].pages
    with pytest.raises(UserError, match=r"take 2\d.\d MB in all; .* host 'box' would hold .* offloaded .* has 10 MB"):
        planning.plan(job, cluster_of("8 MB", "8 MB", host="10 MB"))


def test_a_host_of_unknown_memory_stays_unknown_in_the_runs_copy(folder: Path) -> None:
    job, copy = job_of(folder, *SMALL, "batch.micro=1"), clusters.parse(clusters.dump(cluster_of("8 MB")))
    assert planning.plan(job, copy).routes[0].segments[0].pages


def test_each_device_shows_its_own_memory_after_offloading(folder: Path) -> None:
    job, cluster = job_of(folder, *SMALL, "batch.micro=1"), cluster_of("100 MB", "10 MB")
    plan = planning.plan(job, cluster)
    for how in ("formula", "rehearsal"):
        loads = step_time(job, cluster, Plan.from_json(plan.to_json()), how).loads
        assert loads["d1"].memory_bytes <= 10e6 < state_on(plan, "d0") < loads["d0"].memory_bytes


def test_a_fast_device_must_have_room_for_its_larger_share_of_experts(folder: Path) -> None:
    job = job_of(
        folder, 'model.factory="shoal.models.mixture_gpt:MixtureGPT"', "plan.name=experts", "batch={size=2, micro=1}"
    )
    equal = planning.plan(job, cluster_of("1 GB", "1 GB")).costs.memory_bytes
    text = devices(*[f"{round(1.02 * equal)} B"] * 2)
    planning.plan(job, clusters.parse(text))
    with pytest.raises(UserError, match="'d0' would hold"):
        planning.plan(job, clusters.parse(text.replace("1 TFLOP/s", "9 TFLOP/s", 1)))


def test_a_refusal_gives_the_total_and_only_fixes_that_can_help(folder: Path) -> None:
    settings = (*SMALL, "plan.name=op-fence", "memory.name=resident")
    with pytest.raises(UserError, match=r"all 2 devices together lack \d+.?\d* MB") as caught:
        planning.plan(job_of(folder, *settings, "batch.micro=1", "plan.recompute=true"), cluster_of("4 MB", "4 MB"))
    assert caught.value.hint == 'allow offloading with memory.name = "auto", or add devices'
    with pytest.raises(UserError, match=r"smaller micro-batches.*plan\.recompute"):
        planning.plan(job_of(folder, *settings), cluster_of("16 MB", "16 MB"))
    with pytest.raises(UserError) as caught:  # the state alone is too much
        planning.plan(job_of(folder, *settings), cluster_of("4 MB", "4 MB"))
    assert not re.search("micro|recompute", caught.value.hint)


@pytest.mark.parametrize("planner", ["data-parallel", pytest.param("op-fence", marks=pytest.mark.system)])
def test_the_runtime_counts_unless_the_model_is_a_miniature(folder: Path, planner: str) -> None:
    def memory(*settings: str, kind: str, size: str = "8 GB") -> float:
        plan = planning.plan(job_of(folder, *settings, f"plan.name={planner}"), cluster_of(size, kind=kind))
        return (plan.prediction.loads["d0"].memory_bytes if plan.prediction else plan.costs.memory_bytes) - state_on(
            plan, "d0"
        )

    assert memory(*SMALL, "batch.micro=1", kind="cpu") < 10e6
    assert overhead.TORCH_BYTES < memory(*LARGE, kind="cpu") < overhead.TORCH_BYTES + 100e6
    assert overhead.CONTEXT_BYTES < memory(*LARGE, kind="cuda") < overhead.CONTEXT_BYTES + 100e6
    with pytest.raises(UserError, match="would hold"):  # the tensors take 430 MB
        memory(*LARGE, "memory.name=resident", kind="cpu", size="550 MB")


def test_smaller_micro_batches_then_checkpointing_then_offloading(folder: Path) -> None:
    job = job_of(folder, *SMALL)

    def chosen(job: Job, memory: float) -> tuple[int, bool, bool]:
        found = planning.fit(job, cluster_of(f"{round(memory)} B"))
        (segment,) = found.plan.routes[0].segments
        assert found.plan.costs.memory_bytes <= memory
        assert bool(found.notes) == (found.job != job)
        return found.job.batch.micro, found.job.plan.recompute, segment.memory != "resident"

    def needs(*settings: str) -> float:
        return planning.plan(job_of(folder, *SMALL, *settings), cluster_of("1 GB")).costs.memory_bytes + 1

    assert chosen(job, needs()) == (8, False, False)
    assert chosen(job, needs("batch.micro=2")) == (2, False, False)
    assert chosen(job, needs("batch.micro=2", "plan.recompute=true")) == (2, True, False)
    assert chosen(job, 20e6) == (8, False, True)
    written = job_of(folder, *SMALL, "batch.micro=8")
    assert chosen(written, needs("plan.recompute=true")) == (8, True, False)


def test_a_run_records_what_was_chosen_and_resumes_with_it(folder: Path) -> None:
    job_of(folder)
    file, settings = folder / "cluster.toml", (*SMALL, "plan.name=op-fence")
    file.write_text(devices("20 MB", "20 MB", kind="cpu"))
    prepared = partial(prepare, folder / "job.toml", overrides=settings, cluster_file=file, runs=folder)
    with pytest.warns(Notice, match=r"chosen to fit into memory: batch\.micro = \d"):
        first = prepared()
    assert jobs.load(first.folder.job).batch.micro == first.plan.micro < 8
    assert all(segment.memory == "resident" for segment in first.plan.routes[0].segments)
    saved = first.folder.checkpoints  # a run without a checkpoint starts over
    checkpoint.commit(saved, 1, [checkpoint.write_shard(saved, 1, peer, {}, {}, {}) for peer in first.plan.peers], {})
    file.write_text(devices("1 GB", "1 GB", kind="cpu"))
    again = prepared(resume=True)
    assert again.job.batch.micro == first.plan.micro


@pytest.mark.parametrize(("link", "said"), [("1 Mbps", True), ("100 Gbps", False)])
def test_one_machine_that_offloads_is_named_if_it_beats_the_pool(folder: Path, link: str, said: bool) -> None:
    job = job_of(folder, *SMALL, "batch.micro=1", "plan.name=op-fence")
    found = planning.fit(job, cluster_of("20 MB", "20 MB", link=link))
    assert len(found.plan.peers) == 2
    assert any("one machine with offloading is faster" in note for note in found.notes) == said
