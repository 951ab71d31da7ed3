"""``plan.compile``: compiled blocks train as eager ones do, are compiled once, and fall back with one line."""

from __future__ import annotations

import json
import signal
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor, fx, nn

from cli.test_joining import machines, node_a, started, until
from miniatures import BATCH, loss_and_gradients, miniature
from runtime.worker.exact import check_exact
from runtime.worker.pipelines import BASE
from shoal import cluster as clusters
from shoal.core import compiling, loading
from shoal.core.compiling import blocks as compiled_blocks
from shoal.core.graph.modules.recomputing import recomputing
from shoal.core.world import World
from shoal.devices import hardware, kernels
from shoal.errors import UserError
from shoal.job import Job, load
from shoal.models import lean
from shoal.models.losses import next_token
from shoal.planners import planning
from shoal.runtime.worker.worker import select_executor
from shoal.simulation.virtual.simulation import Simulation

pytestmark = pytest.mark.system

__all__ = ["machines", "node_a", "started"]

ALWAYS = ("plan.compile=always", "plan.fuse_backend=aot_eager")
CUDA = torch.device("cuda")


@pytest.fixture(autouse=True)
def _fresh_compiler() -> Iterator[None]:
    yield
    torch.compiler.reset()


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """For each call of a block after the check, whether it has run compiled."""
    calls = list[bool]()
    run = compiled_blocks.CompiledBlocks._run

    def observed(*args: Any) -> tuple[Any, bool]:
        result = run(*args)
        calls.append(result[1])
        return result

    monkeypatch.setattr(compiled_blocks.CompiledBlocks, "_run", observed)
    return calls


@dataclass(eq=False)
class Backend:
    """A backend of ``torch.compile`` that passes each output through `change`. The call numbered `fails_at` raises."""

    change: Callable[[Tensor], Tensor] = lambda output: output
    fails_at: int = 0
    calls: int = 0
    graphs: int = 0
    notes: list[str] = field(default_factory=list)

    def __call__(self, graph: fx.GraphModule, inputs: object) -> Callable[..., Any]:
        self.graphs += 1

        def run(*args: object) -> list[Tensor]:
            self.calls += 1
            if self.calls == self.fails_at:
                raise RuntimeError("no kernel image")
            return [self.change(output) for output in graph(*args)]

        return run

    def compile(self, model: nn.Module) -> compiling.CompiledBlocks | None:
        return compiling.compile_blocks(
            [*model],
            lambda: model(torch.ones(4, 8)),
            torch.enable_grad,
            backend=self,
            keeps_activations=True,
            note=self.notes.append,
        )


class Residual(nn.Module):
    """A block that begins as the identity, like those of a model for pretraining."""

    def __init__(self) -> None:
        super().__init__()
        self.up = nn.Linear(8, 8)
        self.down = nn.Linear(8, 8, bias=False)
        nn.init.zeros_(self.down.weight)

    def forward(self, x: Tensor) -> Tensor:
        return x + self.down(self.up(x).tanh())


def residuals() -> nn.Sequential:
    return nn.Sequential(Residual(), Residual(), Residual())


def gradients(model: nn.Module, compiled: compiling.CompiledBlocks | None, samples: int = 4) -> tuple[Tensor, ...]:
    """Those of a pass with activation checkpointing."""
    inputs = torch.arange(8.0 * samples).view(-1, 8).sin().requires_grad_()
    with torch.enable_grad() if compiled is None else compiled.applied(), recomputing(model):
        total = model(inputs).square().sum()
    return torch.autograd.grad(total, [*model.parameters()])


def test_equal_blocks_and_all_batch_sizes_share_one_compilation(calls: list[bool]) -> None:
    model = residuals()
    backend = Backend()
    random_state = torch.get_rng_state()
    compiled = backend.compile(model)
    assert torch.equal(torch.get_rng_state(), random_state)
    assert all(weight.grad is None for weight in model.parameters())
    for samples in (4, 3, 9, 1):
        calls.clear()
        torch.testing.assert_close(gradients(model, compiled, samples), gradients(model, None, samples))
        assert {*calls} == {samples > 1}
    assert (backend.graphs, backend.notes) == (1, [])
    assert not any("forward" in vars(block) for block in model)


def broken(output: Tensor) -> Tensor:
    raise RuntimeError("no kernel image\nand a long explanation")


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        (broken, "compiling failed (RuntimeError: no kernel image)"),
        (lambda output: 1.1 * output, "their outputs differ from the eager ones by 10.0%"),
        (lambda output: 1.1 * output - 0.1 * output.detach(), "their gradients differ from the eager ones by 10.0%"),
        (lambda output: output * torch.nan, "their outputs differ"),
        (lambda output: output.expand(9, -1, -1).exp().log()[0], "they would take"),
    ],
    ids=["error", "outputs", "gradients", "not a number", "memory"],
)
def test_blocks_that_fail_the_check_stay_eager(change: Callable[[Tensor], Tensor], problem: str) -> None:
    backend = Backend(change)
    assert backend.compile(residuals()) is None
    (note,) = backend.notes
    assert note.startswith(f"the model's blocks run uncompiled: {problem}")


