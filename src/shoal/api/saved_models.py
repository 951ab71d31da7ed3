"""Turns a model that the caller has loaded into a name or a folder, and into the settings of a job that it implies."""

from __future__ import annotations

import json
import os
import re
import sys
import tempfile
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from shoal.errors import Notice, UserError
from shoal.hub import repositories
from shoal.utils import system

if TYPE_CHECKING:
    from torch import Tensor

    from shoal.job import Job


@dataclass(frozen=True, slots=True)
class SavedModel:
    """A model as a job names it, and the values of further keys of that job."""

    path: str
    settings: Mapping[str, Any] = field(default_factory=dict[str, Any])

    def with_settings(self, given: Mapping[str, Any]) -> dict[str, Any]:
        """Its settings, and then those that the user has `given`, whose added tokens come on top of its own."""
        settings = {**self.settings, **{key: value for key, value in given.items() if value is not None}}
        if isinstance(tokens := given.get("model.add_tokens"), list | tuple):
            own = self.settings.get("model.add_tokens", ())
            settings["model.add_tokens"] = [*own, *(token for token in tokens if token not in own)]
        return settings


def saved_model(model: Any, tokenizer: Any, runs: Path, *, resumed_on: Sequence[str] | None = None) -> SavedModel:
    """The name or path `model`, or a loaded `model` and its `tokenizer`.

    What the Hub does not have is copied into `runs`. The same model gets the same copy, and so finds its run again.

    Args:
        resumed_on: the data, if a run is resumed. That run's copy is then taken, if the model differs from it only in
            values that are new each time it is made.

    Raises:
        UserError: it is no model of transformers or peft, or cannot be saved.
    """
    if isinstance(model, str | os.PathLike):
        if tokenizer is not None:
            hint = 'load the model too, or name a folder in settings={"data.tokenizer": …}'
            raise UserError("only used with a loaded model", key="tokenizer", hint=hint)
        return SavedModel(os.fspath(model))
    from shoal.api.model_copies import resumed_job

    loaded = _Loaded(model, tokenizer)
    if any(parameter.device.type not in ("cpu", "meta") for parameter in model.parameters()):
        text = "the loaded model keeps its GPU memory while a copy trains; call model.cpu() first to free it"
        warnings.warn(text, Notice, stacklevel=3)
    return loaded.saved(runs, None if resumed_on is None else resumed_job(runs, resumed_on))


class _Loaded:
    """A model of transformers or peft, with the tokenizer that is given, or else its own."""

    def __init__(self, model: Any, tokenizer: Any) -> None:
        from shoal.api import model_state

        base = _base_of(model)
        if tokenizer is not None and not hasattr(tokenizer, "save_pretrained"):
            raise UserError("not a tokenizer or an image processor of transformers", key="tokenizer")
        self._model = model
        self._base = base
        self._state = None if base is model else sys.modules["peft"].get_base_model_state_dict(model)
        self._trained_files: Mapping[str, bytes] = getattr(base, model_state.TOKENIZER_FILES, {})
        self._has_own_tokenizer = tokenizer is not None or bool(self._trained_files)
        self._tokenizer: Any = tokenizer if self._has_own_tokenizer else _published_preprocessor(base)
        self._tokens = model_state.added_tokens(base, tokenizer)
        name = re.sub(r"[^\w-]+", "-", Path(base.name_or_path).name, flags=re.ASCII).strip("-")
        if Path(base.name_or_path).parent.name == "models":  # a copy's name already ends with a digest
            name = re.sub(r"-[0-9a-f]{8}$", "", name)
        self._name = name or base.config.model_type
        template = self._trained_files.get("chat_template.jinja", b"").decode()
        if template and getattr(tokenizer, "chat_template", template) != template:
            text = "the given tokenizer lacks the chat template and the system prompt with which the model was trained"
            warnings.warn(f"{text}; leave out tokenizer= to keep them", Notice, stacklevel=4)

    def saved(self, runs: Path, resumed: Job | None) -> SavedModel:
        from shoal.api import model_state
        from shoal.api.model_copies import copy_named, stored

        base = self._base
        settings: dict[str, Any] = model_state.training_settings(self._model, base, self._tokens)
        earlier = copy_named(runs, resumed, resumed and resumed.model.pretrained, self._name)
        commit = None
        if earlier is None and not (self._has_own_tokenizer and base.main_input_name == "pixel_values"):
            commit = model_state.published_commit(base, self._state or base.state_dict())
        if commit is None:
            folder = stored(self._save_base, runs, self._name, earlier=earlier, lasting=self._lasting_in_base)
            path, base_name = str(folder), str(folder.resolve())
        else:
            path = base_name = base.name_or_path
        if base is not self._model:
            save = partial(self._save_adapter, base_name, commit)
            earlier = copy_named(runs, resumed, resumed and resumed.model.adapt.initial, self._name)
            path = str(stored(save, runs, f"{self._name}-adapter", earlier=earlier, lasting=_lasting_in_adapter))
        elif commit is not None:
            settings["model.revision"] = commit
            if self._has_own_tokenizer:
                settings["data.tokenizer"] = stored(self._save_tokenizer, runs, f"{self._name}-tokenizer").resolve()
        return SavedModel(path, settings)

    def _save_base(self, folder: Path) -> None:
        from shoal.models.hugging_face import without_progress_bars

        with without_progress_bars():
            self._base.save_pretrained(folder, state_dict=self._state and dict(self._state))
        self._save_tokenizer(folder)

    def _save_tokenizer(self, folder: Path) -> None:
        if self._tokenizer is not None:
            self._tokenizer.save_pretrained(folder)
            return
        for name, content in self._trained_files.items():
            (folder / name).parent.mkdir(exist_ok=True)
            (folder / name).write_bytes(content)

    def _save_adapter(self, base_name: str, commit: str | None, folder: Path) -> None:
        (active,) = self._model.active_adapters
        with tempfile.TemporaryDirectory(dir=folder) as aside:
            self._model.save_pretrained(aside, selected_adapters=[active], save_embedding_layers=False)
            for file in Path(aside).rglob("adapter_*.*"):  # in a subfolder, unless its name is "default"
                system.rename(file, folder / file.name)
        path = folder / repositories.ADAPTER_CONFIG
        config = json.loads(path.read_bytes()) | {"base_model_name_or_path": base_name, "revision": commit}
        for key in ("target_modules", "exclude_modules"):  # sets, whose order differs between processes
            if isinstance(config.get(key), list):
                config[key].sort()
        path.write_text(json.dumps(config, indent=2, sort_keys=True), encoding="utf-8")
        if commit is not None and self._has_own_tokenizer:
            self._save_tokenizer(folder)

    def _lasting_in_base(self, name: str, values: Tensor) -> Tensor:
        """Without the rows of added tokens, and without a classifier's head, which the checkpoint replaces."""
        base = self._base
        is_head = not name.startswith(f"{base.base_model_prefix}.") or ".pooler." in name
        if is_head and type(base).__name__.endswith("Classification"):
            return values[:0]
        if self._tokens and values.shape[:1] == (base.config.get_text_config().vocab_size,):
            return values[: self._tokenizer.convert_tokens_to_ids(self._tokens[0])]
        return values


