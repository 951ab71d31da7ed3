"""The class and the head that a task gives a pretrained Hugging Face model. Heads are named after their usual task."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

import torch
from torch import nn

from shoal.errors import UserError
from shoal.hub.transformers_private import model_classes
from shoal.models.swapping import swap
from shoal.tensors import placeholders

TEXT_CLASSIFIER = "classification"
IMAGE_CLASSIFIER = "image-classification"
MASKED_LM = "masked-lm"
SEQ2SEQ = "seq2seq"
CLASSIFIERS = (TEXT_CLASSIFIER, IMAGE_CLASSIFIER)
_AUTO_CLASSES = {
    TEXT_CLASSIFIER: "AutoModelForSequenceClassification",
    IMAGE_CLASSIFIER: "AutoModelForImageClassification",
    MASKED_LM: "AutoModelForMaskedLM",
    SEQ2SEQ: "AutoModelForSeq2SeqLM",
}
_IN_A_LAYER = re.compile(r"\.\d+\.")


def class_for(library: Any, config: Any, task: str | None) -> Any:
    """The transformers class for `task`; None if the task keeps the saved class.

    Raises:
        UserError: the architecture has no class for it.
    """
    if task not in _AUTO_CLASSES:
        return None
    try:
        classes = model_classes(getattr(library, _AUTO_CLASSES[task]))[type(config)]
    except KeyError:
        problem = f"transformers has no {config.model_type} model for this task"
        raise UserError(problem, key="model.task", value=task, hint="name another task or another model") from None
    return classes[0] if isinstance(classes, tuple | list) else classes


def set_labels(config: Any, labels: Sequence[str], pad: int | None) -> bool:
    """Make `config` that of a classifier for `labels`, and return whether a saved head has learned these labels.

    Args:
        pad: the id that pads a batch. A decoder classifies a text by the last token that is not padding.
    """
    saved = [str(name) for _, name in sorted(config.id2label.items())]
    known = saved in (list(labels), [f"LABEL_{number}" for number in range(len(labels))])
    config.id2label = dict(enumerate(labels))
    config.label2id = {name: number for number, name in enumerate(labels)}
    config.problem_type = "single_label_classification"
    if pad is not None:
        config.pad_token_id = config.get_text_config().pad_token_id = pad
    return known


def without_head[T](sources: Mapping[str, T], made: Any) -> dict[str, T]:
    """The saved tensors of the backbone of the class `made`. A model that was saved without a head has no others."""
    return {name: s for name, s in sources.items() if name.startswith(f"{made.base_model_prefix}.")} or dict(sources)


def replaced(model: Any, task: str | None, unexpected: Collection[str]) -> list[str]:
    """Name patterns of the tensors in which a checkpoint may differ from the model for `task`: both their heads."""
    if task not in _AUTO_CLASSES:
        return []
    new = [f"{path}.*" for path in _head(model)] if task in CLASSIFIERS else []
    return [*new, *(name for name in unexpected if not _IN_A_LAYER.search(name))]


def trained_whole(model: nn.Module, *, classifier: bool, fresh: Sequence[str], named: Sequence[str] = ()) -> list[str]:
    """Paths of the modules that train beside an adapter and are saved with it. Their weights are loaded.

    These are a classifier's head, the modules with `fresh` parameters, and those whose paths end as in `named`.

    Raises:
        UserError: one of `named` matches nothing, or cannot be trained in this way.
    """
    paths = _head(model) if classifier else []
    paths += [path for path in _named_modules(model, named) if path not in paths]
    for path, module in model.named_modules():
        own = [f"{path}.{name}" for name, _ in module.named_parameters(recurse=False)]
        new = any(fnmatchcase(name, pattern) for name in own for pattern in fresh)
        if path and new and not any(f"{path}.".startswith(f"{outer}.") for outer in paths):
            paths.append(path)
    loaded = {p for path in paths for p in model.get_submodule(path).parameters() if placeholders.is_placeholder(p)}
    placeholders.replace(model, lambda p: _loaded(p) if p in loaded else p)
    return paths


def tied_paths(model: Any) -> list[str]:
    """Paths of the embedding and the output head of a Hugging Face model if they are one matrix; else empty."""
    head = model.get_output_embeddings() if hasattr(model, "can_generate") else None
    weight = getattr(head, "weight", None)
    if weight is None or weight is not getattr(table := model.get_input_embeddings(), "weight", None):
        return []
    return [path for path, module in model.named_modules() if module is table or module is head]


def _named_modules(model: Any, names: Sequence[str]) -> list[str]:
    """Paths of the modules that `names` end. Of a tied pair, one name stands for both."""
    key = "model.adapt.modules_to_save"
    holders = [path for path, module in model.named_modules() if any(True for _ in module.parameters(recurse=False))]
    paths = list[str]()
    for name in names:
        found = [path for path, _ in model.named_modules() if path and f".{path}".endswith(f".{name}")]
        if not found:
            known = ", ".join(dict.fromkeys(path.rpartition(".")[2] for path in holders))
            raise UserError(f"no module matches {name!r}", key=key, hint=f"modules end with {known}")
        paths += found
    tied = tied_paths(model) if paths else []
    if not {*tied} & {*paths}:
        return paths
    if getattr(model.get_output_embeddings(), "bias", None) is not None or model.config.is_encoder_decoder:
        problem = "peft cannot keep this model's embedding and head tied while they are trained in full"
        raise UserError(problem, key=key, hint="name them in model.adapt.targets instead")
    return list(dict.fromkeys([*paths, *tied]))


def freeze_statistics(model: nn.Module) -> None:
    """Keep batch normalisation in evaluation mode: an adapter is saved without the running statistics."""
    for module in model.modules():
        if getattr(module, "track_running_stats", False):
            swap(module.eval(), _Evaluating)


class _Evaluating(nn.Module):
    def train(self, mode: bool = True) -> Any:
        return super().train(False)


def convolutions(model: nn.Module, head: Sequence[str]) -> list[str]:
    """The default targets of an adapter where the only linear layers are in the `head`, as in ResNet; else empty."""
    inside = tuple(f"{path}." for path in head)
    body = {path: module for path, module in model.named_modules() if not f"{path}.".startswith(inside)}
    if any(isinstance(module, nn.Linear) for module in body.values()):
        return []
    return [path for path, module in body.items() if isinstance(module, nn.Conv2d) and module.groups == 1]


def _loaded(placeholder: nn.Parameter) -> nn.Parameter:
    """Zeros in a model that was built from its configuration alone, for planning or to be filled from a checkpoint."""
    if placeholders.sources(placeholder):
        return nn.Parameter(placeholders.values(placeholder), placeholder.requires_grad)
    return nn.Parameter(torch.zeros(placeholder.shape, dtype=placeholder.dtype), placeholder.requires_grad)


def _head(model: Any) -> list[str]:
    """Paths of the modules after the backbone, and of its pooler, which a language model's checkpoint may lack."""
    backbone = getattr(model, "base_model", model)
    if backbone is model:
        return []
    modules = {name: child for name, child in model.named_children() if child is not backbone}
    modules[f"{model.base_model_prefix}.pooler"] = getattr(backbone, "pooler", None)
    return [
        path
        for path, module in modules.items()
        if isinstance(module, nn.Module) and any(True for _ in module.parameters())
    ]
