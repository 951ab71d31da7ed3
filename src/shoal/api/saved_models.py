"""Writes a model that the caller has loaded to a folder that a job can name."""

from __future__ import annotations

import hashlib
import json
import os
import re
import sys
import tempfile
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

from shoal.errors import Notice, UserError
from shoal.utils import hub, system


def path_of(model: Any, tokenizer: Any, runs: Path) -> str:
    """The name or path `model`, or the folder in `runs` that has a copy of the loaded `model` and its `tokenizer`.

    A copy is named after its contents, so that the same model finds its run again.

    Raises:
        UserError: it is no model of transformers or peft, or cannot be saved.
    """
    if isinstance(model, str | os.PathLike):
        if tokenizer is not None:
            hint = 'load the model too, or name a folder in settings={"data.tokenizer": …}'
            raise UserError("only used with a loaded model", key="tokenizer", hint=hint)
        return os.fspath(model)
    base = _base_of(model)
    if tokenizer is None:
        tokenizer = _published_preprocessor(base)
    elif not hasattr(tokenizer, "save_pretrained"):
        raise UserError("not a tokenizer or an image processor of transformers", key="tokenizer")
    if any(parameter.device.type not in ("cpu", "meta") for parameter in model.parameters()):
        text = "the loaded model keeps its GPU memory while a copy trains; call model.cpu() first to free it"
        warnings.warn(text, Notice, stacklevel=3)
    name = re.sub(r"[^\w-]+", "-", Path(base.name_or_path).name, flags=re.ASCII).strip("-") or base.config.model_type

    def save_base(folder: Path) -> None:
        from shoal.models.hugging_face import without_progress_bars

        state = None if base is model else sys.modules["peft"].get_base_model_state_dict(model)
        with without_progress_bars():
            base.save_pretrained(folder, state_dict=state)
        tokenizer.save_pretrained(folder)

    base_folder = _stored(save_base, runs / "models", name)
    if base is model:
        return str(base_folder)
    return str(_stored(lambda folder: _save_adapter(model, base_folder, folder), runs / "models", f"{name}-adapter"))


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


def _save_adapter(model: Any, base_folder: Path, folder: Path) -> None:
    (active,) = model.active_adapters
    with tempfile.TemporaryDirectory(dir=folder) as aside:
        model.save_pretrained(aside, selected_adapters=[active], save_embedding_layers=False)
        for file in Path(aside).rglob("adapter_*.*"):  # in a subfolder, unless its name is "default"
            system.rename(file, folder / file.name)
    path = folder / hub.ADAPTER_CONFIG
    config = json.loads(path.read_bytes()) | {"base_model_name_or_path": str(base_folder.resolve()), "revision": None}
    for key in ("target_modules", "exclude_modules"):  # sets, whose order differs between processes
        if isinstance(config.get(key), list):
            config[key].sort()
    path.write_text(json.dumps(config, indent=2, sort_keys=True), encoding="utf-8")


def _stored(save: Callable[[Path], None], parent: Path, name: str) -> Path:
    """The folder in `parent` that has what `save` writes. It is complete or absent."""
    try:
        parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix=".", dir=parent) as aside:
            draft = Path(aside) / name
            draft.mkdir()
            save(draft)
            folder = parent / f"{name}-{_digest(draft)}"
            if not folder.is_dir():
                system.rename(draft, folder)
    except (OSError, ValueError, RuntimeError) as error:
        raise UserError(f"it cannot be copied to {parent} ({error})", key="model") from error
    return folder


def _digest(folder: Path) -> str:
    digest = hashlib.sha256()
    for path in sorted(path for path in folder.rglob("*") if path.is_file()):
        with path.open("rb") as file:
            digest.update(path.relative_to(folder).as_posix().encode() + hashlib.file_digest(file, "sha256").digest())
    return digest.hexdigest()[:8]
