"""Every private name of transformers and peft that Shoal uses.

They may change in any release. Each has a test in ``tests/hub/test_transformers_private.py``, so that a new release
fails there, by name, and is handled here. Importing this module imports neither library.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import Any

import torch
from torch import nn

FROM_MODEL_CONFIG = "_from_model_config"
"""The key that marks generation settings as derived from ``config.json``."""
INTERNAL_CALL = "_internal_call"
"""The argument with which a Trainer calls its own ``save_model``."""


def attention_implementation(config: Any) -> str | None:
    """None also if `config` is no configuration."""
    return getattr(config, "_attn_implementation", None)


def experts_implementation(config: Any) -> str | None:
    """None also if `config` is no configuration."""
    return getattr(config, "_experts_implementation", None)


def set_experts_implementation(config: Any, name: str) -> None:
    config._experts_implementation = name


def reset_implementations(config: Any) -> None:
    """Let the library choose among its own kernels for attention and experts."""
    config._attn_implementation = None
    config._experts_implementation = None


def model_from_config(model_class: Any, config: Any) -> Any:
    """A randomly initialised model in float32."""
    return model_class._from_config(config, dtype=torch.float32)


def model_classes(auto_class: Any) -> Mapping[type, Any]:
    """The class of a configuration → the class, or a tuple of classes, that an ``AutoModel…`` builds for it."""
    return auto_class._model_mapping


def unsaved_keys(model: Any) -> list[str]:
    """The tensors that ``save_pretrained`` leaves out."""
    return [*(model._keys_to_ignore_on_save or ())]


def skipped_keys(model: Any) -> list[str]:
    """Regular expressions for the tensors of a checkpoint that ``from_pretrained`` may skip without a word."""
    return sorted(model._keys_to_ignore_on_load_unexpected or ())


def output_folder(trainer: Any) -> str:
    """Where a Trainer writes its checkpoints."""
    return trainer._get_output_dir(trial=None)


def leave_out_of_logged_loss(trainer: Any) -> None:
    """Keep the step that `trainer` has just taken out of the number by which it divides its next logged loss."""
    trainer._globalstep_last_logged += 1


def add_to_total_loss(trainer: Any, loss: float) -> None:
    """Add to the sum from which `trainer` computes its final ``train_loss``."""
    trainer._total_loss_scalar += loss


def forget_overflow(optimizer: Any) -> None:
    """Have an optimizer that accelerate has prepared no longer report that its last step was skipped."""
    optimizer._is_overflow = False


@contextmanager
def adapter_off(model: nn.Module) -> Iterator[None]:
    """As peft's ``disable_adapter``, which on exit would also unfreeze the factors that Shoal keeps frozen."""
    layers: list[Any] = [module for module in model.modules() if vars(module).get("_disable_adapters") is False]
    for layer in layers:
        layer._disable_adapters = True
    try:
        yield
    finally:
        for layer in layers:
            layer._disable_adapters = False


class ParameterAdapter(nn.Module):
    """The base of mixins for peft's ``ParamWrapper``."""

    def adapting(self, adapters: list[str]) -> AbstractContextManager[None]:
        """The context in which the base layer is called. By default it adds `adapters` to the parameter."""
        return super()._activate_lora(adapters)  # type: ignore[misc]

    def _activate_lora(self, active_adapters: list[str]) -> AbstractContextManager[None]:
        return self.adapting(active_adapters)
