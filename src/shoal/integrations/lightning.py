"""Decentralised training with Lightning. Start it like its DDP strategy, with torchrun or Lightning's launcher.

from shoal.integrations.lightning import ShoalStrategy                                      # 1

trainer = Trainer(strategy=ShoalStrategy(mixing="gossip"), devices=2, max_steps=1000)       # 2
trainer.fit(module)
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any

from shoal.devices.torch_private import HANDLES_LOSS_SCALING
from shoal.errors import UserError
from shoal.integrations import wrapping
from shoal.wrapper import DecentralizedDataParallel
from shoal.wrapper.wrapper import replica_of

with wrapping.importing("lightning", extra="lightning"):
    from lightning.pytorch import Callback
    from lightning.pytorch.strategies import DDPStrategy

_DDP_OPTIONS = ("ddp_comm_state", "ddp_comm_hook", "ddp_comm_wrapper", "model_averaging_period")
_LIGHTNING_OPTIONS = ("accelerator", "parallel_devices", "cluster_environment", "checkpoint_io", "precision_plugin")
_LAUNCH_OPTIONS = ("process_group_backend", "timeout", "start_method")
_NO_HOOKS = 'leave it out, and pass options={"codec": "fp16"}, mixing="power-sgd" or mixing="local-sgd"'


class ShoalStrategy(DDPStrategy):
    """Lightning's DDP strategy with `shoal.DecentralizedDataParallel` instead of DDP.

    Automatic and manual optimization, several optimizers, accumulation and clipping work as usual. Validation,
    checkpoints and ``on_train_end`` see the mean model, and the mean of callbacks' moving averages. Under gossip each
    process writes a file next to the checkpoint, so that ``fit(ckpt_path=...)`` is bit-identical at the same world
    size. At another size, all start from the mean model and rank 0's optimizer state.

    Args:
        settings: keyword arguments of `shoal.DecentralizedDataParallel`, and Lightning's `process_group_backend`,
            `timeout` and `start_method`.
    """

    strategy_name = "shoal"

    def __init__(self, **settings: Any) -> None:
        for option in _DDP_OPTIONS:
            if option in settings:
                raise UserError("is for torch's DDP", key=option, hint=_NO_HOOKS)
        own = {name: settings.pop(name) for name in (*_LIGHTNING_OPTIONS, *_LAUNCH_OPTIONS) if name in settings}
        wrapping.check(settings)
        super().__init__(**own)
        self._settings = settings
        self._wrapped: DecentralizedDataParallel | None = None
        self._checkpoint: Path | None = None  # the checkpoint that this fit resumes from
        self._held_for_checkpoint = False
        self._scaler: Any = None

    def configure_ddp(self) -> None:
        """Leave the model unwrapped."""

    def setup(self, trainer: Any) -> None:
        super().setup(trainer)
        if trainer.state.fn == "fit":
            others = [callback for callback in trainer.callbacks if not isinstance(callback, _BeforeOthers)]
            trainer.callbacks = [_BeforeOthers(), *others]
            self._wrap()

    def on_train_start(self) -> None:
        super().on_train_start()
        if self._wrapped is None:  # a learning rate finder has run a fit of its own
            self._wrap()

    def _wrap(self) -> None:
        assert self.model is not None
        self._wrapped = DecentralizedDataParallel(self.model, self.optimizers, **self._settings)
        replica = replica_of(self._wrapped)
        replica.mean_hint = "do that during validation or in on_train_end, or call trainer.save_checkpoint()"
        # Lightning would mistake the optimizers for fused ones and refuse to clip; see `_always_step`.
        for stepping in replica.steppings:
            setattr(stepping.optimizer, HANDLES_LOSS_SCALING, stepping.steps.fused)
        self._scaler = getattr(self.precision_plugin, "scaler", None)
        if self._scaler is not None:
            self._scaler.step = partial(_always_step, self._scaler.step)

    def _unwrap(self) -> DecentralizedDataParallel | None:
        if self._scaler is not None:
            del self._scaler.step  # restores the class's method
        wrapped, self._wrapped, self._scaler = self._wrapped, None, None
        return wrapped

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        if self._wrapped is not None:
            replica_of(self._wrapped).begin_pass()
        return super().training_step(*args, **kwargs)

    def on_train_end(self) -> None:
        super().on_train_end()
        if (wrapped := self._unwrap()) is not None:
            wrapping.end(wrapped)

    def on_exception(self, exception: BaseException) -> None:
        super().on_exception(exception)
        if (wrapped := self._unwrap()) is not None:  # notify the peers, and allow another fit
            wrapped.__exit__(type(exception), exception, exception.__traceback__)

    def teardown(self) -> None:
        if (wrapped := self._unwrap()) is not None:  # the fit had no step left
            wrapping.end(wrapped)
        super().teardown()

    @contextmanager
    def block_backward_sync(self) -> Iterator[None]:
        with nullcontext() if self._wrapped is None else self._wrapped.no_sync():
            yield

    # -------------------------------------------------------------------------------------------- the mean model

    def on_validation_start(self) -> None:
        super().on_validation_start()
        self._hold_mean()
        if self._wrapped is not None and self.lightning_module is not None:
            # Already equal in all processes, but Lightning warns without sync_dist.
            self.lightning_module.log_dict(wrapping.apart(self._wrapped), batch_size=1, sync_dist=True)

    def on_validation_end(self) -> None:
        self._release_mean()
        super().on_validation_end()

    def _hold_mean(self) -> bool:
        """Let the model and the moving averages of its weights hold their means. Returns whether that was needed.

        The mean of moving averages is the moving average of the mean, so these need not be restored.
        """
        if self._wrapped is None or replica_of(self._wrapped).holds_mean:
            return False
        replica = replica_of(self._wrapped)
        replica.hold_mean()
        assert self.lightning_module is not None
        for callback in self.lightning_module.trainer.callbacks:  # type: ignore[attr-defined]
            if (average := getattr(callback, "_average_model", None)) is not None:
                replica.average(average)
        return True

    def _release_mean(self) -> None:
        self._held_for_checkpoint = False
        if self._wrapped is not None:
            replica_of(self._wrapped).release_mean()

    def lightning_module_state_dict(self) -> dict[str, Any]:
        """The mean model's state, for checkpoints. All processes must call this.

        The model holds the mean until the checkpoint is saved, because callbacks may read it again.
        """
        if self._wrapped is None:
            return super().lightning_module_state_dict()
        self._held_for_checkpoint = self._hold_mean()
        return replica_of(self._wrapped).snapshot()

    # ---------------------------------------------------------------------------------------------- checkpoints

    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any | None = None) -> None:
        super().save_checkpoint(checkpoint, filepath, storage_options)
        resumable = self._wrapped if checkpoint.get("optimizer_states") else None
        wrapping.save(_file_prefix(filepath), resumable, scaler=self._scaler)
        if self._held_for_checkpoint:
            self._release_mean()

    def remove_checkpoint(self, filepath: Any) -> None:
        super().remove_checkpoint(filepath)
        wrapping.forget(f"{filepath}.")

    def load_checkpoint(self, checkpoint_path: Any, weights_only: bool | None = None) -> dict[str, Any]:
        self._checkpoint = Path(checkpoint_path)
        return super().load_checkpoint(checkpoint_path, weights_only)

    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        super().load_optimizer_state_dict(checkpoint)
        if self._wrapped is not None and self._checkpoint is not None:
            step = int(checkpoint["global_step"]) // len(self.optimizers)
            wrapping.resume(_file_prefix(self._checkpoint), self._wrapped, step=step, scaler=self._scaler)


class _BeforeOthers(Callback):
    """Loads the mean before other callbacks run, which is earlier than Lightning calls the strategy."""

    def on_validation_start(self, trainer: Any, pl_module: Any) -> None:
        trainer.strategy._hold_mean()

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        trainer.strategy._hold_mean()


def _always_step(step: Callable[..., Any], optimizer: Any, *args: Any, **kwargs: Any) -> Any:
    """Make GradScaler call ``optimizer.step()`` even after an overflow, so that the exchange is still applied."""
    was = getattr(optimizer, HANDLES_LOSS_SCALING)
    setattr(optimizer, HANDLES_LOSS_SCALING, True)
    try:
        return step(optimizer, *args, **kwargs)
    finally:
        setattr(optimizer, HANDLES_LOSS_SCALING, was)


def _file_prefix(checkpoint: Any) -> str:
    return f"{Path(checkpoint).resolve()}."  # ``save_last="link"``
