"""Decentralised training with Lightning. Start it like its DDP strategy, with torchrun or Lightning's launcher.

from shoal.integrations.lightning import ShoalStrategy                                      # 1

trainer = Trainer(strategy=ShoalStrategy(mixing="gossip"), devices=2, max_steps=1000)       # 2
trainer.fit(module)
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any

from shoal.dropin import DecentralizedDataParallel
from shoal.errors import UserError
from shoal.integrations import wrapping

try:
    from lightning.pytorch.strategies import DDPStrategy
except ModuleNotFoundError as missing:
    raise UserError(f"{missing.name} is not installed", hint="pip install 'shoal[lightning]'") from None

_DDP_OPTIONS = ("ddp_comm_state", "ddp_comm_hook", "ddp_comm_wrapper", "model_averaging_period")
_LIGHTNING_OPTIONS = ("accelerator", "parallel_devices", "cluster_environment", "checkpoint_io", "precision_plugin")
_SCALES = "_step_supports_amp_scaling"
"""The wrapper sets this on optimizers so that GradScaler always calls ``step()``. Lightning would mistake them for
fused optimizers and refuse to clip, so here it is set only during the scaler's step."""

_LAUNCH_OPTIONS = ("process_group_backend", "timeout", "start_method")


class ShoalStrategy(DDPStrategy):
    """Lightning's DDP strategy with `shoal.DecentralizedDataParallel` instead of DDP.

    Automatic and manual optimization, several optimizers, accumulation and clipping work as usual. Validation, tests
    within a fit and checkpoints use the mean model, and every process holds the mean after the fit. Under gossip each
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
                raise UserError("is for torch's DDP", key=option, hint="leave it out")
        wrapping.check(settings)
        own = {name: settings.pop(name) for name in (*_LIGHTNING_OPTIONS, *_LAUNCH_OPTIONS) if name in settings}
        super().__init__(**own)
        self._settings = settings
        self._wrapped: DecentralizedDataParallel | None = None
        self._checkpoint: Path | None = None  # the checkpoint that this fit resumes from
        self._averaged: AbstractContextManager[None] | None = None
        self._scaler: Any = None

    def configure_ddp(self) -> None:
        """Leave the model unwrapped."""

    def setup(self, trainer: Any) -> None:
        super().setup(trainer)
        if trainer.state.fn == "fit":
            assert self.model is not None
            fused = [getattr(optimizer, _SCALES, False) for optimizer in self.optimizers]
            self._wrapped = DecentralizedDataParallel(self.model, self.optimizers, **self._settings)
            for optimizer, was in zip(self.optimizers, fused, strict=True):
                setattr(optimizer, _SCALES, was)
            self._scaler = getattr(self.precision_plugin, "scaler", None)
            if self._scaler is not None:
                self._scaler.step = partial(_always_step, self._scaler.step)

    @contextmanager
    def block_backward_sync(self) -> Iterator[None]:
        with nullcontext() if self._wrapped is None else self._wrapped.no_sync():
            yield

    # -------------------------------------------------------------------------------------------- the mean model

    def on_validation_start(self) -> None:
        super().on_validation_start()
        self._load_mean()
        if self._wrapped is not None and self.lightning_module is not None:
            # Already equal in all processes, but Lightning warns without sync_dist.
            self.lightning_module.log_dict(wrapping.apart(self._wrapped), batch_size=1, sync_dist=True)

    def on_validation_end(self) -> None:
        self._restore_local()
        super().on_validation_end()

    def _load_mean(self) -> None:
        if self._wrapped is not None:
            self._averaged = self._wrapped.averaged()
            self._averaged.__enter__()

    def _restore_local(self) -> bool:
        """Restore this worker's own parameters. Returns whether the model held the mean."""
        averaged, self._averaged = self._averaged, None
        if averaged is not None:
            averaged.__exit__(None, None, None)
        return averaged is not None

    def lightning_module_state_dict(self) -> dict[str, Any]:
        """The mean model's state, for checkpoints. All processes must call this."""
        if self._wrapped is None:
            return super().lightning_module_state_dict()
        return wrapping.mean_state(self._wrapped)

    def on_train_end(self) -> None:
        super().on_train_end()
        if self._scaler is not None:
            del self._scaler.step  # restores the class's method
        self._scaler = None
        wrapped, self._wrapped = self._wrapped, None
        if wrapped is not None:
            wrapping.end(wrapped)

    # ---------------------------------------------------------------------------------------------- checkpoints

    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any | None = None) -> None:
        super().save_checkpoint(checkpoint, filepath, storage_options)
        own = self._wrapped if checkpoint.get("optimizer_states") else None
        if own is not None and not own.own_checkpoint:
            own = None
        wrapping.forget(_file_prefix(filepath), but=own)
        if own is not None:
            was_mean = self._restore_local()  # Lightning saves at the end of a validation, too
            wrapping.save(_file_prefix(filepath), own, self.optimizers)
            if was_mean:
                self._load_mean()

    def remove_checkpoint(self, filepath: Any) -> None:
        super().remove_checkpoint(filepath)
        wrapping.forget(f"{filepath}.")

    def load_checkpoint(self, checkpoint_path: Any, weights_only: bool | None = None) -> dict[str, Any]:
        self._checkpoint = Path(checkpoint_path)
        return super().load_checkpoint(checkpoint_path, weights_only)

    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        super().load_optimizer_state_dict(checkpoint)
        if self._wrapped is not None and self._checkpoint is not None:
            place, everywhere = _file_prefix(self._checkpoint), self.reduce_boolean_decision
            step = int(checkpoint["global_step"]) // len(self.optimizers)
            wrapping.resume(place, self._wrapped, self.optimizers, everywhere=everywhere, step=step)


def _always_step(step: Callable[..., Any], optimizer: Any, *args: Any, **kwargs: Any) -> Any:
    """Make GradScaler call ``optimizer.step()`` even after an overflow, so that the exchange is still applied."""
    was = getattr(optimizer, _SCALES)
    setattr(optimizer, _SCALES, True)
    try:
        return step(optimizer, *args, **kwargs)
    finally:
        setattr(optimizer, _SCALES, was)


def _file_prefix(checkpoint: Any) -> str:
    return f"{Path(checkpoint).resolve()}."  # ``save_last="link"``
