"""What a loaded model has beside its weights: its origin, its tokenizer, added tokens and frozen parameters."""

from __future__ import annotations

import tempfile
import warnings
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from shoal.core import loading
from shoal.errors import Notice, UserError
from shoal.export import export_files
from shoal.hub import repositories
from shoal.hub.transformers_private import FROM_MODEL_CONFIG
from shoal.job import Job, published
from shoal.models import freezing, hugging_face
from shoal.tensors import placeholders
from shoal.tensors.storage import is_dense

TOKENIZER_FILES = "shoal_tokenizer_files"
"""An attribute of a model from `Run.load`: the contents of those files of its export, by name."""
_UNIMPORTANT = ("_name_or_path", FROM_MODEL_CONFIG, "dtype", "transformers_version", "use_cache")
"""Keys of a configuration that only say how the model was loaded."""


def describe_training(model: nn.Module, job: Job) -> None:
    """Give the trained `model` of `job` what its export would have: the base's name, and the tokenizer with the chat
    template and the system prompt of training."""
    base: Any = next((module for module in model.modules() if hasattr(type(module), "can_generate")), None)
    if base is None:
        return
    export_files.restore_settings(job, model)
    if (origin := published.origin(job)) is not None:
        base.name_or_path = base.config.name_or_path = origin[0]
        for config in getattr(model, "peft_config", {}).values():
            config.base_model_name_or_path, config.revision = origin
    with tempfile.TemporaryDirectory() as folder, warnings.catch_warnings(action="ignore", category=Notice):
        export_files.write_files(job, loading.outline(job), model, Path(folder))
        paths = [path for path in Path(folder).rglob("*") if path.is_file() and path.name != export_files.GENERATION]
        setattr(base, TOKENIZER_FILES, {path.relative_to(folder).as_posix(): path.read_bytes() for path in paths})


def published_commit(base: Any, state: dict[str, Tensor]) -> str | None:
    """The commit in the Hub's cache that has the configuration of `base` and the tensors `state`, if there is one."""
    if not repositories.is_name(base.name_or_path, Path.cwd()):
        return None
    repository = Path(repositories.library().constants.HF_HUB_CACHE, f"models--{base.name_or_path.replace('/', '--')}")
    for folder in sorted(repository.glob("snapshots/*")):
        with suppress(UserError, OSError, ValueError), warnings.catch_warnings(action="ignore", category=Notice):
            if repositories.has_weights(folder) and _is_saved_in(folder, base, state):
                return folder.name
    return None


def _is_saved_in(folder: Path, base: Any, state: dict[str, Tensor]) -> bool:
    """A model that was loaded in a narrower dtype counts as the saved one."""
    with torch.random.fork_rng(devices=[]):
        saved: Any = hugging_face.pretrained(folder, skeleton=True)
    tensors = saved.state_dict(keep_vars=True)
    if type(saved).__name__ != type(base).__name__ or tensors.keys() != state.keys():
        return False
    for name in ("config", "generation_config"):
        if _settings(getattr(saved, name, None)) != _settings(getattr(base, name, None)):
            return False
    return all(
        is_dense(own) and not own.is_meta and torch.equal(placeholders.values(tensors[name]).to(own.dtype), own.cpu())
        for name, own in state.items()
    )


def _settings(value: Any) -> Any:
    if hasattr(value, "to_dict"):
        value = value.to_dict()
    if isinstance(value, dict):
        return {key: _settings(each) for key, each in value.items() if key not in _UNIMPORTANT}
    return value


def added_tokens(base: Any, tokenizer: Any) -> list[str]:
    """Those that were added to `tokenizer`, and which the model therefore did not have when it was loaded."""
    import transformers

    if not base.name_or_path or not hasattr(tokenizer, "get_added_vocab"):
        return []
    try:
        known = transformers.AutoTokenizer.from_pretrained(base.name_or_path).get_vocab()
    except OSError, ValueError:
        return []
    ids = tokenizer.get_added_vocab()
    return sorted(ids.keys() - known.keys(), key=ids.__getitem__)


def training_settings(model: Any, base: Any, tokens: list[str]) -> dict[str, list[str]]:
    """The keys of a job that train what `model` would train, and the rows of the added `tokens`.

    A model without any trainable parameter was loaded for inference, and says nothing about them.

    Raises:
        UserError: a model with an adapter also trains parameters outside it.
    """
    parameters = dict(base.named_parameters(remove_duplicate=False))
    trained = [name for name, parameter in parameters.items() if parameter.requires_grad]
    frozen = [name for name, each in parameters.items() if not each.requires_grad and each.is_floating_point()]
    if base is not model:
        (adapter,) = model.active_adapters
        trained, frozen = _in_adapter(trained, frozen, adapter)
        if model.active_peft_config.inference_mode and not any("lora_" in name for name in trained):
            trained = []  # `peft` may leave the modules that are saved whole trainable
    settings = {"model.freeze": freezing.patterns_for(frozen, trained)} if trained and frozen else {}
    if not tokens:
        return settings
    embedding = dict(base.get_input_embeddings().named_parameters())
    if base is not model:
        if not any(model.active_adapters[0] in name.split(".") for name in embedding):
            hint = "name their ids in the adapter's trainable_token_indices"
            _notice(f"the adapter does not train the added tokens, such as {tokens[0]!r}; {hint}")
    elif trained and not any(parameter.requires_grad for parameter in embedding.values()):
        _notice(f"the embedding is frozen, so the added tokens, such as {tokens[0]!r}, are not trained")
    else:
        settings["model.add_tokens"] = tokens
    return settings


def _in_adapter(trained: list[str], frozen: list[str], adapter: str) -> tuple[list[str], list[str]]:
    """Those of the names that are the `adapter`'s, as a run calls them."""

    def own(names: list[str]) -> list[str]:
        parts = [name.split(".") for name in names]
        return [".".join("default" if part == adapter else part for part in each) for each in parts if adapter in each]

    if outside := [name for name in trained if adapter not in name.split(".")]:
        problem = f"a run trains only the adapter, but {outside[0]} has requires_grad too"
        raise UserError(problem, key="model", hint="name its module in the adapter's modules_to_save, or freeze it")
    return own(trained), own(frozen)


def _notice(text: str) -> None:
    warnings.warn(text, Notice, stacklevel=2)
