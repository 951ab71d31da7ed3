"""LoRA by `peft`: W + s·B·A, where W is frozen and A [rank, in] and B [out, rank] are trained. s = alpha / rank.

The mean of products is not the product of means, but the update is linear in each factor: if workers hold the same A,
any weighted mean of their B gives the mean of their models, and vice versa. Algorithms that average parameters
therefore train one factor at a time (`shoal.runtime.hooks.lora_phases`) or keep A frozen.

Sources: Hu et al., "LoRA", ICLR 2022; Sun et al., "Improving LoRA in Privacy-preserving Federated Learning" (FFA-LoRA:
A stays frozen), ICLR 2024; Koo et al., "Towards Robust and Efficient Federated Low-Rank Adaptation with Heterogeneous
Clients" (LoRA-A2: one factor after the other), ACL 2025.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Literal

import torch
from torch import nn

from shoal.errors import Notice, UserError
from shoal.models import adapter_files, heads, vocabulary
from shoal.utils import kernels
from shoal.utils.installation import install_command
from shoal.utils.tensors import mark_base_weight
from shoal.utils.torch_private import is_fake, own_children

Factor = Literal["A", "B"]
_NAMES: dict[Factor, tuple[str, ...]] = {
    "A": ("lora_A", "lora_embedding_A"),
    "B": ("lora_B", "lora_embedding_B"),
}
_STATE_SPACE = ("falcon_h1", "falcon_mamba", "mamba", "mamba2", "nemotron_h")
"""Their fused kernels read the weight of ``out_proj`` without calling it, so `peft` refuses to adapt it."""
_ROUTER_CLASS = re.compile(r"Router|Gating|(Topk|TopK|MoE|Moe)Gate")


def adapt(
    model: nn.Module,
    *,
    rank: int,
    alpha: float,
    dropout: float,
    targets: Sequence[str] | None,
    freeze_a: bool,
    whole: Sequence[str] = (),
    routers: bool = False,
    spared: Sequence[str] = (),
    tokens: Sequence[int] = (),
    initial: Path | None = None,
) -> nn.Module:
    """Freeze `model` and add a trainable adapter. B starts at 0, so the outputs are initially unchanged.

    Args:
        targets: name suffixes of the modules to adapt; None for all linear layers but a Hugging Face model's head.
        freeze_a: keep A at its initial value.
        whole: paths of modules that are trained in full and saved with the adapter, such as a new head.
        routers: the default targets include the routers of a mixture of experts.
        spared: paths of modules that get no new adapters.
        tokens: ids whose rows of the embedding and of the output head are trained and saved with the adapter.
        initial: the folder of a saved adapter to continue. It decides the rank and the targets.

    Raises:
        UserError: `peft` is not installed, or no module matches.
    """
    try:
        import peft
    except ImportError as error:
        hint = install_command("hf")
        raise UserError("adapters need peft", key="model.adapt.name", value="lora", hint=hint) from error
    for parameter in model.parameters():
        mark_base_weight(parameter)
    if initial is None:
        settings: dict[str, Any] = {
            "r": rank,
            "lora_alpha": alpha,
            "target_modules": list(targets or ()) or heads.convolutions(model, whole) or "all-linear",
        }
        settings["exclude_modules"] = None if targets else _excluded_layers(model)
    else:
        settings = adapter_files.settings(initial)
    config = peft.LoraConfig(**settings)
    config.modules_to_save = list(dict.fromkeys([*(config.modules_to_save or ()), *whole])) or None
    _train_rows(model, config, tokens)
    spared = [] if initial else [*spared, *([] if routers or targets else _router_paths(model))]
    try:
        with warnings.catch_warnings(), kernels.peft_without_bitsandbytes():
            warnings.filterwarnings("ignore", "fan_in_fan_out")  # peft handles GPT-2's transposed weights itself
            warnings.filterwarnings("ignore", "Found an incompatible version of torchao")  # Colab has one; it is unused
            adapted: Any = peft.get_peft_model(model, config)  # type: ignore[arg-type]
    except ValueError as error:
        why = str(error).strip().partition("\n")[0]
        raise UserError(why, key="model.adapt.targets", value=targets, hint=_linear_names(model)) from error
    config = adapted.active_peft_config
    _remove_adapters(model, config, spared)
    _report_unmatched(model, config, targets if targets and not initial else ())
    vocabulary.prepare_rows(model)
    if initial is not None and not is_fake(torch.empty(0)):
        adapter_files.load_into(adapted, initial)
    if dropout:
        _add_dropout(model, config, dropout)
    torch.backends.mha.set_fastpath_enabled(False)  # in evaluation mode the fast path would bypass adapters
    if freeze_a:
        for parameter in factors(adapted)["A"]:
            parameter.requires_grad_(False)
    return adapted


def round_to_base(model: nn.Module) -> None:
    """Round new adapters to the dtype of their layers, as runs of earlier versions with compact weights began."""
    layers: list[Any] = [module for module in model.modules() if hasattr(module, "lora_A")]
    for layer in layers:
        if isinstance(weight := getattr(layer.get_base_layer(), "weight", None), torch.Tensor):
            for factor in layer.lora_A.parameters():
                factor.data = factor.data.to(weight.dtype).to(factor.dtype)


def _train_rows(model: Any, config: Any, tokens: Sequence[int]) -> None:
    """Add `tokens` to the rows that the `peft` configuration trains, unless it trains the whole embedding."""
    if not tokens or not hasattr(model, "get_input_embeddings"):
        return
    path = next(path for path, module in model.named_modules() if module is model.get_input_embeddings())
    if any(path.endswith(name) for name in config.modules_to_save or ()):
        return
    if (saved := config.trainable_token_indices) is None:
        config.trainable_token_indices = vocabulary.trainable_rows(model, tokens)
    elif any({*tokens} - {*ids} for ids in (saved.values() if isinstance(saved, dict) else [saved])):
        problem = "the adapter that is continued has added tokens of its own, and cannot take more"
        raise UserError(problem, key="model.add_tokens", hint="continue from `shoal export --merge` instead")


def factors(model: nn.Module) -> dict[Factor, list[nn.Parameter]]:
    """The A and B parameters of `model`; empty lists without an adapter."""
    found: dict[Factor, list[nn.Parameter]] = {"A": [], "B": []}
    for name, parameter in model.named_parameters():
        for factor, names in _NAMES.items():
            if any(part in names for part in name.split(".")):
                found[factor].append(parameter)
    return found


def merge(model: nn.Module) -> nn.Module:
    """Merge the adapter into the weights and return the plain model. `model` is unusable afterwards."""
    adapted: Any = model
    return adapted.merge_and_unload()


def _excluded_layers(model: nn.Module) -> list[str] | None:
    """Name suffixes of the linear layers that cannot have an adapter. A grouped one is not one matrix product."""
    names = ["out_proj"] if getattr(getattr(model, "config", None), "model_type", None) in _STATE_SPACE else []
    grouped = (path for path, m in model.named_modules() if isinstance(m, nn.Linear) and "Grouped" in type(m).__name__)
    return sorted({*names, *(path.rpartition(".")[2] for path in grouped)}) or None


def _router_paths(model: nn.Module) -> list[str]:
    """Paths of the modules that choose experts for the tokens of a Hugging Face model."""
    return [
        f"{path}.{name}".removeprefix(".")
        for path, parent in (model.named_modules() if hasattr(model, "config") else ())
        for name, child in parent.named_children()
        if _ROUTER_CLASS.search(type(child).__name__)
        or name == "router"
        or (name == "gate" and hasattr(parent, "experts"))
    ]


def _remove_adapters(model: nn.Module, config: Any, paths: Sequence[str]) -> None:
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


def _add_dropout(model: nn.Module, config: Any, probability: float) -> None:
    """Add dropout to the adapters of layers. Those of bare parameters, such as stacked experts, have no input to drop,
    and `peft` refuses a configuration that has both."""
    for layer in model.modules():
        if hasattr(layer, "lora_dropout") and not hasattr(layer, "parameter_name"):
            table: Any = layer.lora_dropout
            table.update({name: nn.Dropout(probability) for name in table})
    if not config.target_parameters:
        config.lora_dropout = probability


def _report_unmatched(model: nn.Module, config: Any, targets: Sequence[str]) -> None:
    """Name the `targets` that gave no adapter. Those that `peft` has translated into parameters count as matched."""
    adapted = [path for path, module in model.named_modules() if hasattr(module, "lora_A")]
    kept = [target for target in targets if target in config.target_modules or not config.target_parameters]
    if unmatched := [target for target in kept if not any(_matches(path, target) for path in adapted)]:
        text = f"model.adapt.targets: no module matches {', '.join(map(repr, unmatched))}; {_linear_names(model)}"
        warnings.warn(text, Notice, stacklevel=3)


def _linear_names(model: nn.Module) -> str:
    """A hint at valid targets."""
    paths = (path for path, m in model.named_modules() if isinstance(m, nn.Linear) or type(m).__name__ == "Conv1D")
    leaves = sorted({path.removesuffix(".base_layer").rpartition(".")[2] for path in paths if ".lora_" not in path})
    return f"linear layers end with {', '.join(leaves[:12])}" if leaves else "name some of its modules"


def _matches(path: str, target: str) -> bool:
    return f".{path}".endswith(f".{target}")