def test_a_later_failure_leaves_the_pass_correct_and_the_blocks_eager() -> None:
    """The first block is recomputed with the compiled code, as it has run before the second one fails."""
    model = residuals()
    backend = Backend(fails_at=3)
    compiled = backend.compile(model)
    for _ in range(2):
        torch.testing.assert_close(gradients(model, compiled), gradients(model, None))
    assert backend.calls == 4
    assert backend.notes == [
        "the model's blocks run uncompiled: the compiled code failed (RuntimeError: no kernel image)"
    ]


def test_another_precision_is_reported_and_not_compiled() -> None:
    model = residuals()
    backend = Backend()
    compiled = backend.compile(model)
    with torch.autocast("cpu"):
        torch.testing.assert_close(gradients(model, compiled), gradients(model, None))
    assert (backend.graphs, len(backend.notes)) == (1, 1)


def test_hooks_inside_a_block_still_run() -> None:
    model = residuals()
    compiled = Backend().compile(model)
    model[1].down.register_forward_hook(lambda layer, inputs, output: output + 1)
    torch.testing.assert_close(gradients(model, compiled), gradients(model, None))


@pytest.mark.parametrize("backend", ["aot_eager", pytest.param("inductor", marks=pytest.mark.slow)])
def test_the_fused_blocks_of_lfm2_compile(backend: str, calls: list[bool]) -> None:
    model = miniature("lfm2")
    lean.apply(model, fastest=True)
    names = [*model.state_dict()]
    notes = list[str]()
    compiled = compiling.compile_blocks(
        model.model.layers,
        lambda: next_token(model, BATCH),
        torch.enable_grad,
        backend=backend,
        keeps_activations=True,
        note=notes.append,
    )
    assert compiled is not None, notes
    with compiled.applied():
        result = loss_and_gradients(model, BATCH)
        assert [*model.state_dict()] == names
    torch.testing.assert_close(result, loss_and_gradients(model, BATCH), rtol=1e-4, atol=1e-5)
    assert calls == [True] * len(model.model.layers)


@pytest.mark.parametrize(
    "plan",
    [
        ("plan.recompute=true",),
        ("plan.name=even", "plan.execution=modules"),
        pytest.param(("plan.name=even", "plan.execution=modules", "plan.recompute=true"), marks=pytest.mark.slow),
    ],
    ids=["replicas", "pipeline", "recomputing pipeline"],
)
def test_compiled_workers_train_as_one_process(job_file: Path, plan: tuple[str, ...], calls: list[bool]) -> None:
    check_exact(load(job_file, (*BASE, "batch.size=4", *ALWAYS, *plan)), clusters.local(2))
    assert len(calls) >= 8
    assert all(calls)


@pytest.mark.slow
def test_deferred_weight_gradients_stay_exact(job_file: Path) -> None:
    plan = ("plan.name=even", "plan.execution=modules", "plan.schedule=zero-bubble")
    check_exact(load(job_file, (*BASE, "batch.size=4", *ALWAYS, *plan)), clusters.local(2))


def notes_of(job: Job, epochs: int = 1) -> list[str]:
    """What one worker says while it takes a step in each of these membership epochs."""
    cluster = clusters.local(1)
    plan = planning.plan(job, cluster)
    notes = list[str]()

    async def program(world: World) -> None:
        parts = None
        for step in range(epochs):
            parts = select_executor(world, job, plan, note=notes.append).assemble(before=parts)
            await parts.trainer.step(step)

    Simulation(cluster, seed=0, threads=1).run(program, peers=plan.peers)
    return notes


def test_later_epochs_reuse_the_compiled_blocks(make_job: Callable[..., Job], calls: list[bool]) -> None:
    job = make_job("batch.size=2", "plan.compile=always", "plan.fuse_backend=eager")
    assert notes_of(job, epochs=3) == ["compiling the model's blocks, which may take a minute"]
    assert calls == [True] * 6


