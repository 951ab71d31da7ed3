"""Lightning, decentralised. Started by torchrun or by Lightning's own launcher, as its DDP.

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

_OF_DDP = ("ddp_comm_state", "ddp_comm_hook", "ddp_comm_wrapper", "model_averaging_period")
_OF_LIGHTNING = ("accelerator", "parallel_devices", "cluster_environment", "checkpoint_io", "precision_plugin")
_SCALES = "_step_supports_amp_scaling"
"""What a wrapped optimizer says, so that a GradScaler lets it step in any case. Lightning would take it for a fused one
and refuse to clip, so here it only says so to the scaler."""

_ITS_PROCESSES = ("process_group_backend", "timeout", "start_method")


class ShoalStrategy(DDPStrategy):
    """Lightning's DDP without DDP: the processes train together by a mixing.

    Automatic and manual optimization, several optimizers, accumulation and clipping are Lightning's own. Validation,
    tests within a fit and checkpoints are of the mean model, and after the fit every process holds the mean. Under
    gossip each process writes a file beside the checkpoint, with which ``fit(ckpt_path=...)`` gives the same bits with
    as many processes. With another number all start from the mean model and the first process's optimizers.

    Args:
        settings: of `shoal.DecentralizedDataParallel`; also Lightning's `process_group_backend`, `timeout` and
            `start_method`.
    """

    strategy_name = "shoal"

    def __init__(self, **settings: Any) -> None:
        for option in _OF_DDP:
            if option in settings:
                raise UserError("is for torch's DDP", key=option, hint="leave it out")
        wrapping.check(settings)
        own = {name: settings.pop(name) for name in (*_OF_LIGHTNING, *_ITS_PROCESSES) if name in settings}
        super().__init__(**own)
        self._settings = settings
        self._wrapped: DecentralizedDataParallel | None = None
        self._checkpoint: Path | None = None  # that this fit goes on from
        self._looking: AbstractContextManager[None] | None = None
        self._scaler: Any = None

    def configure_ddp(self) -> None:
        """Nothing: the model stays what it is."""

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
                self._scaler.step = partial(_step_in_any_case, self._scaler.step)

    @contextmanager
    def block_backward_sync(self) -> Iterator[None]:
        with nullcontext() if self._wrapped is None else self._wrapped.no_sync():
            yield

    # -------------------------------------------------------------------------------------------- the mean model

    def on_validation_start(self) -> None:
        super().on_validation_start()
        self._look_at_mean()
        if self._wrapped is not None and self.lightning_module is not None:
            # Equal in all processes; Lightning advises against logging what was not averaged.
            self.lightning_module.log_dict(wrapping.apart(self._wrapped), batch_size=1, sync_dist=True)

    def on_validation_end(self) -> None:
        self._look_at_own()
        super().on_validation_end()

    def _look_at_mean(self) -> None:
        if self._wrapped is not None:
            self._looking = self._wrapped.averaged()
            self._looking.__enter__()

    def _look_at_own(self) -> bool:
        """The model is this worker's own again; was it the mean?"""
        looking, self._looking = self._looking, None
        if looking is not None:
            looking.__exit__(None, None, None)
        return looking is not None

    def lightning_module_state_dict(self) -> dict[str, Any]:
        """For checkpoints: all processes ask for it."""
        if self._wrapped is None:
            return super().lightning_module_state_dict()
        return wrapping.mean_state(self._wrapped)

    def on_train_end(self) -> None:
        super().on_train_end()
        if self._scaler is not None:
            del self._scaler.step  # the class's own is back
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
        wrapping.forget(_beside(filepath), but=own)
        if own is not None:
            was_mean = self._look_at_own()  # Lightning saves at the end of a validation, too
            wrapping.save(_beside(filepath), own, self.optimizers)
            if was_mean:
                self._look_at_mean()

    def remove_checkpoint(self, filepath: Any) -> None:
        super().remove_checkpoint(filepath)
        wrapping.forget(f"{filepath}.")

    def load_checkpoint(self, checkpoint_path: Any, weights_only: bool | None = None) -> dict[str, Any]:
        self._checkpoint = Path(checkpoint_path)
        return super().load_checkpoint(checkpoint_path, weights_only)

    def load_optimizer_state_dict(self, checkpoint: Mapping[str, Any]) -> None:
        super().load_optimizer_state_dict(checkpoint)
        if self._wrapped is not None and self._checkpoint is not None:
            place, everywhere = _beside(self._checkpoint), self.reduce_boolean_decision
            step = int(checkpoint["global_step"]) // len(self.optimizers)
            wrapping.resume(place, self._wrapped, self.optimizers, everywhere=everywhere, step=step)


def _step_in_any_case(step: Callable[..., Any], optimizer: Any, *args: Any, **kwargs: Any) -> Any:
    """A GradScaler's step that calls the optimizer's also after an overflow: its mix is taken all the same."""
    was = getattr(optimizer, _SCALES)
    setattr(optimizer, _SCALES, True)
    try:
        return step(optimizer, *args, **kwargs)
    finally:
        setattr(optimizer, _SCALES, was)


def _beside(checkpoint: Any) -> str:
    return f"{Path(checkpoint).resolve()}."  # ``save_last="link"``
