"""LoRA by `peft`: W + s·B·A, where W is frozen and A [rank, in] and B [out, rank] are trained. s = alpha / rank.

The mean of products is not the product of means. But the model is linear in each factor: while workers hold the same A,
any weighted mean of their B is the mean of their models, and the other way round. So where workers average parameters
one factor is trained at a time, see `shoal.runtime.worker.lora_phases`, or A is frozen for good.

Sources: Hu et al., "LoRA", ICLR 2022; Sun et al., "Improving LoRA in Privacy-preserving Federated Learning" (FFA-LoRA:
A stays frozen), ICLR 2024; Koo et al., "Towards Robust and Efficient Federated Low-Rank Adaptation with Heterogeneous
Clients" (LoRA-A2: one factor after the other), ACL 2025.
"""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from typing import Any, Literal

import torch
from torch import nn

from shoal.errors import UserError
from shoal.utils.tensors import give

Factor = Literal["A", "B"]
_NAMES: dict[Factor, tuple[str, ...]] = {
    "A": ("lora_A", "lora_embedding_A"),
    "B": ("lora_B", "lora_embedding_B"),
}


def adapt(
    model: nn.Module, *, rank: int, alpha: float, dropout: float, targets: Sequence[str] | None, freeze_a: bool
) -> nn.Module:
    """`model` with an adapter, which alone is trained; B is 0, so at first nothing changes.

    Args:
        targets: ends of the names of the modules that get factors; None: all linear ones but the last of a model of the
            Hugging Face library.
        freeze_a: A stays as it was drawn.

    Raises:
        UserError: `peft` is missing, or knows no such modules.
    """
    try:
        import peft
    except ImportError as error:
        hint = "pip install 'shoal[hf]'"
        raise UserError("adapters need peft", key="model.adapt.name", value="lora", hint=hint) from error
    for parameter in model.parameters():
        give(parameter)
    wanted: Any = "all-linear" if targets is None else list(targets)
    config = peft.LoraConfig(r=rank, lora_alpha=alpha, lora_dropout=dropout, target_modules=wanted)  # type: ignore[arg-type]
    try:
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "fan_in_fan_out")  # it finds out which way round GPT-2's matrices are
            adapted: Any = peft.get_peft_model(model, config)  # type: ignore[arg-type]
    except ValueError as error:
        leaves = sorted({name.rpartition(".")[2] for name, m in model.named_modules() if isinstance(m, nn.Linear)})
        hint = f"linear ones end with {', '.join(leaves[:12])}" if leaves else "name some of its modules"
        why = str(error).strip().partition("\n")[0]
        raise UserError(why, key="model.adapt.targets", value=targets, hint=hint) from error
    torch.backends.mha.set_fastpath_enabled(False)  # in evaluations torch's own encoder would pass adapters by
    if freeze_a:
        for parameter in factors(adapted)["A"]:
            parameter.requires_grad_(False)
    return adapted


def factors(model: nn.Module) -> dict[Factor, list[nn.Parameter]]:
    """The parameters of `model` that are an A or a B; none without an adapter."""
    found: dict[Factor, list[nn.Parameter]] = {"A": [], "B": []}
    for name, parameter in model.named_parameters():
        for factor, names in _NAMES.items():
            if any(part in names for part in name.split(".")):
                found[factor].append(parameter)
    return found


def merge(model: nn.Module) -> nn.Module:
    """The model without its adapter, whose product its weights have taken in; `model` is of no use any more."""
    adapted: Any = model
    return adapted.merge_and_unload()
