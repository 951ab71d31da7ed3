"""Decentralised training with Hugging Face's Trainer and Accelerate. Start it with torchrun or ``accelerate launch``.

    from shoal.integrations.hugging_face import decentralized                                      # 1

    trainer = decentralized(Trainer, mixing="gossip")(model=model, args=args, train_dataset=data)  # 2, for Trainer(...)
    trainer.train()

`decentralized` works on any subclass of Trainer. An Accelerate loop calls `prepare` instead of ``accelerator.prepare``.
"""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import torch

from shoal.dropin import DecentralizedDataParallel
from shoal.errors import UserError
from shoal.integrations import wrapping

try:
    import accelerate
    import transformers
    from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR, get_last_checkpoint
except ModuleNotFoundError as missing:
    raise UserError(f"{missing.name} is not installed", hint="pip install 'shoal[hf]'") from None

if TYPE_CHECKING:
    _Base = transformers.Trainer
else:
    _Base = object

T = TypeVar("T", bound=transformers.Trainer)


def decentralized(trainer: type[T], **settings: Any) -> type[T]:
    """A subclass of `trainer` that uses `shoal.DecentralizedDataParallel` instead of DDP.

    Evaluation, prediction, checkpoints and ``save_model`` use the mean model, and every process holds the mean after
    training. Under gossip each process adds a file to the Trainer's checkpoint, so that ``resume_from_checkpoint`` is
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

    ``accelerator.backward``, ``accumulate``, ``no_sync`` and ``clip_grad_norm_`` work as with DDP.

    Args:
        others: loaders and schedulers.
        settings: keyword arguments of `shoal.DecentralizedDataParallel`.

    Returns:
        the `DecentralizedDataParallel`, the prepared optimizer, and `others`, prepared.
    """
    plain = accelerator.prepare_model(model, evaluation_mode=True)  # skips DDP
    prepared: Any = accelerator.prepare_optimizer(optimizer)
    wrapped = DecentralizedDataParallel(plain, prepared.optimizer, **settings)
    rest = accelerator.prepare(*others) if others else ()
    return (wrapped, prepared, *(rest if isinstance(rest, tuple) else (rest,)))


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
        self.add_callback(_ShoalCallback(self))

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

    def evaluate(self, *args: Any, **kwargs: Any) -> Any:
        with _mean(self.shoal):
            return super().evaluate(*args, **kwargs)

    def evaluation_loop(self, *args: Any, metric_key_prefix: str = "eval", **kwargs: Any) -> Any:
        found: Any = super().evaluation_loop(*args, metric_key_prefix=metric_key_prefix, **kwargs)
        if self.shoal is not None:
            apart = wrapping.apart(self.shoal).items()
            found.metrics.update({f"{metric_key_prefix}_{name}": value for name, value in apart})
        return found

    def predict(self, *args: Any, **kwargs: Any) -> Any:
        with _mean(self.shoal):
            return super().predict(*args, **kwargs)

    def save_model(self, *args: Any, **kwargs: Any) -> None:
        """During training all processes must call this, as the Trainer does for its checkpoints."""
        with _mean(self.shoal):
            super().save_model(*args, **kwargs)

    # Called by `_ShoalCallback`.

    def shoal_begins(self) -> None:
        optimizer, model = self._own_optimizer(), self.model
        assert model is not None
        if hasattr(optimizer, "eval"):
            problem = "it changes the parameters whenever an evaluation begins or ends"
            raise UserError(problem, key="args.optim", value=type(optimizer).__name__, hint="use another optimizer")
        self.shoal = wrapped = DecentralizedDataParallel(model, optimizer, **self.shoal_settings)
        if self._resumed is not None:
            step, everywhere = self.state.global_step, self._everywhere
            wrapping.resume(f"{self._resumed}/", wrapped, [optimizer], everywhere=everywhere, step=step)

    def shoal_saves(self) -> None:
        wrapped = self.shoal
        if wrapped is None:
            return
        folder = f"{self._get_output_dir(trial=None)}/{PREFIX_CHECKPOINT_DIR}-{self.state.global_step}/"
        own = wrapped.own_checkpoint and not self.args.save_only_model
        wrapping.forget(folder, but=wrapped if own else None)
        if own:
            wrapping.save(folder, wrapped, [self._own_optimizer()])

    def shoal_ends(self) -> None:
        wrapped, self.shoal = self.shoal, None
        if wrapped is not None:
            wrapping.end(wrapped)

    def _own_optimizer(self) -> torch.optim.Optimizer:
        optimizer: Any = self.optimizer
        return getattr(optimizer, "optimizer", optimizer)

    def _everywhere(self, here: bool) -> bool:
        found = torch.tensor([here], dtype=torch.int32, device=self.args.device)
        return bool(self.accelerator.gather(found).min())  # type: ignore[union-attr]


class _ShoalCallback(transformers.TrainerCallback):
    def __init__(self, trainer: _Decentralized) -> None:
        self._trainer = trainer

    def on_train_begin(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._trainer.shoal_begins()

    def on_save(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._trainer.shoal_saves()

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._trainer.shoal_ends()


def _mean(wrapped: DecentralizedDataParallel | None) -> contextlib.AbstractContextManager[None]:
    return contextlib.nullcontext() if wrapped is None else wrapped.averaged()


def _no_sync(wrapped: DecentralizedDataParallel | None) -> contextlib.AbstractContextManager[None]:
    return contextlib.nullcontext() if wrapped is None else wrapped.no_sync()
