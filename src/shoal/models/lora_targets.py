"""Which modules get a LoRA adapter: the corrections that `peft`'s "all linear layers" needs for some architectures."""

from __future__ import annotations

import re
import warnings
from collections.abc import Sequence
from typing import Any

from torch import nn

from shoal.errors import Notice
from shoal.utils.torch_private import own_children

_STATE_SPACE = ("falcon_h1", "falcon_mamba", "mamba", "mamba2", "nemotron_h")
"""Their fused kernels read the weight of ``out_proj`` without calling it, so `peft` refuses to adapt it."""
_ROUTER_CLASS = re.compile(r"Router|Gating|(Topk|TopK|MoE|Moe)Gate")


def excluded(model: nn.Module) -> list[str] | None:
    """Name suffixes of the linear layers that cannot have an adapter. A grouped one is not one matrix product."""
    names = ["out_proj"] if getattr(getattr(model, "config", None), "model_type", None) in _STATE_SPACE else []
    grouped = (path for path, m in model.named_modules() if isinstance(m, nn.Linear) and "Grouped" in type(m).__name__)
    return sorted({*names, *(path.rpartition(".")[2] for path in grouped)}) or None


def routers(model: nn.Module) -> list[str]:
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
            others = [target for target in config.target_parameters if not _matches(f"{path}.{parameter}", target)]
            config.target_parameters = others


def add_dropout(model: nn.Module, config: Any, probability: float) -> None:
    """Add dropout to the adapters of layers. Those of bare parameters, such as stacked experts, have no input to drop,
    and `peft` refuses a configuration that has both."""
    for layer in model.modules():
        if hasattr(layer, "lora_dropout") and not hasattr(layer, "parameter_name"):
            table: Any = layer.lora_dropout
            table.update({name: nn.Dropout(probability) for name in table})
    if not config.target_parameters:
        config.lora_dropout = probability


def report_unmatched(model: nn.Module, config: Any, targets: Sequence[str]) -> None:
    """Name the `targets` that gave no adapter. Those that `peft` has translated into parameters count as matched."""
    adapted = [path for path, module in model.named_modules() if hasattr(module, "lora_A")]
    kept = [target for target in targets if target in config.target_modules or not config.target_parameters]
    if unmatched := [target for target in kept if not any(_matches(path, target) for path in adapted)]:
        text = f"model.adapt.targets: no module matches {', '.join(map(repr, unmatched))}; {linear_names(model)}"
        warnings.warn(text, Notice, stacklevel=3)


def linear_names(model: nn.Module) -> str:
    """A hint at valid targets."""
    paths = (path for path, m in model.named_modules() if isinstance(m, nn.Linear) or type(m).__name__ == "Conv1D")
    leaves = sorted({path.removesuffix(".base_layer").rpartition(".")[2] for path in paths if ".lora_" not in path})
    return f"linear layers end with {', '.join(leaves[:12])}" if leaves else "name some of its modules"


def _matches(path: str, target: str) -> bool:
    return f".{path}".endswith(f".{target}")
