"""What an export holds beside the weights: tokenizer, chat template, generation settings and input processors."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from copy import deepcopy
from functools import partial, reduce
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from torch import nn

from shoal.core import prompts
from shoal.core.prompts import Prompting
from shoal.data import Corpus
from shoal.data.tokenizer import has_tokenizer, save_bytes
from shoal.errors import UserError
from shoal.job import Job, published
from shoal.job.published import FROM_SCRATCH
from shoal.models import multimodal
from shoal.utils import hub
from shoal.utils.files import write_whole
from shoal.utils.installation import install_command
from shoal.utils.system import command_line
from shoal.utils.transformers_private import FROM_MODEL_CONFIG

CONFIG = "config.json"
TEMPLATE = "chat_template.jinja"
TOOL_TEMPLATE = "additional_chat_templates/tool_use.jinja"
TOKENIZER = "tokenizer_config.json"
GENERATION = "generation_config.json"
GGUF = "model.gguf"
MODELFILE = "Modelfile"
CARD = "README.md"
LABELS = "classifier_config.json"
_PROCESSORS = ("preprocessor_config.json", "processor_config.json")


def names_of(*, layout: str, gguf: bool) -> list[str]:
    """The files that an export may replace, or that belong to another model."""
    names = [*hub.WEIGHT_FILES, *hub.ADAPTER_WEIGHTS, *(f"{name}.index.json" for name in hub.WEIGHT_FILES)]
    if layout == "huggingface":
        names += [CONFIG, GENERATION, LABELS, CARD, TOOL_TEMPLATE, hub.ADAPTER_CONFIG]
        names += [*hub.TOKENIZER_FILES, *_PROCESSORS]
    if gguf:
        names += [GGUF, MODELFILE]
    return names


def first_in_the_way(out: Path, *, layout: str, gguf: bool) -> Path | None:
    """The first of `names_of` that the folder `out` has."""
    return next((out / name for name in names_of(layout=layout, gguf=gguf) if os.path.lexists(out / name)), None)


def written_in(out: Path, *, is_adapter: bool, gguf: bool) -> list[str]:
    """The files of an export in the huggingface layout. The folder `out` may have others, such as the user's data."""
    names = [GENERATION, TOOL_TEMPLATE, *hub.TOKENIZER_FILES, *_PROCESSORS]
    if is_adapter:
        names += [hub.ADAPTER_CONFIG, hub.ADAPTER_WEIGHTS[0], LABELS]
    else:
        names += [CONFIG, f"{hub.WEIGHT_FILES[0]}.index.json", *(file.name for file in hub.weight_files(out))]
    if gguf:
        names += [GGUF, MODELFILE]
    return [name for name in names if (out / name).is_file()]


def restore_settings(job: Job, model: nn.Module) -> None:
    """Undo the changes to a Hugging Face model's configuration that were made only for training."""
    if "use_cache" in job.model.args or (inner := _transformers_model(model)) is None:
        return
    for path, config in (((), inner.config), *multimodal.nested_configurations(inner.config)):
        saved = reduce(lambda table, name: table.get(name) or {}, path, published.configuration(job))
        vars(config).pop("use_cache", None)
        if (value := saved.get("use_cache", getattr(type(config), "use_cache", None))) is not None:
            config.use_cache = value
    if (settings := getattr(inner, "generation_config", None)) is not None:
        usual = getattr(inner.config.get_text_config(), "use_cache", None)
        settings.use_cache = prompts.generation_settings(job).get("use_cache", usual)


def keep_spelling(job: Job, out: Path) -> None:
    """Rewrite ``config.json`` as the pretrained model's file with the changed keys, if that means the same.

    Programs built on transformers 4 would silently ignore the newer names of keys, such as that of ``rope_theta``.
    """
    if job.model.pretrained is None:
        return
    from transformers import AutoConfig

    folder = published.model_folder(job)
    exported = AutoConfig.from_pretrained(out)

    def meaning(settings: dict[str, Any]) -> dict[str, Any]:
        return json.loads(type(exported).from_dict(deepcopy(settings)).to_json_string(use_diff=False))

    original = _read(folder / CONFIG)
    original.pop("quantization_config", None)
    wanted = meaning(_read(out / CONFIG))
    with suppress(ValueError, TypeError):  # the file is of another class, or contradicts the changes
        before = meaning(original)
        changed = original | {key: value for key, value in wanted.items() if before.get(key) != value}
        if "torch_dtype" in original:
            changed["torch_dtype"] = wanted["dtype"]
        if meaning(changed) == wanted:
            _edit(out / CONFIG, lambda _: changed)


def _transformers_model(model: nn.Module) -> Any:
    return next((module for module in model.modules() if hasattr(module, "can_generate")), None)


def write_files(job: Job, corpus: Corpus, model: nn.Module, out: Path) -> None:
    """Add them to the folder `out`."""
    base = None if job.model.pretrained is None else published.model_folder(job)
    if base is not None:
        _copy(base, _PROCESSORS, out)
    if job.data.source not in published.TEXT_SOURCES:
        if base is not None and has_tokenizer(base):
            _copy(base, hub.TOKENIZER_FILES, out)
        return
    prompting = prompts.prompting(job, corpus)
    _write_tokenizer(job, prompting, out)
    if (pad := getattr(corpus, "pad", None)) is not None:  # a decoder classifies the last token before it
        token = prompting.tokenizer.decode([pad])
        _edit(out / TOKENIZER, lambda saved: saved | {"pad_token": saved.get("pad_token") or token})
    inner = _transformers_model(model)
    if inner is not None and inner.can_generate() and prompting.ends:
        settings = prompts.generation_settings(job) or inner.generation_config.to_diff_dict()
        settings.pop(FROM_MODEL_CONFIG, None)  # transformers would take the end token from config.json again
        ends = prompting.ends[0] if len(prompting.ends) == 1 else list(prompting.ends)
        settings["eos_token_id"] = ends
        if job.model.is_pretraining and (out / CONFIG).is_file():
            settings |= _describe_new_model(prompting, out)
        _edit(out / GENERATION, lambda _: settings)


