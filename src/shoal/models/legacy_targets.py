"""The adapters of runs that began with Shoal 0.5 or earlier (``model.adapt.experts = "legacy"``).

Those versions left the choice to `peft`, which adapts the experts of some families and not of others, and then took
adapters off whatever looked like a router by its class name. A checkpoint fits only exactly these adapters, so the
rule must not be corrected here.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

from torch import nn

from shoal.models import heads
from shoal.models.lora_targets import ALL_LINEAR, matches
from shoal.utils.torch_private import own_children

_STATE_SPACE = ("falcon_h1", "falcon_mamba", "mamba", "mamba2", "nemotron_h")
"""Their fused kernels read the weight of ``out_proj`` without calling it, so `peft` refuses to adapt it."""
_ROUTER_CLASS = re.compile(r"Router|Gating|(Topk|TopK|MoE|Moe)Gate")


def settings(model: nn.Module, targets: Sequence[str] | None, whole: Sequence[str]) -> dict[str, Any]:
    """The arguments of ``peft.LoraConfig`` that say where adapters go."""
    return {
        "target_modules": list(targets or ()) or heads.convolutions(model, whole) or ALL_LINEAR,
        "exclude_modules": None if targets else _excluded_layers(model),
    }


def _excluded_layers(model: nn.Module) -> list[str] | None:
    """Name suffixes of the linear layers that cannot have an adapter. A grouped one is not one matrix product."""
    names = ["out_proj"] if getattr(getattr(model, "config", None), "model_type", None) in _STATE_SPACE else []
    grouped = (path for path, m in model.named_modules() if isinstance(m, nn.Linear) and "Grouped" in type(m).__name__)
    return sorted({*names, *(path.rpartition(".")[2] for path in grouped)}) or None


def router_paths(model: nn.Module) -> list[str]:
    """Paths of the modules that choose experts for the tokens of a Hugging Face model."""
    return [
        f"{path}.{name}".removeprefix(".")
        for path, parent in (model.named_modules() if hasattr(model, "config") else ())
        for name, child in parent.named_children()
        if _ROUTER_CLASS.search(type(child).__name__)
        or name == "router"
        or (name == "gate" and hasattr(parent, "experts"))
    ]


def remove_adapters(model: nn.Module, config: Any, paths: Sequence[str]) -> None:
    """Take the adapters off the modules at `paths` and within them, and out of the `peft` configuration."""
    inside = tuple(f"{path}." for path in paths)
    found = [(path, m) for path, m in model.named_modules() if f"{path}.".startswith(inside) and hasattr(m, "lora_A")]
    for path, layer in reversed(found):
        parent, _, name = path.rpartition(".")
        own_children(model.get_submodule(parent))[name] = layer.base_layer  # type: ignore[assignment]
        if (parameter := getattr(layer, "parameter_name", None)) is None:
            config.exclude_modules = {*(config.exclude_modules or ()), path}
        else:
            others = [target for target in config.target_parameters if not matches(f"{path}.{parameter}", target)]
            config.target_parameters = others
