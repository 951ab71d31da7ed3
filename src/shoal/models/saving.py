"""Writes a model whose parameters may be placeholders, with one tensor in memory at a time."""

from __future__ import annotations

import math
import re
import shutil
import warnings
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from types import MappingProxyType
from typing import Any

import torch
from torch import Tensor, nn

from shoal.errors import Notice
from shoal.hub import repositories
from shoal.hub.transformers_private import skipped_keys, unsaved_keys
from shoal.models import vocabulary, weight_files
from shoal.models.adapters import adapter_files
from shoal.models.deferred import Deferred
from shoal.models.weight_files import Source
from shoal.tensors import placeholders

EMBEDDINGS = ("embed_tokens", "lm_head")
"""An adapter on one of these is saved with their weights, as `peft` does."""
_FLOATS = (torch.float32, torch.bfloat16, torch.float16)
_ADDING = ("Linear", "Embedding", "Conv1d", "Conv2d", "ParamWrapper")
"""`peft` layers that merge by adding to one weight. Other layers have their own merge rules."""


def merged(model: Any) -> nn.Module:
    """The plain model, with the adapter merged into its weights. `model` is unusable afterwards.

    Placeholders are merged when they are read. A tied weight with an adapter is untied: `peft` would add the
    adapter to every use of it.
    """
    from peft.tuners.lora import LoraLayer
    from peft.utils import ModulesToSaveWrapper

    vocabulary.merge_rows(model)
    layers: list[Any] = [module for module in model.modules() if isinstance(module, LoraLayer)]
    uses = Counter[Any](parameter for _, parameter in model.named_parameters(remove_duplicate=False))
    tied = [layer.base_layer for layer in layers if uses[getattr(layer.base_layer, "weight", None)] > 1]
    _untie(model, tied)
    if not all(type(layer).__name__ in _ADDING for layer in layers):
        placeholders.materialize(model)
        return model.merge_and_unload()
    for layer in layers:
        base = layer.get_base_layer()
        name = getattr(layer, "parameter_name", "weight")  # a stack of experts has its own
        weight = getattr(base, name)
        read = partial(_with_adapter, weight, layer)
        setattr(base, name, placeholders.placeholder(weight.shape, weight.dtype, read))
    for wrapper in [module for module in model.modules() if isinstance(module, ModulesToSaveWrapper)]:
        wrapper.original_module = wrapper.modules_to_save[wrapper.active_adapters[0]]  # `unload` keeps the original
    return model.unload()


def _untie(model: nn.Module, layers: Sequence[Any]) -> None:
    """Give `layers` weights of their own, and keep the model's configuration from tying them again."""
    if not layers:
        return
    warnings.warn("an adapter is on a tied weight, which the merged model therefore unties", Notice, stacklevel=2)
    configs: list[Any] = [getattr(module, "config", None) for module in model.modules()]
    for config in configs:
        if getattr(config, "tie_word_embeddings", False):
            config.tie_word_embeddings = False
    for layer in layers:
        layer.weight = placeholders.copy(layer.weight)


@torch.no_grad()
def _with_adapter(weight: Tensor, layer: Any) -> Tensor:
    return placeholders.values(weight) + layer.get_delta_weight(layer.active_adapters[0])


def save_transformers(
    model: Any,
    out: Path,
    metadata: Mapping[str, str],
    *,
    dtype: torch.dtype | None = None,
    like: Mapping[str, Source] = MappingProxyType({}),
    unbuilt: Mapping[str, Source] = MappingProxyType({}),
) -> None:
    """Like ``save_pretrained``, in a single file with the names and shapes of the original checkpoint.

    Args:
        dtype: of floating-point tensors; None keeps theirs.
        like: the original's tensors, whose dtypes take precedence. A new tensor gets the one that most weights have.
        unbuilt: further tensors, which are copied as they are; see `unbuilt_tensors`.
    """
    from transformers.core_model_loading import revert_weight_conversion

    state = model.state_dict(keep_vars=True)
    for target, source in model.get_expanded_tied_weights_keys(all_submodels=True).items():
        if target in state and state[target] is state.get(source):
            del state[target]
    for name in unsaved_keys(model):
        state.pop(name, None)
    keep_last = _keeping_last()
    lazy = {name: Deferred.of(keep_last(t) if t.ndim > 2 else t) for name, t in state.items()}
    tensors = revert_weight_conversion(model, lazy)  # type: ignore[arg-type]
    stored, sizes = {n: s for n, s in like.items() if s.dtype in _FLOATS}, Counter[torch.dtype]()
    for source in stored.values():
        sizes[source.dtype] += math.prod(source.shape)
    usual = max(sizes, key=sizes.__getitem__, default=dtype)
    for name, tensor in tensors.items():
        if usual is not None and tensor.is_floating_point():
            tensors[name] = tensor.to(stored[name].dtype if name in stored else usual)
    tensors = {name: Deferred.of(source) for name, source in unbuilt.items()} | tensors
    weight_files.write(out / repositories.WEIGHT_FILES[0], tensors, lambda tensor: tensor.node.read(), metadata)
    for config in (module.config for module in model.modules() if hasattr(module, "can_generate")):
        config.dtype = usual or model.dtype
    model.config.architectures = [type(model).__name__]
    model.config.save_pretrained(out)
    if model.can_generate():  # `save_pretrained` would refuse some settings that published models have
        model.generation_config.to_json_file(out / "generation_config.json")


