"""A LoRA adapter that `peft` or Shoal has saved, as the starting point of further training."""

from __future__ import annotations

import json
import pickle
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import nn

from shoal.devices.torch_private import is_fake, own_parameters
from shoal.errors import UserError
from shoal.hub import repositories
from shoal.models import weight_files
from shoal.models.adapters.adapter_spelling import Spelling
from shoal.tensors import placeholders

_READ = (
    *("r", "lora_alpha", "use_rslora", "rank_pattern", "alpha_pattern", "fan_in_fan_out"),
    *("target_modules", "target_parameters", "exclude_modules", "layers_to_transform", "layers_pattern"),
    *("modules_to_save", "trainable_token_indices", "ensure_weight_tying"),
)
"""The settings that define the adapter's function. Others, which may name code to import, are not passed on."""
_VARIANTS = ("use_dora", "use_qalora", "lora_bias", "alora_invocation_tokens", "layer_replication", "arrow_config")
_CHANGING_THE_BASE = ("pissa", "olora", "corda", "loftq")


def settings(folder: Path, model: nn.Module) -> dict[str, Any]:
    """The arguments of ``peft.LoraConfig`` that give `model` the adapter in `folder`.

    Raises:
        UserError: it is unreadable, or not plain LoRA on an unchanged base model.
    """
    try:
        saved = dict(json.loads((folder / repositories.ADAPTER_CONFIG).read_bytes()))
    except (OSError, ValueError, TypeError) as error:
        raise _error(
            folder, f"its {repositories.ADAPTER_CONFIG} cannot be read", "name a folder that peft has saved"
        ) from error
    unusual = [key for key in _VARIANTS if saved.get(key)]
    unusual += ["peft_type"] * (saved.get("peft_type") != "LORA") + ["bias"] * (saved.get("bias", "none") != "none")
    unusual += ["init_lora_weights"] * str(saved.get("init_lora_weights")).startswith(_CHANGING_THE_BASE)
    if unusual:
        problem = f"only plain LoRA can be continued, and this adapter has {unusual[0]} = {saved.get(unusual[0])!r}"
        raise _error(folder, problem, "merge it into its base model with peft, and name the result")
    read = {key: saved[key] for key in _READ if saved.get(key) is not None}
    return Spelling(model).settings(read, sources(folder))


def sources(folder: Path) -> Mapping[str, weight_files.Source]:
    """The adapter's tensors, unread.

    Raises:
        UserError: their file is missing or damaged.
    """
    file = next((folder / name for name in repositories.ADAPTER_WEIGHTS if (folder / name).is_file()), None)
    if file is None:
        raise _error(
            folder, f"it has no {' or '.join(repositories.ADAPTER_WEIGHTS)}", "copy the adapter's weights into it"
        )
    try:
        return weight_files.index(file)
    except (OSError, ValueError, RuntimeError, EOFError, pickle.UnpicklingError) as error:
        raise _error(folder, f"its {file.name} is damaged", "copy or download it again") from error


def load_into(model: Any, folder: Path) -> None:
    """Give the adapter of the `peft` model `model` the saved values, and the base model any embeddings saved with it.

    Raises:
        UserError: the saved tensors are of another model.
    """
    import peft

    spelling = Spelling(model.get_base_model())
    saved = {spelling.of(name): source for name, source in sources(folder).items()}
    hint = "name the base model that it was trained on, and its tokenizer"
    _replace_base_weights(model, saved)
    saves_rows = any("trainable_tokens_delta" in name for name in saved)
    for path, module in model.named_modules():
        if ".modules_to_save." in path or (saves_rows and path.endswith("trainable_tokens_delta")):
            table = own_parameters(module)
            table |= {
                name: nn.Parameter(torch.zeros(p.shape)) for name, p in table.items() if p is not None and is_fake(p)
            }
    own = peft.get_peft_model_state_dict(model, save_embedding_layers=False)
    values = {name: tensor for name, tensor in own.items() if "lora_" not in name}  # such as a new head
    try:
        report = peft.set_peft_model_state_dict(model, values | {n: weight_files.read(s) for n, s in saved.items()})
    except (RuntimeError, KeyError, ValueError) as error:
        raise _error(folder, f"it does not fit the model: {' '.join(str(error).split())[:240]}", hint) from error
    if wrong := [*report.unexpected_keys, *(name for name in report.missing_keys if "lora_" in name)]:
        raise _error(folder, f"it does not fit the model: only one of them has {wrong[0]}", hint)


def _replace_base_weights(model: Any, saved: dict[str, weight_files.Source]) -> None:
    """Move the frozen weights among `saved` into `model`. `peft` saves embeddings that are resized or adapted."""
    frozen = {name: p for name, p in model.named_parameters(remove_duplicate=False) if not p.requires_grad}
    names = [name for name in saved if name in frozen and frozen[name].shape == saved[name].shape]
    made = {
        frozen[name]: placeholders.placeholder(
            frozen[name].shape, frozen[name].dtype, partial(weight_files.read, saved.pop(name), frozen[name].dtype)
        )
        for name in names
    }
    placeholders.replace(model, lambda p: made.get(p, p))
    model.shoal_own_embeddings = bool(made)


def has_own_embeddings(model: nn.Module) -> bool:
    """Whether the embeddings of `model` came with its adapter, and so must be saved with it again."""
    return vars(model).get("shoal_own_embeddings", False)


def _error(folder: Path, problem: str, hint: str) -> UserError:
    return UserError(f"the adapter in {folder} cannot be used: {problem}", key="model.pretrained", hint=hint)