def test_without_a_compiler_the_run_goes_on(make_job: Callable[..., Job], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CXX", "missing-compiler")
    (note,) = notes_of(make_job("batch.size=2", "plan.compile=always"))
    assert note.startswith("the model's blocks run uncompiled: there is no C++ compiler")


@pytest.mark.parametrize(
    ("has_triton", "capability", "problem"),
    [(False, 8, "Triton is not installed"), (True, 6, "this card is too old for Triton"), (True, 8, "")],
)
def test_a_card_needs_triton(
    make_job: Callable[..., Job], monkeypatch: pytest.MonkeyPatch, has_triton: bool, capability: int, problem: str
) -> None:
    job = make_job("plan.compile=auto")
    plan = planning.plan(job, clusters.local(1))
    monkeypatch.setattr(kernels, "find_spec", lambda name: name if has_triton else None)
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda device: (capability, 0))
    assert compiling.obstacle(job, plan, plan.peers[0], loading.load(job), CUDA).partition(",")[0] == problem


@pytest.mark.parametrize(("release", "remedy"), [("2.13.0+cu130", "triton-windows==3.7.*"), ("9.1", "for torch 9.1")])
def test_windows_is_told_the_triton_that_suits_its_torch(
    monkeypatch: pytest.MonkeyPatch, release: str, remedy: str
) -> None:
    monkeypatch.setattr(kernels, "find_spec", lambda name: None)
    monkeypatch.setattr(kernels, "IS_WINDOWS", True)
    monkeypatch.setattr(torch, "__version__", release)
    assert remedy in kernels.compiler_problem(CUDA)


def test_auto_compiles_long_runs_on_cuda(make_job: Callable[..., Job], monkeypatch: pytest.MonkeyPatch) -> None:
    """A step takes an RTX 3060 about a second."""
    plan = planning.plan(make_job(), clusters.local(1))
    plan = replace(plan, costs=replace(plan.costs, forward_flops=5e11, backward_flops=1e12))

    def is_wanted(card: str, *settings: str) -> bool:
        monkeypatch.setattr(hardware, "describe", lambda kind, index: SimpleNamespace(model=card))
        return compiling.is_wanted(make_job(*settings), plan, CUDA if card else torch.device("cpu"), is_elastic=False)

    assert is_wanted("NVIDIA GeForce RTX 3060", "plan.compile=auto", "run.steps=600")
    assert not is_wanted("NVIDIA GeForce RTX 3060", "plan.compile=auto", "run.steps=60")
    assert not is_wanted("NVIDIA GeForce RTX 4090", "plan.compile=auto", "run.steps=600")
    assert not is_wanted("NVIDIA GeForce RTX 3060", "run.steps=600")
    assert not is_wanted("", "plan.compile=auto", "run.steps=600")


def test_regions_cannot_be_named_too(make_job: Callable[..., Job]) -> None:
    with pytest.raises(UserError, match=r"plan\.fuse"):
        make_job("plan.compile=auto", 'plan.fuse=["blocks.*"]')


BUSY_COMPILER = """
import time
from shoal.core.compiling import blocks
def busy(*args, difference=blocks.difference, **kwargs):
    until = time.monotonic() + 12
    while time.monotonic() < until:
        pass
    return difference(*args, **kwargs)
blocks.difference = busy
"""
"""It holds the interpreter for three times the deadline of a hosted run's peers."""


@pytest.mark.slow
def test_a_group_trains_on_while_a_joiner_compiles(node_a: Any, machines: Any, started: list[Any]) -> None:
    settings = (*ALWAYS, "mixing.name=all-reduce", "model.args.layers=2", "run.log_every=20")
    started.append(
        host := node_a.start("host", "job.toml", "--name=host", "--json", *(f"--set={each}" for each in settings))
    )
    invitation = until(host, "invitation")["invitation"]
    until(host, "step")
    started.append(
        joiner := machines("node-b").start("join", invitation, "--name=friend", "--json", prelude=BUSY_COMPILER)
    )
    began = until(joiner, "note")
    assert began["text"].startswith("compiling")
    reports = [json.loads(joiner.stdout.readline())]
    while sum(report["kind"] == "step" for report in reports) < 5:
        reports.append(json.loads(joiner.stdout.readline()))
    host.send_signal(signal.SIGINT)
    host.communicate()
    reports.append(until(joiner, "step"))
    joiner.send_signal(signal.SIGINT)
    reports += map(json.loads, joiner.communicate()[0].splitlines())
    assert not any("compil" in report.get("text", "") for report in reports)
    (log,) = node_a.home.glob("runs/*/*/events/host*.jsonl")
    events = [*map(json.loads, log.read_text().splitlines())]
    times = [event["at"] for event in events if event["kind"] == "step"]
    assert max(later - earlier for earlier, later in pairwise(times)) < 12, "the host has waited for the compiler"
    shares = [event["shares"] for event in events if event["kind"] == "synchronisation"]
    assert all(next(each for each in shares if len(each) == 2).values()), "the joiner was left out"
