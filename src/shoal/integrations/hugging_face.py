"""Decentralised training with Hugging Face's Trainer and Accelerate. Start it with torchrun or ``accelerate launch``.

    from shoal.integrations.hugging_face import decentralized                                      # 1

    trainer = decentralized(Trainer, mixing="gossip")(model=model, args=args, train_dataset=data)  # 2, for Trainer(...)
    trainer.train()

`decentralized` works on any subclass of Trainer. An Accelerate loop calls `prepare` instead of ``accelerator.prepare``.
"""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from shoal.errors import UserError
from shoal.hub.transformers_private import INTERNAL_CALL, output_folder
from shoal.integrations import accelerating, wrapping
from shoal.wrapper import DecentralizedDataParallel
from shoal.wrapper.optimizers import optimizers_of
from shoal.wrapper.wrapper import replica_of

with wrapping.importing("accelerate", "transformers", extra="hf"):
    import accelerate
    from transformers import Trainer, TrainerCallback
    from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR, get_last_checkpoint

if TYPE_CHECKING:
    _Base = Trainer
else:
    _Base = object


def decentralized[T: Trainer](trainer: type[T], **settings: Any) -> type[T]:
    """A subclass of `trainer` that uses `shoal.DecentralizedDataParallel` instead of DDP.

    Evaluation, prediction, checkpoints and ``save_model`` use the mean model. It stays in the model until the next step
    begins, so callbacks such as ``on_evaluate``, ``on_save`` and ``on_train_end`` see it too.

    Under gossip each process adds a file to the Trainer's checkpoint, so that ``resume_from_checkpoint`` is
    bit-identical at the same world size. At another size, all start from the mean model and rank 0's optimizer state.

    Args:
        settings: keyword arguments of `shoal.DecentralizedDataParallel`.

    Raises:
        UserError: the algorithm is asynchronous. The subclass's constructor refuses FSDP, DeepSpeed, several GPUs in
            one process, and ``auto_find_batch_size``.
    """
    wrapping.check(settings)
    made: Any = type(f"Decentralized{trainer.__name__}", (_Decentralized, trainer), {"shoal_settings": settings})
    return made


def prepare(
    accelerator: accelerate.Accelerator,
    model: torch.nn.Module,
    optimizer: torch.optim.Optimizer,
    *others: Any,
    **settings: Any,
) -> tuple[Any, ...]:
    """A replacement for ``accelerator.prepare(model, optimizer, *others)``.

    ``accelerator.backward``, ``accumulate``, ``no_sync``, ``clip_grad_norm_`` and ``unwrap_model`` work as with DDP.
    ``save_state`` saves the mean model and, under gossip, a file per process, so all processes must call it. After
    ``wait_for_everyone()`` the model holds the mean until training continues: evaluate or save it then.

    Args:
        others: loaders, schedulers, and more models and optimizers. Each model that an optimizer trains is wrapped.
        settings: keyword arguments of `shoal.DecentralizedDataParallel`.

    Returns:
        the prepared objects in their order, with a `DecentralizedDataParallel` for each trained model.
    """
    return accelerating.prepare(accelerator, (model, optimizer, *others), settings)


