"""`shoal.share` for a `transformers.Trainer` and its subclasses: a callback, and three methods of the instance.

No class is patched, because libraries such as unsloth replace the class's methods themselves. The Trainer steps its
optimizer after a fixed number of micro-batches, so a member's fewer ones are filled up with placeholders.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import ExitStack, closing
from functools import wraps
from typing import Any

import torch
from torch import Tensor
from transformers import TrainerCallback

from shoal.api.sharing.agreement import check_best
from shoal.api.sharing.description import plain
from shoal.api.sharing.divisibility import DivisionTest
from shoal.api.sharing.member import ShareOptions
from shoal.api.sharing.optimizer import unwrapped
from shoal.api.sharing.rows import Division, Rows
from shoal.api.sharing.settings import trainer_terms
from shoal.api.sharing.training import Lease, SharedTraining
from shoal.errors import UserError
from shoal.hub import transformers_private

GENERATING = ("GRPOTrainer", "RLOOTrainer", "PPOTrainer", "OnlineDPOTrainer")
GENERATED_LENGTHS = ("max_new_tokens", "max_completion_length")
"""Any other trainer generates if its settings have one of these and a temperature."""
MEAN_LOSSES = ("Trainer", "SFTTrainer", "DPOTrainer")
"""With a language model, the `compute_loss` of these is a mean over independent rows."""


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
        "a schedule that follows the held-out loss": plain(arguments.lr_scheduler_type)
        in ("reduce_lr_on_plateau", "greedy"),
        **{name: name in classes for name in GENERATING},
        f"{classes[0]}, which generates,": hasattr(arguments, "temperature")
        and any(hasattr(arguments, name) for name in GENERATED_LENGTHS),
    }
    for name, applies in unsupported.items():
        if applies:
            raise UserError(f"a script with {name} cannot be shared", hint="docs/own-script.md says what can")


def _division(trainer: Any) -> Division:
    owner = next(each for each in type(trainer).__mro__ if "compute_loss" in vars(each))
    is_known = owner.__name__.removeprefix("_Unsloth") in MEAN_LOSSES and not trainer.compute_loss_func
    is_language_model = hasattr(trainer.model, "can_generate") and trainer.model.can_generate()
    return Division.ROWS if is_known and is_language_model else Division.MICRO_BATCHES


def _needs_agreed(control: Any) -> bool:
    return control.should_evaluate or control.should_save or control.should_training_stop


def _best(arguments: Any, state: Any) -> tuple[int, float] | None:
    """As `Head.best`, for a Trainer that will end with its best checkpoint."""
    if not arguments.load_best_model_at_end or state.best_global_step is None or not math.isfinite(state.best_metric):
        return None
    return state.best_global_step, state.best_metric if arguments.greater_is_better else -state.best_metric


class _MeanLoss:
    """The loss of the steps that a member has computed. The Trainer would count the others as zero."""

    def __init__(self) -> None:
        self.total: Tensor | float = 0.0
        self.computed = 0
        self.idle = 0
        self._added = 0.0

    def correct(self, trainer: Any) -> None:
        """Add the mean to the Trainer's sum, once for each idle step."""
        if self.idle and self.computed:
            missing = self.idle * float(self.total) / self.computed
            transformers_private.add_to_total_loss(trainer, missing - self._added)
            self._added = missing


