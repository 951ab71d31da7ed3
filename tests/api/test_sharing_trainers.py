"""A Trainer under `shoal.share`: its settings, its losses and its checkpoints."""

from __future__ import annotations

from pathlib import Path
from statistics import mean
from types import SimpleNamespace

import pytest
import torch
import transformers
from safetensors.torch import load_file
from torch import nn

import shoal
from api.sharing_groups import assert_equal
from api.sharing_replay import Replay, fresh_accelerate, replay
from api.test_script_terms import hosted
from miniatures import miniature
from shoal.api.sharing.settings import trainer_terms
from shoal.errors import UserError
from shoal.shared_scripts import terms

pytestmark = [pytest.mark.system, pytest.mark.usefixtures("fresh_accelerate")]

__all__ = ["fresh_accelerate", "replay"]

SETTINGS = {"use_cpu": True, "bf16": False, "report_to": "none", "disable_tqdm": True}


class Regression(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layer = nn.Linear(3, 1)
        self.register_buffer("mean", torch.zeros(()))
        self.sizes: list[int] = []

    def forward(self, inputs: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        if self.training:
            self.mean.lerp_(inputs.mean(), 0.1)
            self.sizes.append(len(inputs))
        return {"loss": nn.functional.mse_loss(self.layer(inputs), labels)}


def shared_trainer(folder: Path, model: nn.Module | None = None, rows: list | None = None, **changes):
    inputs = torch.randn(32, 3, generator=torch.Generator().manual_seed(0))
    rows = rows or [{"inputs": row, "labels": row[:1]} for row in inputs]
    settings = {"max_steps": 12, "learning_rate": 0.05, "logging_steps": 1, "save_strategy": "no", **SETTINGS}
    arguments = transformers.TrainingArguments(folder, **settings | changes)
    trainer = transformers.Trainer(model or Regression(), arguments, train_dataset=rows, eval_dataset=rows[:4])
    shoal.share(trainer)
    return trainer


def test_the_final_loss_is_the_mean_of_the_steps_that_a_member_has_computed(replay: Replay, tmp_path: Path) -> None:
    replay.joins_at = 5
    replay.host_idle = range(5, 10)
    replay.host_trials = [7]
    for trainer in (shared_trainer(tmp_path), shared_trainer(tmp_path)):
        result = trainer.train()
        losses = [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]
        assert len(losses) == 7
        assert result.training_loss == result.metrics["train_loss"] == pytest.approx(mean(losses), abs=1e-4)


@pytest.mark.parametrize("strategy", ["steps", "epoch"])
def test_each_checkpoint_has_the_same_buffers_on_all_members(replay: Replay, tmp_path: Path, strategy: str) -> None:
    replay.joins_at = 5
    for name in ("host", "friend"):
        shared_trainer(tmp_path / name, save_strategy=strategy, save_steps=4).train()
    for step in (8, 12):
        assert_equal(*(load_file(file) for file in tmp_path.glob(f"*/checkpoint-{step}/model.safetensors")))


@pytest.mark.parametrize("is_first_best", [False, True])
def test_a_friend_ends_with_the_hosts_best_checkpoint_or_fails(
    replay: Replay, tmp_path: Path, is_first_best: bool
) -> None:
    replay.joins_at = 5
    replay.invites = True
    settings = {"save_strategy": "epoch", "eval_strategy": "epoch", "load_best_model_at_end": True}
    settings |= {"metric_for_best_model": "loss", "greater_is_better": is_first_best}
    host = shared_trainer(tmp_path / "host", **settings)
    host.train()
    friend = shared_trainer(tmp_path / "friend", **settings)
    if is_first_best:
        with pytest.raises(UserError, match="the best checkpoint is that of step 4"):
            friend.train()
    else:
        friend.train()
        assert_equal(host.model.state_dict(), friend.model.state_dict())


class Summed(Regression):
    def forward(self, inputs: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": len(inputs) * super().forward(inputs, labels)["loss"]}


def test_a_trainer_with_a_summed_loss_joins_only_for_the_hosts_whole_micro_batches(
    replay: Replay, tmp_path: Path
) -> None:
    def train(micro: int) -> Summed:
        settings = {"per_device_train_batch_size": micro, "gradient_accumulation_steps": 8 // micro, "max_steps": 2}
        trainer = shared_trainer(tmp_path, Summed(), **settings)
        trainer.train()
        return trainer.model

    replay.joins_at = 0
    replay.invites = True
    host = train(4)
    friend = train(4)
    assert host.sizes == friend.sizes[-2:] == [4, 4]
    assert_equal(host.state_dict(), friend.state_dict())
    with pytest.raises(UserError, match="the micro-batch differs: this script has 2, and the host's has 4"):
        train(2)
    with pytest.raises(UserError, match="dividing a batch changes the gradient of layer"):
        train(8)


@pytest.mark.parametrize("bf16", [False, True])
def test_a_language_model_with_dropout_and_padding_joins_with_another_micro_batch(
    replay: Replay, tmp_path: Path, bf16: bool
) -> None:
    replay.joins_at = 0
    replay.invites = True
    lengths = (2, 3, 12, 11, 2, 9, 3, 12)
    rows = [{"input_ids": [*range(n, n + 12)], "labels": [*range(n, 2 * n), *[-100] * (12 - n)]} for n in lengths]
    for micro in (8, 4):
        model = miniature("llama", attention_dropout=0.2).float()
        settings = {"per_device_train_batch_size": micro, "gradient_accumulation_steps": 8 // micro, "bf16": bf16}
        shared_trainer(tmp_path, model, rows, max_steps=1, **settings).train()
    assert replay.reports[0].keys() == {"host", "friend"}


def test_only_a_loss_that_is_known_to_be_a_mean_is_divided_by_rows(replay: Replay, tmp_path: Path) -> None:
    replay.joins_at = 0
    replay.host_share = 0.6
    settings = {"per_device_train_batch_size": 4, "gradient_accumulation_steps": 2, "max_steps": 2}
    trainer = shared_trainer(tmp_path, **settings)
    trainer.train()
    assert trainer.model.sizes == [4, 4]

    replay.host = None
    rows = [{"input_ids": [1, 2, row], "labels": [1, 2, row]} for row in range(8)]
    shared_trainer(tmp_path, miniature("llama").float(), rows, **settings).train()
    assert replay.host.batch == 8


def test_a_host_whose_model_fails_on_a_part_of_its_batch_goes_on_alone(replay: Replay, tmp_path: Path) -> None:
    replay.joins_at = 2
    trainer = shared_trainer(tmp_path, max_steps=6)
    trainer.model.layer.register_forward_pre_hook(lambda _, inputs: inputs[0].view(8, 3))
    trainer.train()
    assert trainer.model.sizes == [8, 8, 4, 8, 8, 8]
    assert len(replay.failures) == 1 and "step 3 has failed" in replay.failures[0]


def test_the_schedule_advances_in_idle_steps_after_an_overflow(replay: Replay, tmp_path: Path) -> None:
    replay.joins_at = 1
    replay.host_idle = range(1, 11)
    trainer = shared_trainer(tmp_path, max_steps=11, optim="adamw_torch")
    trainer.accelerator.scaler = torch.amp.GradScaler("cpu")
    trainer.model.layer.weight.register_hook(lambda gradient: gradient * torch.inf)
    trainer.train()
    assert trainer.accelerator.scaler.get_scale() == 2**15
    assert trainer.lr_scheduler.last_epoch == 10


def test_a_total_batch_that_counts_two_gpus_is_explained(replay: Replay, tmp_path: Path) -> None:
    host = shared_trainer(tmp_path, max_steps=1)
    host.args._n_gpu = 2
    host._train_batch_size = host.args.train_batch_size
    host._wrap_model = lambda model, *_, **__: model  # there are no GPUs for nn.DataParallel
    host.train()
    with pytest.raises(UserError, match=r"the total batch differs.* 8.* 16.*CUDA_VISIBLE_DEVICES"):
        shared_trainer(tmp_path, max_steps=1).train()


def described(config: str, **changes) -> dict:
    import trl

    arguments = getattr(trl, config)(**SETTINGS | changes)
    return trainer_terms(SimpleNamespace(args=arguments, processing_class=None), 100)


@pytest.mark.parametrize(
    ("config", "change", "message"),
    [
        ("SFTConfig", {"loss_type": "dft"}, "loss_type differs: this script has 'dft'"),
        ("DPOConfig", {"label_smoothing": 0.1}, r"label_smoothing differs: this script has 0\.1, and the host's has 0"),
        ("SFTConfig", {"lr_scheduler_kwargs": {"min_lr_rate": 0.9}}, r"lr_scheduler_kwargs differs.*0\.9"),
    ],
)
def test_another_objective_is_refused_with_both_values(config: str, change: dict, message: str) -> None:
    with pytest.raises(UserError, match=message):
        terms.check(hosted(terms.encode(described(config))), terms.encode(described(config, **change)))


def test_the_settings_of_a_machine_and_its_secrets_do_not_travel() -> None:
    own = {
        "output_dir": "elsewhere",
        "bf16": True,
        "per_device_train_batch_size": 1,
        "gradient_accumulation_steps": 8,
        "gradient_checkpointing": False,
        "dataloader_num_workers": 2,
        "logging_steps": 3,
        "save_steps": 7,
        "hub_token": "hf_secret",
        "model_init_kwargs": {"token": "hf_secret"},
    }
    assert described("SFTConfig", **own) == described("SFTConfig")


@pytest.mark.filterwarnings("ignore:You are importing from")
@pytest.mark.parametrize(("module", "name"), [("trl.experimental.gkd", "GKD"), ("trl", "Distillation")])
def test_trainers_that_generate_are_refused(module: str, name: str) -> None:
    library = pytest.importorskip(module)
    trainer = object.__new__(getattr(library, f"{name}Trainer"))
    arguments = getattr(library, f"{name}Config")(**SETTINGS)
    vars(trainer).update(args=arguments, is_deepspeed_enabled=False, is_fsdp_enabled=False)
    with pytest.raises(UserError, match=f"{name}Trainer, which generates, cannot be shared"):
        shoal.share(trainer)
