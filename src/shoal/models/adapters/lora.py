"""LoRA by `peft`: W + s·B·A, where W is frozen and A [rank, in] and B [out, rank] are trained. s = alpha / rank.

The mean of products is not the product of means, but the update is linear in each factor: if workers hold the same A,
any weighted mean of their B gives the mean of their models, and vice versa. Algorithms that average parameters
therefore train one factor at a time (`shoal.runtime.hooks.lora_phases`) or keep A frozen.

Sources: Hu et al., "LoRA", ICLR 2022; Sun et al., "Improving LoRA in Privacy-preserving Federated Learning" (FFA-LoRA:
A stays frozen), ICLR 2024; Koo et al., "Towards Robust and Efficient Federated Low-Rank Adaptation with Heterogeneous
Clients" (LoRA-A2: one factor after the other), ACL 2025.
"""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

import torch
from torch import nn

from shoal.devices import kernels
from shoal.devices.torch_private import is_fake
from shoal.errors import UserError
from shoal.models import heads, vocabulary
from shoal.models.adapters import adapter_files
from shoal.models.adapters.lora_targets import Targets
from shoal.models.layer_roles import Role
from shoal.tensors.storage import mark_base_weight
from shoal.utils.installation import install_command

Factor = Literal["A", "B"]
_NAMES: dict[Factor, tuple[str, ...]] = {
    "A": ("lora_A", "lora_embedding_A"),
    "B": ("lora_B", "lora_embedding_B"),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Coverage:
    """What a model's adapters cover.

    Args:
        text: one line on what has an adapter and what has none.
        has_experts: the model has routed experts, with or without adapters.
    """

    text: str
    has_experts: bool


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
    experts: bool = False,
    spared: Sequence[str] = (),
    tokens: Sequence[int] = (),
    initial: Path | None = None,
) -> nn.Module:
    """Freeze `model` and add a trainable adapter. B starts at 0, so the outputs are initially unchanged.

    Args:
        targets: as in `shoal.models.adapters.lora_targets`; None for ``all-linear``.
        freeze_a: keep A at its initial value.
        whole: paths of modules that are trained in full and saved with the adapter, such as a new head.
        routers, experts: these parts of a mixture of experts get adapters too.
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
    layers = Targets(model, [*spared, *whole] if initial is None else whole)
    settings: dict[str, Any] = {"r": rank, "lora_alpha": alpha}
    if initial is not None:
        settings = adapter_files.settings(initial, model)
    else:
        settings |= layers.settings(targets, routers=routers, experts=experts, rank=rank, alpha=alpha)
        settings["ensure_weight_tying"] = _trains_tied_weight(model, whole)
    config = peft.LoraConfig(**settings)
    config.modules_to_save = list(dict.fromkeys([*(config.modules_to_save or ()), *whole])) or None
    _train_rows(model, config, tokens)
    try:
        with warnings.catch_warnings(), kernels.peft_without_bitsandbytes():
            warnings.filterwarnings("ignore", "fan_in_fan_out")  # peft handles GPT-2's transposed weights itself
            warnings.filterwarnings("ignore", "Found an incompatible version of torchao")  # Colab has one; it is unused
            warnings.filterwarnings("ignore", "Model has `tie_word_embeddings=True`")  # an export unties them
            adapted: Any = peft.get_peft_model(model, config)  # type: ignore[arg-type]
    except ValueError as error:
        why = str(error).strip().partition("\n")[0]
        raise UserError(why, key="model.adapt.targets", value=targets, hint=layers.hint()) from error
    config = adapted.active_peft_config
    vocabulary.prepare_rows(model)
    if initial is not None and not is_fake(torch.empty(0)):
        adapter_files.load_into(adapted, initial)
    paths = adapted_paths(model)
    if layers.has(Role.EXPERT):  # `peft` shortens a long list to names that experts have too
        config.target_modules = layers.spelling(paths)["target_modules"]
    text = layers.describe(paths, rank=config.r, whole=config.modules_to_save or ())
    adapted.shoal_coverage = Coverage(text=text, has_experts=layers.has(Role.EXPERT))
    if dropout:
        _add_dropout(model, config, dropout)
    torch.backends.mha.set_fastpath_enabled(False)  # in evaluation mode the fast path would bypass adapters
    if freeze_a:
        for parameter in factors(adapted)["A"]:
            parameter.requires_grad_(False)
    return adapted


def coverage(model: nn.Module) -> Coverage | None:
    """That of the result of `adapt`, or of a model that holds one."""
    return next(filter(None, (vars(module).get("shoal_coverage") for module in model.modules())), None)


def adapted_paths(model: nn.Module) -> list[str]:
    """The paths that the modules and bare parameters with an adapter had without it."""
    paths = []
    for path, module in model.named_modules():
        if hasattr(module, "lora_A"):
            parameter = getattr(module, "parameter_name", None)
            paths.append(path.replace(".base_layer", "") + (f".{parameter}" if parameter else ""))
    return paths


def _trains_tied_weight(model: Any, whole: Sequence[str]) -> bool:
    """Whether the modules `whole` include an embedding and an output head that are one matrix."""
    tied = heads.tied_paths(model)
    return bool(tied) and {*tied} <= {*whole}


def _train_rows(model: Any, config: Any, tokens: Sequence[int]) -> None:
    """Add `tokens` to the rows that the `peft` configuration trains, unless it trains the whole embedding."""
    if not tokens or not hasattr(model, "get_input_embeddings"):
        return
    whole = tuple(config.modules_to_save or ())
    path = next(path for path, module in model.named_modules() if module is model.get_input_embeddings())
    if path.endswith(whole):
        return
    if (saved := config.trainable_token_indices) is None:
        rows = vocabulary.trainable_rows(model, tokens)
        if isinstance(rows, dict):
            rows = {table: ids for table, ids in rows.items() if not table.endswith(whole)}
        config.trainable_token_indices = rows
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


def _add_dropout(model: nn.Module, config: Any, probability: float) -> None:
    """Add dropout to the adapters of layers. Those of bare parameters, such as stacked experts, have no input to drop,
    and `peft` refuses a configuration that has both."""
    for layer in model.modules():
        if hasattr(layer, "lora_dropout") and not hasattr(layer, "parameter_name"):
            table: Any = layer.lora_dropout
            table.update({name: nn.Dropout(probability) for name in table})
    if not config.target_parameters:
        config.lora_dropout = probability
