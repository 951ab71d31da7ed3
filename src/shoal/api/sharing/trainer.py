"""`shoal.share` for a `transformers.Trainer` and its subclasses: a callback, and three methods of the instance.

No class is patched, because libraries such as unsloth replace the class's methods themselves. The Trainer steps its
optimizer after a fixed number of micro-batches, so a member's fewer ones are filled up with placeholders.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from functools import wraps
from typing import Any

import torch
from torch import Tensor
from transformers import TrainerCallback

from shoal.api.sharing.member import ShareOptions
from shoal.api.sharing.rows import Rows
from shoal.api.sharing.steps import SharedSteps
from shoal.api.sharing.training import SharedTraining
from shoal.errors import UserError
from shoal.runtime.scripts.terms import Terms

GENERATING = ("GRPOTrainer", "RLOOTrainer", "PPOTrainer", "OnlineDPOTrainer")
SETTINGS = (
    "lr_scheduler_type",
    "max_grad_norm",
    "seed",
    "data_seed",
    "label_smoothing_factor",
    "neftune_noise_alpha",
    "beta",
)


class _Placeholder(dict[str, Any]):
    """A micro-batch that is not computed."""


def share_trainer(trainer: Any, options: ShareOptions) -> None:
    """Attach a `SharingCallback` to `trainer`. A second call only replaces the options.

    Raises:
        UserError: the trainer cannot be shared.
    """
    _check(trainer)
    if (callback := getattr(trainer.train, "shoal_callback", None)) is None:
        callback = SharingCallback(trainer)
    callback.options = options


def _check(trainer: Any) -> None:
    arguments = trainer.args
    classes = [each.__name__ for each in type(trainer).__mro__]
    unsupported = {
        "DeepSpeed": trainer.is_deepspeed_enabled,
        "FSDP": trainer.is_fsdp_enabled,
        "DDP": arguments.world_size > 1,
        "auto_find_batch_size": arguments.auto_find_batch_size,
        "a schedule that follows the held-out loss": _plain(arguments.lr_scheduler_type)
        in ("reduce_lr_on_plateau", "greedy"),
        **{name: name in classes for name in GENERATING},
    }
    for name, applies in unsupported.items():
        if applies:
            raise UserError(f"a script with {name} cannot be shared", hint="docs/own-script.md says what can")


def _plain(value: Any) -> Any:
    return getattr(value, "value", value)


class SharingCallback(TrainerCallback):
    options: ShareOptions

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._training: SharedTraining | None = None
        self._steps: SharedSteps | None = None
        self._rows: Rows | None = None
        self._leased: list[int] | None = None
        self._micro_count = 0
        self._losses: list[Tensor] = []
        self._idle = ExitStack()
        self._get_batch_samples = trainer.get_batch_samples
        self._training_step = trainer.training_step
        train = trainer.train

        @wraps(train)
        def sharing(*arguments: Any, **keywords: Any) -> Any:
            trainer.add_callback(self)  # now, so that it follows those that decide to evaluate, save or stop
            try:
                return train(*arguments, **keywords)
            finally:
                trainer.remove_callback(self)
                self._close()

        sharing.shoal_callback = self  # pyright: ignore[reportAttributeAccessIssue]
        trainer.train = sharing
        trainer.get_batch_samples = self._batches
        trainer.training_step = self._step

    def on_train_begin(self, args: Any, state: Any, control: Any, **parts: Any) -> None:
        trainer = self._trainer
        self._rows = Rows(parts["train_dataloader"], args.gradient_accumulation_steps)
        optimizer = getattr(trainer.optimizer, "optimizer", trainer.optimizer)
        settings = self._settings(state.max_steps)
        self._training = SharedTraining(
            self.options, trainer.model, optimizer, self._rows, settings, first=state.global_step, steps=state.max_steps
        )
        self._steps = self._training.steps

    def on_step_end(self, args: Any, state: Any, control: Any, **parts: Any) -> None:
        steps = self._steps
        assert steps is not None
        self._idle.close()
        done = state.global_step
        steps.end(done - 1, float(sum(self._losses)) if self._leased else 0.0)
        if self._leased == []:
            control.should_log = False
            self._trainer._globalstep_last_logged += 1  # the logged loss is a mean over the steps since then
        control.should_training_stop |= steps.is_over
        self._load_agreed_if_due(state, control)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **parts: Any) -> None:
        self._load_agreed_if_due(state, control)

    def on_train_end(self, args: Any, state: Any, control: Any, **parts: Any) -> None:
        if self._steps is not None and state.global_step < state.max_steps:
            self._steps.stop_early(state.global_step)

    def _load_agreed_if_due(self, state: Any, control: Any) -> None:
        """Load the agreed weights for an evaluation, a checkpoint or the end. The first two are skipped if the run is
        beyond their step. `on_train_end` would be too late: it follows the loading of the best model."""
        assert self._steps is not None
        is_due = control.should_evaluate or control.should_save or control.should_training_stop
        if is_due and not self._steps.load_agreed(state.global_step):
            control.should_evaluate = control.should_save = False

    def _batches(self, own: Iterator[Any], count: int, *arguments: Any, **keywords: Any) -> Any:
        self._losses = []
        self._leased = None if self._training is None else self._training.begin(self._trainer.state.global_step)
        if self._leased is None:
            return self._get_batch_samples(own, count, *arguments, **keywords)
        rows = self._rows
        assert rows is not None
        self._micro_count = -(-len(self._leased) // rows.micro)
        if not self._micro_count:
            self._without_loss_scaling()
            return [_Placeholder()] * count, None
        parts = (self._leased[first : first + rows.micro] for first in range(0, len(self._leased), rows.micro))
        batches, targets = self._get_batch_samples(map(rows.collated, parts), self._micro_count, *arguments, **keywords)
        return [*batches, *[_Placeholder()] * (count - len(batches))], targets

    def _step(self, model: Any, inputs: Any, *arguments: Any, **keywords: Any) -> Tensor:
        if isinstance(inputs, _Placeholder):
            return torch.zeros((), device=self._trainer.args.device)
        if self._leased:
            self._trainer.current_gradient_accumulation_steps = self._micro_count
        loss = self._training_step(model, inputs, *arguments, **keywords)
        self._losses.append(loss)
        return loss

    def _without_loss_scaling(self) -> None:
        """Turn loss scaling off for an idle step. In float16, the scaler would refuse a step without gradients."""
        trainer = self._trainer
        if getattr(trainer.optimizer, "scaler", None) is not None:
            for owner, name, value in ((trainer.accelerator, "native_amp", False), (trainer.optimizer, "scaler", None)):
                self._idle.callback(setattr, owner, name, getattr(owner, name))
                setattr(owner, name, value)

    def _settings(self, steps: int) -> Terms:
        trainer = self._trainer
        arguments = trainer.args
        return {
            "the trainer": type(trainer).__name__.removeprefix("Unsloth"),
            "the warm-up": arguments.get_warmup_steps(steps),
            **{name: _plain(getattr(arguments, name, None)) for name in SETTINGS},
            "the chat template": getattr(trainer.processing_class, "chat_template", None),
        }

    def _close(self) -> None:
        self._idle.close()
        training = self._training
        self._training = self._steps = None
        if training is not None:
            training.close()
