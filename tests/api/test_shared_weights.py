"""A script's weights as one vector, and what `SharedSteps` does when its launcher fails."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from torch import Tensor, nn

from shoal.api.sharing import member
from shoal.api.sharing.member import LauncherProcess, ShareOptions
from shoal.api.sharing.orders import OrderFollower
from shoal.api.sharing.steps import SharedSteps
from shoal.api.sharing.weights import TrainableWeights
from shoal.errors import ShoalError
from shoal.launcher.spec import Elastic

STEPS = 10


def flat(weights: TrainableWeights) -> Tensor:
    vector = torch.zeros(weights.size)
    weights.store(vector)
    return vector


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_pieces_move_and_report_exactly_their_elements_in_any_memory_format(dtype: torch.dtype) -> None:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Conv2d(3, 5, 2), nn.Linear(7, 9)).to(dtype=dtype, memory_format=torch.channels_last)
    weights = TrainableWeights(model)
    count = sum(parameter.numel() for parameter in model.parameters())
    assert not model[0].weight.is_contiguous()
    for start, stop in pairwise([0, 13, 60, 61, 100, weights.size]):
        old = flat(weights)
        new = (old + 0.25).to(dtype).float()
        weights.shift(start, stop, old=old, new=new)
        expected = old.clone()
        expected[start : min(stop, count)] = new[start : min(stop, count)]
        torch.testing.assert_close(flat(weights), expected)
        change = torch.zeros(weights.size)
        weights.store_change(0, stop, old=old, change=change)
        torch.testing.assert_close(change, old - expected)


def test_shifts_that_bfloat16_cannot_hold_add_up_and_are_not_reported_as_progress() -> None:
    model = nn.ParameterList([torch.ones(64, dtype=torch.bfloat16)])
    weights = TrainableWeights(model)
    known = torch.ones(64)
    change = torch.ones(64)
    for _ in range(100):
        weights.shift(0, 64, old=known, new=known + 0.001)
        known += 0.001
        weights.store_change(0, 64, old=known, change=change)
        assert not change.any()
    assert torch.equal(model[0], known.bfloat16())


def test_the_matrices_are_the_trained_weights_of_linear_layers() -> None:
    model = nn.Sequential(nn.Embedding(11, 4), nn.Linear(4, 6), nn.Linear(6, 4), nn.Linear(4, 3))
    model[2].requires_grad_(False)
    assert TrainableWeights(model).matrices() == [(44, 6, 4), (74, 3, 4)]


class Session:
    """Stands in for a launcher that never starts a worker."""

    def __init__(self, *_: object, **__: object) -> None:
        self.reports: list[dict[str, Any]] = []
        self.text: list[str] = []
        self.status: dict[str, Any] = {}
        self.folder = None
        self.is_ended = False
        self.failure: ShoalError | None = None

    def has_ended(self) -> bool:
        return self.is_ended

    def error(self) -> ShoalError | None:
        return self.failure

    def request_stop(self) -> None:
        pass

    def kill(self) -> None:
        self.is_ended = True


@pytest.fixture
def model() -> nn.Module:
    return nn.ParameterList([torch.zeros(64)])


@pytest.fixture
def host(model: nn.Module, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[SharedSteps]:
    """The steps of a host that has had a friend, and so waits for its worker."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(member, "OwnSession", Session)
    monkeypatch.setattr(member, "POLL_S", 0.005)
    monkeypatch.setattr(member.ScriptFolder, "was_visited", True)
    options = ShareOptions(invitation=None, placement=Elastic())
    steps = SharedSteps(options, TrainableWeights(model), {}, batch=4, seed=0, first=0, steps=STEPS)
    yield steps
    steps.close()


def own_steps(steps: SharedSteps) -> list[int]:
    """Go through the loop. Returns the steps for which the script takes its own batches."""
    own = []
    for step in range(STEPS):
        assert steps.begin(step) is None and not steps.is_over
        if not steps.is_shared:
            own.append(step)
        steps.end(step)
    assert steps.load_agreed(STEPS)
    return own


def test_a_step_that_is_not_timed_leaves_the_scripts_speed(model: nn.Module) -> None:
    link = Mock(now=Mock(side_effect=[0.0, 4.0, 4.0, 8.0, 8.0, 8.0]))
    follower = OrderFollower(link, TrainableWeights(model), batch=4, is_shared=False)
    for step in range(3):
        follower.begin(step)
        follower.end(step, 0.0, b"", is_timed=step < 2)
    assert follower.row_s == 1.0


def test_a_host_gives_up_on_a_silent_launcher_and_trains_alone(
    host: SharedSteps, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(member, "SILENCE_S", 0.02)
    assert own_steps(host) == [*range(STEPS)]
    assert "training alone from here on" in (said := capsys.readouterr().err) and "has not answered" in said


@pytest.mark.parametrize("failure", [None, ShoalError("a friend's gradients were not finite")])
def test_a_run_that_ends_early_never_ends_the_hosts_script(
    host: SharedSteps, model: nn.Module, monkeypatch: pytest.MonkeyPatch, failure: ShoalError | None
) -> None:
    monkeypatch.setattr(LauncherProcess, "result", lambda self: (4, torch.full((64,), 4.0)))
    host.member._session.is_ended = True
    host.member._session.failure = failure
    assert own_steps(host) == [*range(4, STEPS)]
    assert model[0].eq(4).all()
