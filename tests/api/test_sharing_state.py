"""Members end with the same state, or the friend fails and names the tensor that differs."""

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
from shoal.errors import ShoalError, UserError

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


def test_buffers_beyond_the_size_of_a_report_end_equal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state, "MOST_BYTES", 0)
    host = trained(Network())
    assert_equal(trained(Network()), host)


def test_a_friend_fails_if_a_tensor_cannot_be_sent(replay: Replay, monkeypatch: pytest.MonkeyPatch) -> None:
    replay.invites = True
    monkeypatch.setattr(state, "MOST_BYTES", 0)
    monkeypatch.setattr(state, "MOST_LAST_BYTES", 0)
    trained(Network().eval())
    with pytest.raises(UserError, match=r"mean differs among the members.*take the model from the host"):
        trained(Network().eval())


def test_a_friend_fails_if_a_constant_differs_by_more_than_its_precision(replay: Replay) -> None:
    def with_constant(value: float, dtype: torch.dtype) -> None:
        model = Network().eval()
        model.register_buffer("frequencies", torch.full((4,), value, dtype=dtype))
        trained(model)

    replay.invites = True
    with_constant(0.123, torch.float32)
    with_constant(0.123, torch.bfloat16)
    with pytest.raises(UserError, match="frequencies differs from the run's, and is not trained"):
        with_constant(0.456, torch.float32)


def with_averages(count: int, *, is_given: bool = False) -> list[dict]:
    model = Network().eval()
    averages = [copy.deepcopy(model).requires_grad_(not is_given) for _ in range(count)]
    shared = nn.ModuleList([model, *averages]) if is_given else None

    def update(_: int) -> None:
        for number, average in enumerate(averages, 1):
            average.last.weight.detach().lerp_(model.last.weight.detach(), 0.1 * number)

    trained(model, update, shared)
    return [average.state_dict() for average in averages]


@pytest.mark.parametrize(("count", "is_given"), [(1, False), (2, True)])
def test_moving_averages_end_equal(replay: Replay, count: int, is_given: bool) -> None:
    replay.invites = True
    host = with_averages(count, is_given=is_given)
    assert_equal(with_averages(count, is_given=is_given), host)


def test_a_friend_fails_if_it_cannot_tell_its_moving_averages_apart(replay: Replay) -> None:
    replay.invites = True
    with_averages(2)
    with pytest.raises(UserError, match=r"a further model's last\.weight differs.*ModuleList"):
        with_averages(2)


def test_a_friend_fails_if_it_has_passed_over_the_step_that_freezes_a_layer(replay: Replay) -> None:
    def freezing() -> None:
        model = Network().eval()
        trained(model, lambda step: step == 5 and model.last.requires_grad_(False))

    replay.invites = True
    freezing()
    with pytest.raises(UserError, match="has frozen 0 of the shared parameters, and the run 2"):
        freezing()


def growing(change: str, *, is_shared: bool = True) -> torch.Tensor:
    """A table that is trained only in the last of four epochs, in which each row occurs once."""
    model = nn.ModuleDict({"table": nn.Embedding.from_pretrained(torch.zeros(40, 2)), "head": nn.Linear(1, 1)})
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    loader = DataLoader(range(40), batch_size=8, shuffle=True)
    if is_shared:
        loader = shoal.share(model, optimizer, loader, epochs=4)
    table = model["table"].weight
    for epoch in range(4):
        if epoch == 3 and change == "unfrozen":
            table.requires_grad_()
        elif epoch == 3:
            table = nn.Parameter(torch.zeros(40, 2))
            optimizer.add_param_group({"params": [table]})
        for rows in loader:
            optimizer.zero_grad()
            (table[rows].mean() + model["head"].bias.sum()).backward()
            optimizer.step()
    return table.detach()


@pytest.mark.parametrize("change", ["unfrozen", "added"])
@pytest.mark.parametrize("joins_at", [12, 17])
def test_a_host_trains_new_parameters_alone_and_its_friend_fails(replay: Replay, change: str, joins_at: int) -> None:
    replay.joins_at = joins_at
    replay.invites = True
    assert torch.equal(growing(change), growing(change, is_shared=False))
    assert replay.host.stopped_at == 15
    with pytest.raises(ShoalError, match=r"the host has ended the run.* is trained, but was not when sharing began"):
        growing(change)


def test_a_friend_that_trains_a_new_parameter_before_its_host_fails(replay: Replay) -> None:
    replay.invites = True
    trained(Network().eval())
    model = Network().eval()
    with pytest.raises(UserError, match=r"first\.weight is trained, but was not when sharing began"):
        trained(model, lambda step: step == 14 and model.first.requires_grad_())


def test_a_friend_may_evaluate_after_the_run_but_only_the_host_trains_on(replay: Replay) -> None:
    def overrunning(*, trains_on: bool) -> None:
        model = nn.Linear(2, 1)
        optimizer = torch.optim.SGD(model.parameters())
        loader = shoal.share(model, optimizer, DataLoader(torch.ones(16, 2), batch_size=4), epochs=4)
        for epoch in range(5):
            for inputs in loader:
                model(inputs).mean().backward()
                if epoch < 4 or trains_on:
                    optimizer.step()
                optimizer.zero_grad()

    replay.invites = True
    overrunning(trains_on=True)
    overrunning(trains_on=False)
    with pytest.raises(UserError, match="has ended after step 16, but the loop trains on"):
        overrunning(trains_on=True)


def test_a_damaged_report_is_left_out_and_the_script_says_what_it_could_not_compare(
    replay: Replay, capsys: pytest.CaptureFixture[str]
) -> None:
    for step, damaged in ((13, b"\xff"), (19, b'{"trained": 99, "is_host": false, "rates": []}\nnonsense')):
        replay.reports[step]["friend"] = damaged
    trained(Network())
    assert "mean (and 3 more) could not be compared at the end" in capsys.readouterr().err
