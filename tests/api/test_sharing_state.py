"""Members end with the same state, or name the tensor that differs."""

from __future__ import annotations

import copy
from collections.abc import Callable

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import shoal
from api.sharing_groups import assert_equal
from api.sharing_replay import Replay, replay
from shoal.api.sharing import state

pytestmark = pytest.mark.system

__all__ = ["replay"]


class Network(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.first = nn.Linear(3, 4).requires_grad_(False)
        self.norm = nn.BatchNorm1d(4)
        self.last = nn.Linear(4, 1)
        self.register_buffer("mean", torch.zeros(()))

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        self.mean = 0.9 * self.mean + 0.1 * inputs.mean()
        return self.last(self.norm(self.first(inputs)))


def trained(model: Network, after_step: Callable[[int], object] = int, shared: nn.Module | None = None) -> dict:
    """The state of `model` after 20 steps, with a learned scale that is outside it."""
    scale = nn.Parameter(torch.ones(()))
    optimizer = torch.optim.SGD([*model.parameters(), scale], 0.05)
    loader = DataLoader(torch.randn(40, 3, generator=torch.Generator().manual_seed(0)), batch_size=8)
    with shoal.share(shared or model, optimizer, steps=20) as run:
        for inputs in run.batches(loader):
            optimizer.zero_grad()
            nn.functional.mse_loss(scale * model(inputs), inputs[:, :1]).backward()
            optimizer.step()
            after_step(run.step)
    return {**(shared or model).state_dict(), "scale": scale}


def unfrozen() -> dict:
    model = Network()
    return trained(model, lambda step: step == 3 and model.first.requires_grad_())


@pytest.fixture(autouse=True)
def late_friend(replay: Replay) -> None:
    replay.joins_at = 12


def test_buffers_and_parameters_outside_the_model_end_equal(capsys: pytest.CaptureFixture[str]) -> None:
    host = trained(Network())
    assert_equal(trained(Network()), host)
    assert host["scale"] != 1 and host["mean"] != 0 and host["norm.num_batches_tracked"] == 20
    assert "differs" not in capsys.readouterr().err


def test_frozen_batch_normalisation_is_accepted_and_stays_as_it_is(capsys: pytest.CaptureFixture[str]) -> None:
    host = trained(Network().eval())
    assert_equal(trained(Network().eval()), host)
    assert not host["norm.running_mean"].any()
    assert "norm." not in capsys.readouterr().err


def test_a_late_friend_takes_the_buffers_when_it_joins() -> None:
    trained(Network())
    model = Network()
    counts = []
    trained(model, lambda _: counts.append(int(model.norm.num_batches_tracked)))
    assert counts[:3] == [1, 14, 15]


def test_a_layer_that_is_unfrozen_later_ends_equal_and_is_named(capsys: pytest.CaptureFixture[str]) -> None:
    host = unfrozen()
    assert_equal(unfrozen(), host)
    assert not torch.equal(host["first.weight"], Network().first.weight)
    assert "first.weight (and 1 more) is trained, but was not when sharing began" in capsys.readouterr().err


def test_a_tensor_that_is_too_large_to_send_is_named(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(state, "MOST_BYTES", 80)
    host = unfrozen()
    friend = unfrozen()
    assert [name for name in host if not torch.equal(host[name], friend[name])] == ["first.weight"]
    assert "first.weight differs among the members" in capsys.readouterr().err


def test_a_constant_that_has_always_differed_is_named_unless_by_its_precision(
    capsys: pytest.CaptureFixture[str],
) -> None:
    for value in (0.123, 0.456):
        model = Network()
        model.register_buffer("frequencies", torch.full((4,), value))
        model.register_buffer("rounded", torch.full((4,), 0.123, dtype=torch.bfloat16 if value > 0.2 else None))
        trained(model)
    assert "shoal: frequencies differs among the members" in capsys.readouterr().err


@pytest.mark.parametrize("is_given", [False, True])
def test_a_moving_average_is_shared_or_named(capsys: pytest.CaptureFixture[str], is_given: bool) -> None:
    def with_average() -> dict:
        model = Network()
        average = copy.deepcopy(model).requires_grad_(False)
        shared = nn.ModuleList([model, average]) if is_given else None
        trained(model, lambda _: average.last.weight.lerp_(model.last.weight.detach(), 0.1), shared)
        return average.state_dict()

    host = with_average()
    friend = with_average()
    assert torch.equal(host["last.weight"], friend["last.weight"]) is is_given
    assert ("last.weight of another Network has changed" in capsys.readouterr().err) is not is_given


def test_a_damaged_report_is_left_out_and_the_script_says_what_it_could_not_compare(
    replay: Replay, capsys: pytest.CaptureFixture[str]
) -> None:
    for step, damaged in ((13, b"\xff"), (19, b'{"trained": 99, "is_host": false, "rates": []}\nnonsense')):
        replay.reports[step]["friend"] = damaged
    trained(Network())
    assert "mean (and 3 more) could not be compared at the end" in capsys.readouterr().err
