"""Lightning's callbacks that prune, average, clamp and unfreeze weights, and modules that save only part of them."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch

pytest.importorskip("accelerate")
pytest.importorskip("lightning")

from lightning.pytorch import Callback
from lightning.pytorch.callbacks import BackboneFinetuning, EMAWeightAveraging, ModelCheckpoint, ModelPruning

from integrations import hf_loops
from integrations.lifecycles import Settings, lightning_loaders, lightning_trainer
from integrations.lightning_loops import Module
from wrapper.loops import Loops
from wrapper.oracles import Values, assert_close, distance, mean_of, run, values

pytestmark = [pytest.mark.system, pytest.mark.xdist_group("frameworks")]

GOSSIP = {"mixing": "gossip", "drift_alarm": 9.0, "find_unused_parameters": True}
ALL_REDUCE = {"mixing": "all-reduce"}


class Watch(Callback):
    def __init__(self) -> None:
        self.local: list[Values] = []

    def on_train_batch_end(self, trainer: Any, pl_module: Any, *args: Any) -> None:  # type: ignore[override]
        self.local.append(values(pl_module))


def fit(module: Module, settings: Settings, callbacks: list[Any], resume: str | None = None, **options: Any) -> Values:
    try:
        lightning_trainer(settings, callbacks, **options).fit(module, *lightning_loaders(), ckpt_path=resume)
        return values(module)
    finally:
        hf_loops.forget()


def saving(folder: str) -> ModelCheckpoint:
    return ModelCheckpoint(folder, filename="{step}", save_top_k=-1)


def pruned(rank: int, folder: str, settings: Settings) -> Values:
    pruning = ModelPruning(
        "l1_unstructured", parameter_names=["weight"], amount=0.2, use_lottery_ticket_hypothesis=False
    )
    return fit(Module(False), settings, [pruning, saving(folder)], max_epochs=4)


def test_a_pruned_model_stays_pruned(loops: Loops, tmp_path: Path) -> None:
    def zeros(found: Values) -> int:
        return sum(int((value == 0).sum()) for name, value in found.items() if name.endswith("weight"))

    expected, _ = run(loops, 2, pruned, str(tmp_path / "ddp"), None)
    assert zeros(expected) > 30
    for settings in (ALL_REDUCE, GOSSIP):
        folder = tmp_path / settings["mixing"]
        one, other = run(loops, 2, pruned, str(folder), settings)
        assert_close(one, other, atol=0)
        saved = torch.load(folder / "step=8.ckpt", weights_only=True)["state_dict"]
        assert_close({name: saved[name] for name in one}, one)
        assert zeros(one) == zeros(expected)
        if settings is ALL_REDUCE:
            assert_close(one, expected, atol=0)


def smoothed(rank: int, folder: str, resume: str | None) -> tuple[list[Values], list[Values], Values]:
    module, watch = Module(False), Watch()
    end = fit(module, GOSSIP, [watch, EMAWeightAveraging(decay=0.5), saving(folder)], resume)
    return watch.local, module.evaluated, end


def test_a_moving_average_is_that_of_the_mean_and_resumes(loops: Loops, tmp_path: Path) -> None:
    (one, evaluated, end), (other, _, same) = run(loops, 2, smoothed, str(tmp_path), None)
    averages = [mean_of([one[0], other[0]])]
    for pair in zip(one[1:], other[1:], strict=True):
        averages.append(mean_of([averages[-1], mean_of(list(pair))]))
    assert distance(one[-1], other[-1]) > 1e-4
    for found, expected in zip([*evaluated, end, same], [*averages[1::2], averages[-1], averages[-1]], strict=True):
        assert_close(found, expected)
    saved = torch.load(tmp_path / "step=4.ckpt", weights_only=True)["state_dict"]
    assert_close({name: saved[name] for name in end}, averages[3])
    for _, _, again in run(loops, 2, smoothed, str(tmp_path), str(tmp_path / "step=2.ckpt")):
        assert_close(again, end, atol=0)


class HeadOnly(Module):
    """Its checkpoints omit the frozen part."""

    def __init__(self) -> None:
        super().__init__(False)
        self.strict_loading = False
        self.first.requires_grad_(False)

    def state_dict(self) -> dict[str, Any]:  # type: ignore[override]
        return {name: value for name, value in super().state_dict().items() if not name.startswith("first")}


def partly_saved(rank: int, folder: str, settings: Settings, resume: str | None) -> Values:
    return fit(HeadOnly(), settings, [saving(folder)], resume)


@pytest.mark.parametrize("settings", [GOSSIP, ALL_REDUCE], ids=lambda settings: settings["mixing"])
def test_a_module_may_save_only_part_of_its_state(loops: Loops, tmp_path: Path, settings: Settings) -> None:
    one, other = run(loops, 2, partly_saved, str(tmp_path), settings, None)
    again, _ = run(loops, 2, partly_saved, str(tmp_path), settings, str(tmp_path / "step=2.ckpt"))
    assert_close(one, other, atol=0)
    assert_close(one, again, atol=0)
    assert distance(one, values(HeadOnly())) > 1e-3


class Staged(Module):
    """Its backbone is unfrozen by a callback, and its head clamped after every step."""

    def __init__(self) -> None:
        super().__init__(False)

    @property
    def backbone(self) -> torch.nn.Module:
        return self.first

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.second.parameters(), lr=0.1)

    def on_train_batch_end(self, *args: Any) -> None:  # type: ignore[override]
        with torch.no_grad():
            self.get_parameter("second.0.weight").clamp_(-0.1, 0.1)


def staged(rank: int, settings: Settings) -> tuple[list[Values], Values]:
    watch = Watch()
    end = fit(Staged(), settings, [watch, BackboneFinetuning(unfreeze_backbone_at_epoch=1)])
    return watch.local, end


def test_callbacks_may_clamp_and_unfreeze(loops: Loops) -> None:
    """With plain SGD, gossip that averages after the update equals all-reduce."""
    start = values(Staged())
    for settings in (ALL_REDUCE, {**GOSSIP, "options": {"order": "adapt-then-combine"}}):
        (one, end), (other, _) = run(loops, 2, staged, settings)
        for mine, theirs in zip(one, other, strict=True):
            assert_close(mine, theirs, atol=0)
        assert torch.equal(one[1]["first.0.weight"], start["first.0.weight"])
        assert not torch.equal(one[2]["first.0.weight"], start["first.0.weight"])
        if settings is ALL_REDUCE:
            expected = end
        assert_close(end, expected)
    (_, end), _ = run(loops, 2, staged, GOSSIP)
    assert end["second.0.weight"].abs().max() == 0.1 and distance(end, expected) < 0.05