class _Decentralized(_Base):
    """Mixin that precedes the Trainer in the method resolution order."""

    shoal_settings: dict[str, Any]
    shoal: DecentralizedDataParallel | None = None
    """The wrapper, while `train` runs."""
    _resumed: Path | None = None

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        for option, found in (
            ("fsdp", self.is_fsdp_enabled or self.args.fsdp),
            ("deepspeed", self.is_deepspeed_enabled or self.args.deepspeed),
            ("auto_find_batch_size", self.args.auto_find_batch_size),
        ):
            if found:
                raise UserError("does not work with a decentralized Trainer", key=f"args.{option}", hint="leave it out")
        if self.args.n_gpu > 1:
            raise UserError(f"one process has {self.args.n_gpu} GPUs", hint="start one process per GPU with torchrun")
        self.callback_handler.callbacks.insert(0, _BeforeOthers(self))
        self.add_callback(_AfterOthers(self))

    def create_accelerator_and_postprocess(self) -> None:
        super().create_accelerator_and_postprocess()
        prepare_model = self.accelerator.prepare_model

        def without_ddp(model: Any, device_placement: bool | None = None, evaluation_mode: bool = False) -> Any:
            return prepare_model(model, device_placement=device_placement, evaluation_mode=True)

        self.accelerator.prepare_model = without_ddp  # type: ignore[method-assign]
        self.accelerator.no_sync = lambda model: _no_sync(self.shoal)  # type: ignore[method-assign]

    def train(self, resume_from_checkpoint: str | bool | None = None, *args: Any, **kwargs: Any) -> Any:
        folder = resume_from_checkpoint
        if folder is True:
            folder = get_last_checkpoint(str(self.args.output_dir))
        self._resumed = Path(folder) if folder else None
        try:
            return super().train(resume_from_checkpoint, *args, **kwargs)
        except BaseException as error:  # notify the peers, and allow this Trainer to train again
            wrapped, self.shoal = self.shoal, None
            if wrapped is not None:
                wrapped.__exit__(type(error), error, error.__traceback__)
            raise

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        if self.shoal is not None:
            replica_of(self.shoal).begin_pass()
        return super().training_step(*args, **kwargs)

    def evaluate(self, *args: Any, **kwargs: Any) -> Any:
        wrapping.hold_mean(self.shoal)
        return super().evaluate(*args, **kwargs)

    def evaluation_loop(self, *args: Any, metric_key_prefix: str = "eval", **kwargs: Any) -> Any:
        found: Any = super().evaluation_loop(*args, metric_key_prefix=metric_key_prefix, **kwargs)
        if self.shoal is not None:
            apart = wrapping.apart(self.shoal).items()
            found.metrics.update({f"{metric_key_prefix}_{name}": value for name, value in apart})
        return found

    def predict(self, *args: Any, **kwargs: Any) -> Any:
        wrapping.hold_mean(self.shoal)
        return super().predict(*args, **kwargs)

    def save_model(self, *args: Any, **kwargs: Any) -> None:
        """If replicas differ, all processes must call this during training, except where the model holds the mean."""
        if self.shoal is not None and (kwargs.get(INTERNAL_CALL) or replica_of(self.shoal).differs):
            wrapping.hold_mean(self.shoal)
        super().save_model(*args, **kwargs)

    # Called by the callbacks.

    def shoal_begins(self) -> None:
        (optimizer,), model = optimizers_of(self.optimizer), self.model
        assert model is not None
        if hasattr(optimizer, "eval"):
            problem = "it changes the parameters whenever an evaluation begins or ends"
            raise UserError(problem, key="args.optim", value=type(optimizer).__name__, hint="use another optimizer")
        self.shoal = wrapped = DecentralizedDataParallel(model, optimizer, **self.shoal_settings)
        replica_of(wrapped).mean_hint = "do that in on_evaluate, on_save or on_train_end, or call save_model()"
        accelerating.report_overflows(wrapped, self.optimizer)
        if self._resumed is not None:
            wrapping.resume(f"{self._resumed}/", wrapped, step=self.state.global_step, scaler=self.accelerator.scaler)

    def shoal_saves(self) -> None:
        if self.shoal is not None:
            folder = f"{output_folder(self)}/{PREFIX_CHECKPOINT_DIR}-{self.state.global_step}/"
            wrapping.save(folder, None if self.args.save_only_model else self.shoal, scaler=self.accelerator.scaler)

    def shoal_ends(self) -> None:
        wrapped, self.shoal = self.shoal, None
        if wrapped is not None:
            wrapping.end(wrapped)


class _BeforeOthers(TrainerCallback):
    """Decides whether the other callbacks see this process's replica or the mean."""

    def __init__(self, trainer: _Decentralized) -> None:
        self._trainer = trainer

    def on_step_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        if self._trainer.shoal is not None:
            replica_of(self._trainer.shoal).release_mean()

    def on_epoch_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        if control.should_training_stop:
            wrapping.hold_mean(self._trainer.shoal)

    def on_save(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._trainer.shoal_saves()

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._trainer.shoal_ends()


class _AfterOthers(TrainerCallback):
    """Wraps the model once the other callbacks have prepared it."""

    def __init__(self, trainer: _Decentralized) -> None:
        self._trainer = trainer

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._trainer.shoal_begins()


def _no_sync(wrapped: DecentralizedDataParallel | None) -> contextlib.AbstractContextManager[None]:
    return contextlib.nullcontext() if wrapped is None else wrapped.no_sync()
