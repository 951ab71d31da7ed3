"""Plain loops keep their shapes under `shoal.share`."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import LambdaLR, StepLR
from torch.utils.data import ChainDataset, DataLoader, TensorDataset

import shoal
from api.sharing_groups import assert_equal
from api.sharing_replay import Replay, fresh_accelerate, replay
from shoal.api.sharing.loader import SharedLoader
from shoal.errors import UserError

pytestmark = pytest.mark.system

__all__ = ["fresh_accelerate", "replay"]

ROWS = 40


def script(*, micro: int = 8, shuffle: bool = True, dropout: float = 0.1, **options) -> SimpleNamespace:
    """The parts of a small script, and a list for what it sees."""
    torch.manual_seed(0)
    inputs = torch.randn(ROWS, 3)
    model = nn.Sequential(nn.Linear(3, 8), nn.Dropout(dropout), nn.Tanh(), nn.Linear(8, 1))
    data = TensorDataset(inputs, inputs[:, :1] * inputs[:, 1:2], torch.arange(ROWS))
    loader = DataLoader(data, batch_size=micro, shuffle=shuffle, **options)
    return SimpleNamespace(model=model, optimizer=torch.optim.SGD(model.parameters(), 0.1), loader=loader, seen=[])


def loss_of(parts: SimpleNamespace, batch) -> torch.Tensor:
    inputs, targets, rows = batch
    loss = nn.functional.mse_loss(parts.model(inputs), targets)
    rate = parts.optimizer.param_groups[0]["lr"]
    parts.seen.append(SimpleNamespace(rows=rows.tolist(), loss=loss.item(), rate=rate))
    return loss


def train(parts: SimpleNamespace, batches) -> None:
    for batch in batches:
        parts.optimizer.zero_grad()
        loss_of(parts, batch).backward()
        parts.optimizer.step()


def over_epochs(form: str, **options) -> SimpleNamespace:
    """Four epochs of five steps, after each of which the rate is halved."""
    parts = script(**options)
    scheduler = StepLR(parts.optimizer, 1, 0.5)

    def epochs(batches) -> None:
        for _ in range(4):
            count = len(parts.seen)
            train(parts, batches())
            assert len(parts.seen) > count  # a script may divide by the batches that it has counted
            scheduler.step()

    if form == "plain":
        epochs(lambda: parts.loader)
    elif form == "loader":
        loader = shoal.share(parts.model, parts.optimizer, parts.loader, epochs=4, scheduler=scheduler)
        assert len(loader) == 5 and loader.dataset is parts.loader.dataset
        epochs(lambda: loader)
    else:
        length = {"steps": 20} if form == "steps" else {"epochs": 4}
        with shoal.share(parts.model, parts.optimizer, scheduler=scheduler, **length) as run:
            epochs(lambda: run.batches(parts.loader))
    return parts


FORMS = ["loader", "epochs", "steps"]


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("has_generator", [False, True])
def test_a_loop_over_epochs_without_friends_is_unchanged(replay: Replay, form: str, has_generator: bool) -> None:
    plain, shared = (
        over_epochs(each, generator=torch.Generator().manual_seed(3) if has_generator else None)
        for each in ("plain", form)
    )
    assert shared.seen == plain.seen and len(plain.seen) == 20
    assert_equal(shared.model.state_dict(), plain.model.state_dict())
    assert replay.host.is_closed and replay.host.stopped_at is None


@pytest.mark.parametrize("form", FORMS)
def test_a_late_friend_has_the_rates_of_its_epochs_and_the_other_rows(replay: Replay, form: str) -> None:
    replay.joins_at = 12
    host, friend = (over_epochs(form) for _ in range(2))
    rates = [0.025] * 3 + [0.0125] * 5
    assert [each.rate for each in friend.seen[-8:]] == [each.rate for each in host.seen[-8:]] == rates
    assert sorted(row for each in host.seen[-5:] + friend.seen[-5:] for row in each.rows) == [*range(ROWS)]
    assert_equal(host.model.state_dict(), friend.model.state_dict())


def test_a_host_without_rows_runs_each_epoch_once_and_keeps_the_runs_weights(replay: Replay) -> None:
    replay.joins_at = 5
    replay.host_idle = range(5, 20)
    host = over_epochs("loader")
    assert len(host.seen) == 5 + 3
    assert_equal([*host.model.parameters()], replay.weights[5])


@pytest.mark.parametrize("is_closed_form", [False, True])
def test_a_friend_follows_a_rate_that_its_own_schedule_has_missed(
    replay: Replay, capsys: pytest.CaptureFixture[str], is_closed_form: bool
) -> None:
    def used_rates() -> dict[int, float]:
        parts = script()
        optimizer = parts.optimizer
        scheduler = LambdaLR(optimizer, lambda epoch: 0.7**epoch) if is_closed_form else StepLR(optimizer, 1, 0.7)
        rates = {}
        with shoal.share(parts.model, optimizer, steps=60, scheduler=scheduler) as run:
            for batch in run.batches(parts.loader):
                train(parts, [batch])
                rates[run.step] = optimizer.param_groups[0]["lr"]
                if run.step % 20 == 19:
                    scheduler.step()
        return rates

    replay.joins_at = 34
    host = used_rates()
    friend = used_rates()
    assert [*host] == [*range(60)]
    assert all(friend[step] == pytest.approx(host[step]) for step in (*range(35, 40), *range(42, 60)))
    assert capsys.readouterr().err.count("so this script follows the run's") == 1


def test_a_scheduler_of_steps_counts_those_that_others_take(replay: Replay) -> None:
    def rates() -> list[float]:
        parts = script()
        scheduler = StepLR(parts.optimizer, 1, 0.9)
        loader = shoal.share(parts.model, parts.optimizer, parts.loader, epochs=3, scheduler=scheduler)
        for _ in range(3):
            for batch in loader:
                train(parts, [batch])
                scheduler.step()
        return [each.rate for each in parts.seen]

    replay.joins_at = 12
    replay.invites = True
    assert rates()[-3:] == rates()[-3:] == pytest.approx([0.1 * 0.9**step for step in (12, 13, 14)])


def accelerated(*, is_shared: bool = True, steps: int = 6, summed: bool = False) -> SimpleNamespace:
    """A loop that accumulates four batches of three rows, and leaves by a `break`. An epoch ends with a short step."""
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=4)
    parts = script(micro=3, shuffle=False, dropout=0.0)
    scheduler = StepLR(parts.optimizer, 1, 0.9)
    model, optimizer, loader, scheduler = accelerator.prepare(parts.model, parts.optimizer, parts.loader, scheduler)
    if is_shared:
        loader = shoal.share(model, optimizer, loader, steps=steps, scheduler=scheduler)
    parts.updates = 0
    for _ in range(-(-steps // 4)):
        for batch in loader:
            with accelerator.accumulate(model):
                accelerator.backward(model[3].bias.sum() * len(batch[0]) if summed else loss_of(parts, batch))
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            parts.updates += accelerator.sync_gradients
            if parts.updates == steps:
                break
    return parts


@pytest.mark.usefixtures("fresh_accelerate")
def test_accelerates_loop_without_friends_is_unchanged(replay: Replay) -> None:
    assert accelerated().seen == accelerated(is_shared=False).seen
    assert replay.host.is_closed


@pytest.mark.usefixtures("fresh_accelerate")
def test_accelerates_loop_takes_whole_micro_batches_and_all_its_updates(replay: Replay) -> None:
    replay.joins_at = 4
    replay.host_share = 0.75
    replay.invites = True
    host = accelerated()
    friend = accelerated()
    assert host.updates == 6
    assert [each.rows for each in host.seen[-3:]] == [[12, 13, 14], [15, 16, 17], [18, 19, 20]]
    assert friend.seen[-1].rows == [21, 22, 23] and friend.seen[-1].rate == host.seen[-1].rate
    assert_equal(host.model.state_dict(), friend.model.state_dict())


@pytest.mark.usefixtures("fresh_accelerate")
def test_a_summed_loss_moves_the_weights_as_far_in_whole_micro_batches(replay: Replay) -> None:
    replay.joins_at = 1
    replay.host_share = 0.25
    shared, plain = (accelerated(is_shared=is_shared, steps=3, summed=True) for is_shared in (True, False))
    torch.testing.assert_close(shared.model[3].bias, plain.model[3].bias)


def counting(**arguments) -> SimpleNamespace:
    """A loop that steps after every second batch of ten rows."""
    parts = script(micro=10, shuffle=False, dropout=0.0)
    for number, batch in enumerate(shoal.share(parts.model, parts.optimizer, parts.loader, epochs=1, **arguments), 1):
        (loss_of(parts, batch) / 2).backward()
        if number % 2 == 0:
            parts.optimizer.step()
            parts.optimizer.zero_grad()
    return parts


def test_a_loop_that_counts_its_batches_gets_as_many_smaller_ones(replay: Replay) -> None:
    replay.joins_at = 0
    replay.host_share = 0.3
    host = counting(accumulation=2)
    assert [len(each.rows) for each in host.seen] == [3] * 4
    reference = script(dropout=0.0)
    train(reference, [reference.loader.dataset[first : first + 6] for first in (0, 20)])
    torch.testing.assert_close(host.model.state_dict(), reference.model.state_dict())


def test_a_friends_loop_that_counts_its_batches_is_tested_in_whole_steps(replay: Replay) -> None:
    replay.joins_at = 0
    replay.invites = True
    host, friend = (counting(accumulation=2) for _ in range(2))
    assert [len(each.rows) for each in friend.seen] == [10, 10, *[5] * 8]
    assert_equal(host.model.state_dict(), friend.model.state_dict())


def test_accumulation_that_was_not_declared_is_refused_at_the_first_batch(replay: Replay) -> None:
    with pytest.raises(UserError, match=r"accumulation.*the optimizer has not stepped"):
        counting()
    assert replay.host.is_closed


def test_a_step_that_a_loss_scaler_skips_is_no_accumulation(replay: Replay) -> None:
    parts = script()
    scaler = torch.amp.GradScaler("cpu")
    loader = shoal.share(parts.model, parts.optimizer, parts.loader, epochs=1)
    for batch in loader:
        parts.optimizer.zero_grad()
        scaler.scale(loss_of(parts, batch) * (torch.inf if loader.step in (0, 4) else 1.0)).backward()
        scaler.step(parts.optimizer)
        scaler.update()
    assert loader.step == 5 and replay.host.is_closed


def test_the_run_ends_with_the_last_update_even_if_the_loader_is_never_exhausted(replay: Replay) -> None:
    parts = script()
    batches = iter(shoal.share(parts.model, parts.optimizer, parts.loader, steps=3))
    train(parts, (next(batches) for _ in range(3)))
    assert replay.host.is_closed


def test_looking_at_a_batch_and_evaluating_take_no_step(replay: Replay) -> None:
    def run() -> SimpleNamespace:
        parts = script()
        loader = shoal.share(parts.model, parts.optimizer, parts.loader, epochs=2)
        next(iter(loader))
        for epoch in (1, 2):
            train(parts, loader)
            with torch.no_grad():
                assert sum(len(rows) for _, _, rows in loader) == ROWS
            assert loader.step == 5 * epoch
        return parts

    replay.joins_at = 3
    assert_equal(run().model.state_dict(), run().model.state_dict())


def test_a_script_that_stops_early_ends_the_run_at_its_exit(replay: Replay, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("sys.last_value", raising=False)
    parts = script()
    train(parts, shoal.share(parts.model, parts.optimizer, parts.loader, epochs=3))
    assert not replay.host.is_closed
    SharedLoader._leave_at_exit()
    assert replay.host.is_closed and replay.host.stopped_at == 5


def test_a_resumed_loop_goes_on_within_its_epoch(replay: Replay) -> None:
    parts = script(shuffle=False)
    loader = shoal.share(parts.model, parts.optimizer, parts.loader, epochs=3, first_step=8)
    for _ in range(1, 3):
        train(parts, loader)
    assert [each.rows[0] for each in parts.seen] == [24, 32, 0, 8, 16, 24, 32]


def test_epochs_in_a_while_statement_keep_their_model(replay: Replay, capsys: pytest.CaptureFixture[str]) -> None:
    parts = script()
    epochs = [0, 1]
    with shoal.share(parts.model, parts.optimizer, steps=10) as run:
        while epochs:
            epochs.pop()
            train(parts, run.batches(parts.loader))
    assert len(parts.seen) == 10 and "pass epochs=" in capsys.readouterr().err


def test_a_sweep_around_a_single_loop_is_no_loop_over_epochs(replay: Replay) -> None:
    for parts in (script(), script()):
        replay.host = None
        with shoal.share(parts.model, parts.optimizer, steps=12) as run:
            train(parts, run.batches(parts.loader))
        assert len(parts.seen) == 12


LIGHTNING = type("Trainer", (), {"__module__": "lightning.pytorch.trainer.trainer"})


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda parts: {"trainer_or_model": LIGHTNING()}, "a Lightning Trainer"),
        (lambda parts: {"trainer_or_model": [parts.model] * 2}, "a list is neither.*ModuleList"),
        (lambda parts: {"optimizer": [parts.optimizer] * 2}, "a list is not an optimizer"),
        (lambda parts: {"scheduler": []}, "a list is not a scheduler"),
        (lambda parts: {"scheduler": StepLR(parts.optimizer, 1) and None}, "the optimizer has a scheduler"),
        (lambda parts: {"loader": [*parts.loader]}, "come from a list"),
        (lambda parts: {"loader": SimpleNamespace(dataset=parts.loader.dataset)}, "come from a SimpleNamespace"),
        (lambda parts: {"loader": DataLoader(ChainDataset([]))}, "streamed"),
        (lambda parts: {"steps": 3}, "either its epochs or its steps"),
        (lambda parts: {"epochs": 1.5}, "epochs.*a whole number"),
        (lambda parts: {"first_step": 5}, "only 5 steps"),
    ],
)
def test_what_cannot_be_shared_is_refused_by_name(replay: Replay, change, message: str) -> None:
    parts = script()
    arguments = {"trainer_or_model": parts.model, "optimizer": parts.optimizer, "loader": parts.loader, "epochs": 1}
    with pytest.raises(UserError, match=message):
        next(iter(shoal.share(**arguments | change(parts))))
    assert replay.host is None
