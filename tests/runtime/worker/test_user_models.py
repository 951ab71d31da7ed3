"""What people bring is planned, trained and written out, or one line says what to change."""

from __future__ import annotations

from pathlib import Path

import pytest
import safetensors.torch
import torch

from runtime.worker import brought
from shoal import cluster as clusters
from shoal import job
from shoal.cli.main import main
from shoal.core import costs, loading
from shoal.errors import UserError
from shoal.export.export import export, newest
from shoal.planners import planning
from shoal.runtime.worker import Report, RunFolder
from shoal.simulation.jobs import rehearse

pytestmark = pytest.mark.system

JOB = """
[model]
factory = "runtime.worker.brought:net"
loss = "runtime.worker.brought:loss"
[data]
source = "runtime.worker.brought:points"
[batch]
size = 8
micro = 2
[run]
steps = 4
log_every = 1
threads = 1
"""


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "job.toml").write_text(JOB)
    return tmp_path / "job.toml"


def train(file: Path, *settings: str) -> tuple[dict[str, torch.Tensor], list[Report]]:
    """What `shoal export` writes after two workers' run, and what they said."""
    loaded = job.load(file, settings)
    cluster = clusters.local(2)
    reports = list[Report]()
    folder = RunFolder(file.parent / "run").make()
    rehearse(loaded, cluster, planning.plan(loaded, cluster), folder=folder, tell=reports.append).or_raise()
    written = export(loaded, newest(folder.checkpoints, None), file.parent / "out")
    return safetensors.torch.load_file(written.path), reports


@pytest.mark.parametrize("factory", ["weight_normed", "Holding", "Turning", "compiled"])
def test_a_model_trains_like_the_plain_one_and_keeps_its_names(file: Path, factory: str) -> None:
    plain, _ = train(file)
    result, _ = train(file, f"model.factory=runtime.worker.brought:{factory}")
    names = {name.removeprefix("net.") for name in result}
    assert names >= plain.keys() - {"0.weight"}
    same = "2.bias" if factory in ("weight_normed", "compiled") else "net.2.bias"
    torch.testing.assert_close(result[same], plain["2.bias"], rtol=0, atol=2e-4)
    if factory == "Turning":
        assert (result["turn"].tolist(), result["phase"].tolist()) == ([pytest.approx(0.6 + 0.8j)], [1 - 2j])


def test_a_probing_pass_does_not_change_the_model() -> None:
    model = brought.Holding()
    model.register_buffer("count", torch.zeros(1))
    model.register_forward_hook(lambda module, args, out: module.count.add_(1) and None)
    model.net[0].weight.grad = kept = torch.ones(4, 1)
    before = {name: value.clone() for name, value in model.state_dict().items()}
    costs.profile(model, brought.loss, brought.points()[:2])
    assert (model.calls, model.seen, model.net[0].weight.grad is kept) == (0, [], True)
    assert model.net[2].weight.grad is None
    assert all(torch.equal(value, before[name]) for name, value in model.state_dict().items())


@pytest.mark.parametrize("log_every", [1, 100])
def test_a_run_fails_rather_than_leave_unfrozen_layers_untrained(file: Path, log_every: int) -> None:
    with pytest.raises(UserError, match=r"the model has unfrozen net.0.bias.*net.0.weight.*leave requires_grad on"):
        train(file, "model.factory=runtime.worker.brought:Thawing", f"run.log_every={log_every}")


def test_layers_that_only_the_forward_pass_has_frozen_are_trained(file: Path) -> None:
    start = loading.load(job.load(file)).model.state_dict()["0.weight"]
    moved, _ = train(file, "model.factory=runtime.worker.brought:Thawing", "model.args.frozen=false")
    assert not torch.equal(moved["net.0.weight"], start)


@pytest.mark.each_value_once
@pytest.mark.parametrize(
    ("name", "why"),
    [
        ("mean", r"mean returned one number instead of two; return \(sum over the targets, their number\)"),
        ("nothing", "nothing returned a NoneType"),
        ("detached", "the loss has no gradient in what detached returned"),
        ("each", r"each returned a sum of shape \(\w+, 1\); return \(sum over the targets, their number\)$"),
    ],
)
@pytest.mark.parametrize("plan", ["data-parallel", "even", '{name="even", layers=["0", "1", "2"]}'])
def test_a_loss_with_a_wrong_result_is_refused_with_the_expected_form(
    file: Path, name: str, why: str, plan: str
) -> None:
    loaded_job = job.load(
        file,
        [f"model.loss=runtime.worker.brought:{name}", f"plan={plan}" if plan.startswith("{") else f"plan.name={plan}"],
    )
    with pytest.raises(UserError, match=f"model.loss: {why}"):
        planning.plan(loaded_job, clusters.local(2))


@pytest.mark.parametrize("planner", ["data-parallel", "even"])
def test_a_table_without_a_row_for_some_of_the_data_is_refused(file: Path, planner: str) -> None:
    (file.parent / "a.txt").write_text("a" * 600 + "é" * 9, encoding="utf-8")
    settings = ['data={source="files", files=["a.txt"], sequence=16}', "model={args={vocab=120, width=16}}"]
    with pytest.raises(
        UserError, match=r"model.args: the data has token ids up to 195, and the model's .* has 120 rows"
    ):
        planning.plan(job.load(file, settings), clusters.local(2))


def test_a_factory_that_raises_is_shown_by_its_own_lines(file: Path, capsys: pytest.CaptureFixture[str]) -> None:
    file.write_text(JOB.replace("runtime.worker.brought:net", "runtime.worker.brought:failing"))
    with pytest.raises(SystemExit) as ended:
        main(["plan", str(file)])
    assert ended.value.code == 2
    own, _, last = capsys.readouterr().err.strip().rpartition("\n")
    assert own.count("File ") == 1 and "in failing" in own and own.endswith("KeyError: 'deep'")
    shown = "model.factory: runtime.worker.brought:failing fails: KeyError: 'deep' ("
    assert last.startswith(f"shoal: {file}:3: {shown}")


@pytest.mark.parametrize(
    "buffer", [torch.zeros(1).expand(5), torch.eye(3).to_sparse(), torch.zeros(2).cfloat().conj()], ids=["0", "1", "2"]
)
def test_a_model_may_hold_buffers_of_any_kind(buffer: torch.Tensor) -> None:
    model = brought.net()
    plain = costs.profile(model, brought.loss, brought.points()[:2])
    model.register_buffer("kept", buffer)
    assert costs.profile(model, brought.loss, brought.points()[:2]) == plain
    assert model.kept is buffer