def unbuilt_tensors(model: Any, sources: Mapping[str, Source]) -> dict[str, Source]:
    """Those of a checkpoint's tensors whose modules transformers does not build, such as the layers that other programs
    use to predict several tokens. Outdated buffers and copies of tied weights belong to modules that it does build."""
    patterns = [re.compile(pattern) for pattern in skipped_keys(model)]
    prefix = f"{model.base_model_prefix}."
    built = {path.removeprefix(prefix) for path, _ in model.named_modules(remove_duplicate=False)}
    skipped = [name for name in sources if any(pattern.search(name) for pattern in patterns)]
    return {name: sources[name] for name in skipped if name.rpartition(".")[0].removeprefix(prefix) not in built}


def _keeping_last() -> Callable[[Tensor], Tensor]:
    """Wraps parameters so that the last one read stays in memory: a stack of experts is written as many matrices."""
    last: dict[Tensor, Tensor] = {}

    def read(parameter: Tensor) -> Tensor:
        if parameter not in last:
            last.clear()
            last[parameter] = placeholders.values(parameter)
        return last[parameter]

    return lambda parameter: placeholders.placeholder(parameter.shape, parameter.dtype, partial(read, parameter))


def save_adapter(model: Any, out: Path, *, embeddings: bool, base: tuple[str, str | None] | None) -> None:
    """Save the adapter in `peft`'s format. No base weights are read unless `embeddings` is set.

    Args:
        embeddings: save the input and output embeddings too.
        base: the name and commit of the base model; None keeps the path that it was loaded from.
    """
    if base is not None:
        for config in model.peft_config.values():
            config.base_model_name_or_path, config.revision = base
        model.get_base_model().config.name_or_path = base[0]
    embeddings = (embeddings or adapter_files.has_own_embeddings(model)) and hasattr(model, "get_input_embeddings")
    if embeddings:
        placeholders.materialize(nn.ModuleList([model.get_input_embeddings(), model.get_output_embeddings()]))
    model.save_pretrained(out, save_embedding_layers=embeddings)
    _undo_renamings(model, out / repositories.ADAPTER_WEIGHTS[0])
    shutil.copymode(
        out / repositories.ADAPTER_CONFIG, out / repositories.ADAPTER_WEIGHTS[0]
    )  # safetensors lets only the owner read


def _undo_renamings(model: Any, file: Path) -> None:
    """On loading, `peft` renames an adapter's tensors as if they came from a checkpoint, and some rules also match
    their own results. Such tensors are saved under the checkpoint's names, from which the rules lead back."""
    from peft.utils.transformers_weight_conversion import convert_peft_adapter_state_dict_for_transformers as convert

    sources = weight_files.index(file)

    def found_by_peft(saved: Mapping[str, Source]) -> set[str]:
        tensors = {name: torch.empty(source.shape, device="meta") for name, source in saved.items()}
        return {*convert(model, model.active_peft_config, tensors)}

    names = {}
    for name in sources.keys() - found_by_peft(sources):
        original = _checkpoint_name(model.get_base_model(), name)
        if found_by_peft({original: sources[name]}) == {name}:
            names[name] = original
    if names:
        tensors = {names.get(name, name): weight_files.read(source) for name, source in sources.items()}
        weight_files.write(file, tensors, lambda tensor: tensor)


def _checkpoint_name(model: Any, name: str) -> str:
    from transformers.conversion_mapping import get_model_conversion_mapping
    from transformers.core_model_loading import WeightRenaming

    for rule in reversed(get_model_conversion_mapping(model, add_legacy=False)):
        if isinstance(rule, WeightRenaming):
            name, _ = rule.reverse_transform().rename_source_key(name)
    return name
