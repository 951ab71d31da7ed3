"""One seed gives other last bits on another processor: workers take the first holder's values, and refuse more."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

import forks
from ports import free_port
from runtime.worker.networks import bigram
from shoal.core import assembly, loading
from shoal.core.world import World
from shoal.errors import UserError
from shoal.job import Job
from shoal.planners import planning
from shoal.runtime.step.initial import alike
from shoal.runtime.worker import Outcome, work
from shoal.simulation.virtual.faults import Arrive
from shoal.simulation.virtual.simulation import Simulation
from worlds.clusters import flat

pytestmark = pytest.mark.system

SMALL = ("run.steps=4", "run.eval_every=0", "run.sample=0", "batch.size=4", bigram(layers=2, width=8))
Change = Callable[[torch.Tensor], torch.Tensor]


def rounded(x: torch.Tensor) -> torch.Tensor:
    return torch.where(x != 0, x.nextafter(2 * x), x)


def trained(job: Job, n: int, change: Change | None, *, odd: str = "p0001", first: int = 0) -> dict[str, str]:
    """Each worker's digest of its tensors at the end. One matrix is frozen.

    Args:
        change: what becomes of the initial values of `odd`.
        first: so many begin an open run, and the others arrive; 0: a closed run.
    """
    cluster = flat(n, flops=1e7)
    real = assembly.with_model
    building = list[str]()

    def with_model(*args: Any, **options: Any) -> loading.LoadedJob:
        loaded = real(*args, **options)
        [p for p in loaded.model.parameters() if p.ndim == 2][3].requires_grad_(False)
        if building and change is not None and building[-1] == odd:
            for p in loaded.model.parameters():
                p.data.copy_(change(p.data))
        return loaded

    async def program(world: World) -> Outcome:
        building.append(world.me)
        return await work(world, job, plan)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(assembly, "with_model", with_model)
        plan = planning.plan(job, flat(first, flops=1e7) if first else cluster)
        late = [Arrive(peer, 0.05) for peer in cluster.peers[first:]] if first else []
        outcomes = Simulation(cluster, open=bool(first), faults=late, seed=0).run(program, peers=plan.peers)
    return {peer: f"{outcome.digest} {outcome.eval_loss}" for peer, outcome in outcomes.items()}


@pytest.mark.quick_cases('mixing={name="all-reduce"}')
@pytest.mark.parametrize(
    "setting",
    [
        'mixing={name="all-reduce"}',
        'mixing={name="zero"}',
        'mixing={name="diloco", period=2}',
        'mixing={name="decoupled-diloco", period=3}',
        'mixing={name="choco", topology="ring", codec="top-k/0.2"}',
        'memory.name="offload"',
    ],
)
def test_rounding_at_the_start_leaves_no_trace(make_job: Callable[..., Job], setting: str) -> None:
    job = make_job(*SMALL, setting)
    assert trained(job, 2, rounded) == trained(job, 2, None)


def test_stages_that_share_only_a_tied_matrix_agree_on_it(make_job: Callable[..., Job]) -> None:
    def embedding(x: torch.Tensor) -> torch.Tensor:
        return rounded(x) if len(x) == 256 else x

    job = make_job(*SMALL, 'plan.name="even"')
    assert trained(job, 2, embedding) == trained(job, 2, None)


@pytest.mark.parametrize("first", [1, 2])
def test_rounding_at_the_start_of_an_elastic_run_leaves_no_trace(make_job: Callable[..., Job], first: int) -> None:
    """Whether it joins, when only the frozen matrix is not handed over anyway, or is among those who begin."""
    job = make_job(*SMALL)
    actual = trained(job, 2, rounded, first=first)
    assert len(actual) == 2 and len(set(actual.values())) == 1


@pytest.mark.parametrize(
    ("first", "expected"), [(0, "differ in '"), (1, "trains with another set of untrained tensors")]
)
def test_a_factory_that_ignores_the_seed_is_refused(make_job: Callable[..., Job], first: int, expected: str) -> None:
    def drawn_anew(x: torch.Tensor) -> torch.Tensor:
        return 0.02 * torch.randn(x.shape, generator=torch.Generator().manual_seed(1))

    with pytest.raises(UserError, match=expected):
        trained(make_job(*SMALL), 2, drawn_anew, first=first)


@pytest.mark.quick
def test_a_description_distinguishes_rounding_from_other_weights() -> None:
    def described(weight: torch.Tensor) -> str:
        return loading.describe(torch.nn.ParameterList([weight]))[0][1]

    x = 0.02 * torch.randn(300, 300, generator=torch.Generator().manual_seed(0))
    one_changed = x.clone()
    one_changed[7, 7] += 0.01
    assert described(rounded(x)) != described(x) and alike(described(rounded(x)), described(x))
    for other in (one_changed, x * 1.001, x.T.contiguous(), x.reshape(900, 100), x.double()):
        assert not alike(described(other), described(x))


@pytest.mark.skipif(
    torch.backends.cpu.get_cpu_capability() not in ("AVX2", "AVX512"), reason="needs two kinds of kernels"
)
def test_real_processes_with_different_kernels_train_together(job_file: Path, tmp_path: Path) -> None:
    place = {"WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port())}
    argv = [sys.executable, "-m", "shoal", "train", str(job_file), "--json", "--runs", str(tmp_path), "--steps", "2"]
    first, second = (os.environ | place | {"RANK": rank, "LOCAL_RANK": rank} for rank in "01")
    # Only a new interpreter selects other kernels.
    with subprocess.Popen(argv, env=second | {"ATEN_CPU_CAPABILITY": "default"}, stdout=subprocess.DEVNULL) as other:
        try:
            out = forks.run(argv, environment=first).stdout
            other.wait(timeout=120)
        finally:
            other.kill()
    assert json.loads(out.splitlines()[-1])["status"] == "done"
    assert '"initial-values"' in (tmp_path / "small" / "1" / "events" / "worker-1.jsonl").read_text()
