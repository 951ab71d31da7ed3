"""DisCo: compiled regions train as the plain model does, and are chosen together with the buckets."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from itertools import combinations
from pathlib import Path
from typing import ClassVar

import pytest
import torch
from torch import Tensor, nn

from analysis.predict import made
from analysis.predict.test_policy import pair
from released.stored import command
from resumed_jobs import resumed
from runtime.worker.exact import check_exact
from runtime.worker.pipelines import BASE
from shoal import cluster as clusters
from shoal.analysis.predict import settle
from shoal.analysis.predict.buckets import fusion
from shoal.analysis.predict.buckets._groups import Groups
from shoal.analysis.predict.buckets.fusion import JointSearch
from shoal.analysis.predict.choices import Choice, plan_of
from shoal.analysis.probe.fusion import time_fusion
from shoal.core import loading
from shoal.core.fusion import Fusion, can_compile, regions_of
from shoal.core.plan import Plan
from shoal.errors import Notice, UserError
from shoal.job import Job, load, recipes
from shoal.models.gpt import GPT, Block
from shoal.planners import planning
from shoal.planners.costs.fusion import fused
from shoal.planners.costs.profile import Profile, read
from shoal.worlds.process_world import ProcessWorld

pytestmark = pytest.mark.system

FAST = clusters.parse(pair("100 Gbps"))
DISCO = recipes.load("disco").overrides


def two_blocks(job: Job, bandwidth: str, kind: str = "cpu") -> tuple[Plan, JointSearch]:
    """Steps compute for 1 s. The regions "b" and "a" have two parameters each, and those of "b" are ready first."""
    on = clusters.parse(pair(bandwidth))
    on = replace(on, devices=tuple(replace(device, kind=kind) for device in on.devices))
    plan = plan_of(job, on, made.plan(on, [100_000] * 4, flops=1e9, batch=2), Choice(mixing="all-reduce"))
    named = zip(plan.blocks, ("b.1", "b.0", "a.1", "a.0"), strict=True)
    plan = replace(plan, blocks=tuple(replace(b, slices=(replace(b.slices[0], name=name),)) for b, name in named))
    return plan, JointSearch(job, on, plan, {"a": "block", "b": "block"})


def test_a_region_is_shorter_and_holds_back_its_gradients(tmp_path: Path) -> None:
    plan, _ = two_blocks(made.job(tmp_path), "1 Gbps")
    result = fused(plan, ["b.1", "b.0", "a.1", "a.0"], ["b"], 0.1)
    assert [block.ready for block in result.blocks] == pytest.approx([4 / 6, 4 / 6, 5 / 6, 1.0])
    assert result.costs.forward_flops == pytest.approx(0.95 * plan.costs.forward_flops)


@pytest.mark.parametrize(
    ("bandwidth", "steps", "regions"),
    [("100 Gbps", 10**5, ["a", "b"]), ("100 Gbps", 1000, []), ("30 Mbps", 10**5, ["b"])],
    ids=["fast links", "short run", "the last gradients would be late"],
)
def test_the_search_equals_an_exhaustive_one(tmp_path: Path, bandwidth: str, steps: int, regions: list[str]) -> None:
    plan, search = two_blocks(made.job(tmp_path, *DISCO, f"run.steps={steps}"), bandwidth)
    buckets = [Groups(plan).sizes(frozenset(cuts)) for k in range(4) for cuts in combinations((1, 2, 3), k)]
    cost_s = {(tuple(r), tuple(b)): search.cost_s(r, b) for r in ([], ["a"], ["b"], ["a", "b"]) for b in buckets}
    result, bucket = search.best()
    assert result == regions == list(min(cost_s, key=cost_s.__getitem__)[0])
    assert bucket is None or search.cost_s(result, bucket) == pytest.approx(min(cost_s.values()))


def test_a_cpu_pays_for_the_transfers_that_overlap_its_pass(tmp_path: Path) -> None:
    """Three of four buckets are sent and received before the last gradient is ready."""
    job = made.job(tmp_path, *DISCO, "run.threads=1")
    cpu_s, gpu_s = (two_blocks(job, "1 Gbps", kind)[1].cost_s([], 400_000) for kind in ("cpu", "cuda"))
    assert cpu_s - gpu_s == pytest.approx(3 * 2 * 400_000 * fusion.TRANSFER_BYTE_S, rel=0.01)


@pytest.mark.parametrize(("kind", "regions"), [("cpu", ["a", "b"]), ("cuda", ["b"])])
def test_no_region_is_given_up_for_overlap_that_a_cpu_cannot_have(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str, regions: list[str]
) -> None:
    monkeypatch.setattr(fusion, "TRANSFER_BYTE_S", 8 / 30e6 / 2)  # the link keeps a core busy
    _, search = two_blocks(made.job(tmp_path, *DISCO, "run.steps=100000", "run.threads=1"), "30 Mbps", kind)
    assert search.best()[0] == regions


@pytest.mark.parametrize("backend", ["aot_eager", pytest.param("inductor", marks=pytest.mark.slow)])
def test_compiled_blocks_train_as_one_process(job_file: Path, backend: str) -> None:
    if not can_compile(backend):
        pytest.skip("needs a C++ compiler")
    Observed.nodes.clear()
    settings = (*BASE, "batch.size=4", 'plan.fuse=["blocks.*"]', f"plan.fuse_backend={backend}")
    check_exact(load(job_file, (*settings, f'model.factory="{__name__}:Observed"')), clusters.local(2))
    assert "CompiledFunctionBackward" in Observed.nodes


class Observed(GPT):
    """Notes the last operator of its blocks."""

    nodes: ClassVar[set[str]] = set()

    def forward(self, ids: Tensor, position_ids: Tensor | None = None) -> Tensor:
        with self.norm.register_forward_pre_hook(lambda _, args: self.nodes.add(args[0].grad_fn.name())):
            return super().forward(ids, position_ids)


def test_without_a_compiler_regions_run_uncompiled(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("CXX", str(tmp_path / "missing"))
    model = nn.Sequential(nn.Linear(2, 2))
    with pytest.warns(Notice, match=r"needs a C\+\+ compiler"), Fusion(model, ["0"], "inductor").applied():
        assert model(torch.ones(1, 2)).grad_fn.name() == "AddmmBackward0"


def test_a_failing_compiler_leaves_regions_uncompiled() -> None:
    def fail(*_: object) -> None:
        raise RuntimeError("no headers")

    model = nn.Sequential(nn.Sequential(Block(4, 2, 0.0).feed))
    with pytest.warns(Notice, match="compile failed"), Fusion(model, ["0.0"], fail).applied():  # type: ignore[arg-type]
        result = model(torch.ones(1, 4))
    assert torch.equal(result, model(torch.ones(1, 4)))


def test_regions_are_the_outermost_matches_and_must_exist() -> None:
    model = GPT(layers=2, width=8, heads=2)
    assert list(regions_of(model, ["blocks*"])) == ["blocks.0", "blocks.1"]
    with pytest.raises(UserError, match=r"plan\.fuse"):
        regions_of(model, ["block.*"])


def test_a_resumed_run_keeps_its_regions_and_buckets(make_job: Callable[..., Job]) -> None:
    job = make_job(*BASE, *DISCO, "plan.fuse_backend=eager", 'plan.fuse_time="0 s"')
    chosen = settle(job, FAST)
    assert chosen.plan.fuse and "operator fusion: the first step" in planning.fit(chosen, FAST).notes[0]
    unfused = make_job(*BASE, 'mixing.bucket=["1 KiB", "3 KiB"]')
    for stored in (chosen, unfused):
        again = settle(resumed(job, stored), FAST)
        assert (again.plan.fuse, again.mixing) == (stored.plan.fuse, stored.mixing)


def test_the_gain_is_measured_on_the_model(make_job: Callable[..., Job], monkeypatch: pytest.MonkeyPatch) -> None:
    """By a clock that only the blocks advance: by 1 s, or by 0.75 s once they are compiled, which takes 30 s."""
    clock = [0.0]
    forward = Block.forward

    def timed(block: Block, *args: object) -> Tensor:
        clock[0] += 1.0
        return forward(block, *args)

    def compiled(plain: Callable[..., Tensor], backend: str) -> Callable[..., Tensor]:
        delays = iter([30.0])

        def faster(*args: object) -> Tensor:
            clock[0] += next(delays, 0.0) - 0.25
            return plain(*args)

        return faster

    monkeypatch.setattr(Block, "forward", timed)
    monkeypatch.setattr(torch, "compile", compiled)
    monkeypatch.setattr(ProcessWorld, "now", lambda world: clock[0])
    job = make_job(*DISCO, "plan.fuse_backend=eager", "model.args={layers=1, width=32, heads=2}")
    job = job.with_values({"plan.fuse": ["blocks.0"]})
    model = loading.load(job).model
    share = sum(p.numel() for p in model.blocks.parameters()) / sum(p.numel() for p in model.parameters())
    timing = time_fusion(job, torch.device("cpu"), repeats=3)
    assert (timing.gain, timing.compile_s) == pytest.approx((0.25 / share, 30.0))


def test_planning_uses_the_measured_gain(make_job: Callable[..., Job], job_file: Path, tmp_path: Path) -> None:
    path = tmp_path / "profile.json"
    settings = (*BASE, *DISCO, "plan.fuse_backend=eager")
    printed = command("plan", job_file, "--measure", f"--out={path}", *(f"--set={each}" for each in settings))
    assert "compiling takes " in printed
    profile = read(path)
    (measured,) = profile.fusion

    def settled(gain: float, *more: str) -> Job:
        timing = measured.model_copy(update={"gain": gain, "compile_s": 0.0})
        path.write_text(profile.merged(Profile.of(fusion=[timing])).as_text())
        return settle(make_job(*settings, f'plan.profile="{path}"', *more), FAST)

    assert settled(0.0).plan.fuse == []
    assert settled(0.3).plan.fuse and settled(0.3).plan.fuse_gain == 0.3
    assert settled(0.3, "plan.fuse_gain=0.0").plan.fuse == []