def _describe_new_model(prompting: Prompting, out: Path) -> dict[str, Any]:
    """Give a model that was trained from scratch its special tokens and context, and return settings to generate."""
    tokens = {"bos_token_id": next(iter(prompting.tokenizer.begin), None), "eos_token_id": prompting.ends[0]}
    _edit(out / CONFIG, lambda saved: saved | tokens | {FROM_SCRATCH: True})
    _edit(out / TOKENIZER, lambda saved: saved | {"model_max_length": prompting.context})
    return {"bos_token_id": tokens["bos_token_id"], "pad_token_id": prompting.ends[0]}


def write_labels(corpus: Corpus, model: Any, out: Path) -> None:
    """Beside a classifier's adapter, the configuration that gives the base model its new head and label names."""
    if getattr(corpus, "labels", None) and hasattr(model, "config"):
        model.config.to_json_file(out / LABELS)


def check_gguf() -> None:
    """Raise a `UserError` if `write_gguf` lacks its library."""
    if find_spec("gguf") is None:
        raise UserError("it needs the gguf library", key="--gguf", hint=install_command("hf"))


def write_gguf(job: Job, out: Path, system: str | None = None) -> None:
    """Add `GGUF` and `MODELFILE` to the whole model that is in the folder `out`.

    Args:
        system: the default system prompt.

    Raises:
        UserError: it cannot be converted; gives the command of llama.cpp's converter.
    """
    from transformers import AutoTokenizer

    from shoal.models.gguf.convert import convert
    from shoal.models.gguf.modelfile import modelfile
    from shoal.models.gguf.vocabulary import Unsupported

    settings = _read(out / GENERATION)
    ends = settings.get("eos_token_id", [])
    ends = ends if isinstance(ends, list) else [ends]
    for name in (GGUF, MODELFILE):  # they are of another model
        (out / name).unlink(missing_ok=True)
    try:
        if not has_tokenizer(out):
            raise Unsupported("a model without a tokenizer")
        tokenizer = AutoTokenizer.from_pretrained(out, local_files_only=True, trust_remote_code=False)
        convert(out, out / GGUF, tokenizer, ends=ends, name=job.name)
    except Unsupported as error:
        command = command_line(["python", "convert_hf_to_gguf.py", str(out.resolve())])
        hint = f"the Hugging Face model is written; for llama.cpp's own converter, run in its source folder: {command}"
        raise UserError(f"Shoal cannot convert {error}", key="--gguf", hint=hint) from None
    write_whole(out / MODELFILE, modelfile(GGUF, tokenizer, ends, settings, system))


def _write_tokenizer(job: Job, prompting: Prompting, out: Path) -> None:
    named = job.base / published.tokenizer(job)
    template = prompting.template
    if named.resolve() != out.resolve():
        (out / TEMPLATE).unlink(missing_ok=True)
    if job.data.tokenizer == "bytes":
        save_bytes(out)
    elif named.is_dir() and ((named / TOKENIZER).is_file() or not (named / "tokenizer.json").is_file()):
        _copy(named, hub.TOKENIZER_FILES, out)
    else:  # a bare tokenizer.json, which does not name its special tokens
        prompting.tokenizer.transformers.save_pretrained(out)  # type: ignore[attr-defined]
    if template is None:
        return
    usage = prompting.usage
    exported = partial(template.exported, system=prompting.system, variables=usage.variables, features=usage.features)
    source = exported(template.source)
    is_own = template.source in prompting.tokenizer.templates.values()
    if is_own and source == template.source and not (out / hub.PROCESSOR_TEMPLATE).is_file():
        return
    if named.resolve() != out.resolve():
        (out / hub.PROCESSOR_TEMPLATE).unlink(missing_ok=True)  # processors would prefer it, and tokenizers ignore it
    write_whole(out / TEMPLATE, source)
    _edit(out / TOKENIZER, lambda saved: {key: value for key, value in saved.items() if key != "chat_template"})
    if is_own and (for_tools := prompting.tokenizer.templates.get("tool_use")):
        (out / TOOL_TEMPLATE).parent.mkdir(exist_ok=True)
        write_whole(out / TOOL_TEMPLATE, exported(for_tools))


def _copy(folder: Path, names: tuple[str, ...], out: Path) -> None:
    if folder.resolve() == out.resolve():
        return
    for name in names:
        if (folder / name).is_file():
            shutil.copyfile(folder / name, out / name)


def _read(file: Path) -> dict[str, Any]:
    return json.loads(file.read_bytes()) if file.is_file() else {}


def _edit(file: Path, change: Callable[[dict[str, Any]], dict[str, Any]]) -> None:
    saved = _read(file)
    if (changed := change(saved)) != saved:
        write_whole(file, json.dumps(changed, indent=2) + "\n")