class SharingCallback(TrainerCallback):
    options: ShareOptions

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._training: SharedTraining | None = None
        self._lease: Lease | None = None
        self._micro_count = 0
        self._mean = _MeanLoss()
        self._missed: set[int] = set()
        """The steps whose evaluations this member has passed over."""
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
        self._mean = _MeanLoss()
        self._missed = set()
        training = SharedTraining(
            self.options,
            trainer.model,
            unwrapped(trainer.optimizer),
            Rows(parts["train_dataloader"], args.gradient_accumulation_steps, _division(trainer)),
            trainer_terms(trainer, state.max_steps),
            first=state.global_step,
            steps=state.max_steps,
        )
        training.join(is_divisible=not training.is_host and self._is_divisible(training))
        self._training = training

    def on_step_end(self, args: Any, state: Any, control: Any, **parts: Any) -> None:
        training = self._training
        assert training is not None
        self._idle.close()
        done = state.global_step
        strategies = [plain(args.save_strategy), plain(args.eval_strategy)]
        ends_epoch = "epoch" in strategies and done % training.rows.steps_per_epoch == 0
        loss = sum(self._losses)
        training.best = _best(args, state)
        training.end(done - 1, float(loss) if self._lease else 0.0, is_compared=ends_epoch or _needs_agreed(control))
        if self._lease is None or self._lease.counts:
            self._mean.computed += 1
            self._mean.total = self._mean.total + torch.as_tensor(loss).nan_to_num(0.0, 0.0, 0.0)
        else:
            self._mean.idle += 1
            control.should_log = False
            transformers_private.leave_out_of_logged_loss(self._trainer)
        control.should_training_stop |= training.steps.is_over
        self._load_agreed_if_due(state, control)

    def on_epoch_end(self, args: Any, state: Any, control: Any, **parts: Any) -> None:
        self._mean.correct(self._trainer)
        self._load_agreed_if_due(state, control)

    def on_train_end(self, args: Any, state: Any, control: Any, **parts: Any) -> None:
        training = self._training
        assert training is not None
        if state.global_step < state.max_steps:
            training.best = _best(args, state)
            training.stop_early(state.global_step)
        check_best(_best(args, state), self._missed, training.last_reports, is_host=training.is_host)

    def _is_divisible(self, training: SharedTraining) -> bool:
        """Run the `DivisionTest`, without the loss scaler, which only steps of the optimizer could adjust."""
        trainer = self._trainer
        test = DivisionTest(training.rows, training.weights)
        with closing(test.batches()) as batches, ExitStack() as changes:
            changes.callback(setattr, trainer.accelerator, "scaler", trainer.accelerator.scaler)
            trainer.accelerator.scaler = None
            trainer.current_gradient_accumulation_steps = 1
            for batch in batches:
                (inputs,), targets = self._get_batch_samples(iter([batch]), 1, trainer.args.device)
                self._training_step(trainer.model_wrapped, inputs, targets)
                for parameter in training.weights.named.values():
                    parameter.grad = None
        return test.is_passed

    def _load_agreed_if_due(self, state: Any, control: Any) -> None:
        """Load the agreed weights and state for an evaluation, a checkpoint or the end. The first two are skipped if
        the run is beyond their step. `on_train_end` would be too late: it follows the loading of the best model."""
        assert self._training is not None
        if not _needs_agreed(control):
            return
        if self._training.steps.load_agreed(state.global_step):
            self._training.compare(state.global_step)
        else:
            self._missed.add(state.global_step)
            control.should_evaluate = control.should_save = False

    def _batches(self, own: Iterator[Any], count: int, *arguments: Any, **keywords: Any) -> Any:
        self._losses = []
        self._lease = None if self._training is None else self._training.begin(self._trainer.state.global_step)
        if self._lease is None:
            return self._get_batch_samples(own, count, *arguments, **keywords)
        leased = self._lease.batches[:count]
        self._micro_count = len(leased)
        if not leased:
            self._without_loss_scaling()
            return [_Placeholder()] * count, None
        batches, targets = self._get_batch_samples(iter(leased), len(leased), *arguments, **keywords)
        return [*batches, *[_Placeholder()] * (count - len(batches))], targets

    def _step(self, model: Any, inputs: Any, *arguments: Any, **keywords: Any) -> Tensor:
        training = self._training
        if training is None or self._lease is None:
            self._losses.append(self._training_step(model, inputs, *arguments, **keywords))
            return self._losses[-1]
        nothing = torch.zeros((), device=self._trainer.args.device)
        if isinstance(inputs, _Placeholder) or not self._lease.batches:
            return nothing
        self._trainer.current_gradient_accumulation_steps = self._micro_count
        try:
            self._losses.append(self._training_step(model, inputs, *arguments, **keywords))
        except Exception as error:
            training.fail(self._trainer.state.global_step, error)
            self._lease = Lease()
            model.zero_grad()
            self._without_loss_scaling()
        return self._losses[-1] if self._lease.counts else nothing

    def _without_loss_scaling(self) -> None:
        """Turn loss scaling off for an idle step. In float16, the scaler would refuse a step without gradients."""
        trainer = self._trainer
        if getattr(trainer.optimizer, "scaler", None) is not None:
            transformers_private.forget_overflow(trainer.optimizer)  # or the schedule would stand still
            for owner, name, value in ((trainer.accelerator, "native_amp", False), (trainer.optimizer, "scaler", None)):
                self._idle.callback(setattr, owner, name, getattr(owner, name))
                setattr(owner, name, value)

    def _close(self) -> None:
        self._idle.close()
        training = self._training
        self._training = None
        if training is not None:
            training.close()