def _lasting_in_adapter(name: str, values: Tensor) -> Tensor:
    """The factors that begin at zero. They are equal only for new adapters, or for the same trained one."""
    return values if "lora_B" in name or "lora_embedding_A" in name else values[:0]


def _base_of(model: Any) -> Any:
    """The model of transformers inside a ``PeftModel``, or else `model`. It imports neither library."""
    transformers = sys.modules.get("transformers")
    peft = sys.modules.get("peft")
    is_adapted = peft is not None and isinstance(model, peft.PeftModel)
    base = model.get_base_model() if is_adapted else model
    if transformers is None or not isinstance(base, transformers.PreTrainedModel):
        hint = "for a module of your own, name its factory in a job file and call shoal.start"
        problem = f"neither a name nor a model of transformers or peft, but a {type(model).__name__}"
        raise UserError(problem, key="model", hint=hint)
    if any(getattr(module, "kind", None) in ("int8", "nf4") for module in base.modules()):
        raise UserError("its run has quantised it", key="model", hint="name the folder that run.export() returns")
    if peft is None:
        return base
    layers = [layer for layer in base.modules() if isinstance(layer, peft.tuners.tuners_utils.BaseTunerLayer)]
    if layers and not is_adapted:
        hint = "load it with peft's PeftModel or AutoPeftModel, or name the adapter's folder"
        raise UserError("its adapter was added without a PeftModel", key="model", hint=hint)
    if any(layer.merged for layer in layers):
        raise UserError("its adapter is merged", key="model", hint="call unmerge_adapter() or merge_and_unload() first")
    if is_adapted and len(model.active_adapters) != 1:
        raise UserError("several adapters are active", key="model", hint="choose one with set_adapter")
    return base


def _published_preprocessor(base: Any) -> Any:
    import transformers

    takes_images = base.main_input_name == "pixel_values"
    kind = "image processor" if takes_images else "tokenizer"
    origin = base.name_or_path
    hint = "pass it as tokenizer="
    if not origin:
        raise UserError(
            f"the model was not loaded from a folder or the Hub, so its {kind} is unknown", key="model", hint=hint
        )
    try:
        if takes_images:
            return transformers.AutoImageProcessor.from_pretrained(origin)
        published_size = transformers.AutoConfig.from_pretrained(origin).get_text_config().vocab_size
        tokenizer = transformers.AutoTokenizer.from_pretrained(origin)
    except (OSError, ValueError) as error:
        raise UserError(f"its {kind} cannot be loaded from {origin}", key="model", hint=hint) from error
    if base.config.get_text_config().vocab_size != published_size:
        raise UserError("its vocabulary was resized, so it has another tokenizer", key="model", hint=hint)
    return tokenizer
