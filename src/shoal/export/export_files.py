"""What an export holds beside the weights: tokenizer, chat template, generation settings and input processors."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Callable, Collection, Sequence
from functools import partial, reduce
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from safetensors import SafetensorError, safe_open
from torch import nn

from shoal.core import prompts
from shoal.core.prompts import Prompting
from shoal.data import Corpus
from shoal.data.tokenizer import has_tokenizer, save_bytes
from shoal.errors import UserError
from shoal.hub import repositories
from shoal.hub.transformers_private import FROM_MODEL_CONFIG
from shoal.job import Job, published
from shoal.job.published import FROM_SCRATCH
from shoal.models import multimodal
from shoal.utils.files import write_whole
from shoal.utils.installation import install_command
from shoal.utils.system import command_line

FILE = "model.safetensors"
CONFIG = "config.json"
TEMPLATE = "chat_template.jinja"
TOOL_TEMPLATE = "additional_chat_templates/tool_use.jinja"
TOKENIZER = "tokenizer_config.json"
GENERATION = "generation_config.json"
GGUF = "model.gguf"
MODELFILE = "Modelfile"
CARD = repositories.CARD
LABELS = "classifier_config.json"
PROCESSORS = repositories.PROCESSOR_FILES


def names_of(*, layout: str, gguf: bool) -> list[str]:
    """The files that an export may replace, or that belong to another model."""
    names = [
        *repositories.WEIGHT_FILES,
        *repositories.ADAPTER_WEIGHTS,
        *(f"{name}.index.json" for name in repositories.WEIGHT_FILES),
    ]
    if layout == "huggingface":
        names += [CONFIG, GENERATION, LABELS, CARD, TOOL_TEMPLATE, repositories.ADAPTER_CONFIG]
        names += [*repositories.TOKENIZER_FILES, *PROCESSORS]
    if gguf:
        names += [GGUF, MODELFILE]
    return names


def first_in_the_way(out: Path, *, layout: str, gguf: bool, others: Sequence[str] = ()) -> Path | None:
    """The first of `names_of` and of the `others` that the folder `out` has."""
    names = [*names_of(layout=layout, gguf=gguf), *others]
    return next((out / name for name in names if os.path.lexists(out / name)), None)


def obsolete_in(out: Path, job: Job, written: Collection[str]) -> list[str]:
    """The files that the folder `out` must lose, since programs would take them for parts of the `written` export.

    transformers applies an adapter that lies beside a whole model. The job's own model and tokenizer keep their files.
    """
    is_base = job.model.pretrained is not None and published.model_folder(job).resolve() == out.resolve()
    names = list[str]()
    if repositories.ADAPTER_CONFIG not in written:
        names += [repositories.ADAPTER_WEIGHTS[0], repositories.ADAPTER_CONFIG, LABELS]
    if _holds_an_export(out) and not (is_base and repositories.ADAPTER_CONFIG in written):
        names += [FILE, CONFIG, GGUF, MODELFILE]
    if TOKENIZER in written and not is_base and (job.base / job.data.tokenizer).resolve() != out.resolve():
        names += [*repositories.TOKENIZER_FILES, TOOL_TEMPLATE]
    return [name for name in names if name not in written]


def _holds_an_export(folder: Path) -> bool:
    """Whether `folder` has a whole model that Shoal exported."""
    try:
        with safe_open(folder / FILE, "pt") as file:
            return "peers" in (file.metadata() or {})
    except OSError, SafetensorError:
        return False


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


def _transformers_model(model: nn.Module) -> Any:
    return next((module for module in model.modules() if hasattr(module, "can_generate")), None)


def write_files(job: Job, corpus: Corpus, model: nn.Module, out: Path) -> None:
    """Add them to the folder `out`."""
    base = None if job.model.pretrained is None else published.model_folder(job)
    if base is not None:
        _copy(base, PROCESSORS, out)
    if job.data.source not in published.TEXT_SOURCES:
        if base is not None and has_tokenizer(base):
            _copy(base, repositories.TOKENIZER_FILES, out)
        return
    prompting = prompts.prompting(job, corpus)
    _write_tokenizer(job, prompting, out)
    if job.model.is_pretraining or job.model.args.keys() & {"max_position_embeddings", "n_positions"}:
        edit_json(out / TOKENIZER, lambda saved: saved | {"model_max_length": prompting.context})
    if (pad := getattr(corpus, "pad", None)) is not None:  # a decoder classifies the last token before it
        token = prompting.tokenizer.decode([pad])
        edit_json(out / TOKENIZER, lambda saved: saved | {"pad_token": saved.get("pad_token") or token})
    inner = _transformers_model(model)
    if inner is not None and inner.can_generate() and prompting.ends:
        settings = prompts.generation_settings(job) or inner.generation_config.to_diff_dict()
        settings.pop(FROM_MODEL_CONFIG, None)  # transformers would take the end token from config.json again
        ends = prompting.ends[0] if len(prompting.ends) == 1 else list(prompting.ends)
        settings["eos_token_id"] = ends
        if job.model.is_pretraining and (out / CONFIG).is_file():
            settings |= _describe_new_model(prompting, out)
        edit_json(out / GENERATION, lambda _: settings)


def _describe_new_model(prompting: Prompting, out: Path) -> dict[str, Any]:
    """Give a model that was trained from scratch its special tokens, and return settings to generate."""
    tokens = {"bos_token_id": next(iter(prompting.tokenizer.begin), None), "eos_token_id": prompting.ends[0]}
    edit_json(out / CONFIG, lambda saved: saved | tokens | {FROM_SCRATCH: True})
    return {"bos_token_id": tokens["bos_token_id"], "pad_token_id": prompting.ends[0]}


def write_labels(corpus: Corpus, model: Any, out: Path) -> None:
    """Beside a classifier's adapter, the configuration that gives the base model its new head and label names."""
    if getattr(corpus, "labels", None) and hasattr(model, "config"):
        model.config.to_json_file(out / LABELS)


def check_gguf() -> None:
    """Raise a `UserError` if `write_gguf` lacks its library."""
    if find_spec("gguf") is None:
        raise UserError("it needs the gguf library", key="--gguf", hint=install_command("hf"))


def write_gguf(job: Job, out: Path, system: str | None, *, destination: Path) -> None:
    """Add `GGUF` and `MODELFILE` to the whole model that is in the folder `out`.

    Args:
        system: the default system prompt.
        destination: where the model will be.

    Raises:
        UserError: it cannot be converted; gives the command of llama.cpp's converter.
    """
    from transformers import AutoTokenizer

    from shoal.models.gguf.convert import convert
    from shoal.models.gguf.modelfile import modelfile
    from shoal.models.gguf.vocabulary import Unsupported

    settings = read_json(out / GENERATION)
    ends = settings.get("eos_token_id", [])
    ends = ends if isinstance(ends, list) else [ends]
    try:
        if not has_tokenizer(out):
            raise Unsupported("a model without a tokenizer")
        tokenizer = AutoTokenizer.from_pretrained(out, local_files_only=True, trust_remote_code=False)
        convert(out, out / GGUF, tokenizer, ends=ends, name=job.name)
    except Unsupported as error:
        command = command_line(["python", "convert_hf_to_gguf.py", str(destination.resolve())])
        hint = f"the Hugging Face model is written; for llama.cpp's own converter, run in its source folder: {command}"
        raise UserError(f"Shoal cannot convert {error}", key="--gguf", hint=hint) from None
    write_whole(out / MODELFILE, modelfile(GGUF, tokenizer, ends, settings, system))


def _write_tokenizer(job: Job, prompting: Prompting, out: Path) -> None:
    named = job.base / published.tokenizer(job)
    template = prompting.template
    if job.data.tokenizer == "bytes":
        save_bytes(out)
    elif named.is_dir() and ((named / TOKENIZER).is_file() or not (named / "tokenizer.json").is_file()):
        _copy(named, (*repositories.TOKENIZER_FILES, TOOL_TEMPLATE), out)
    else:  # a bare tokenizer.json, which does not name its special tokens
        prompting.tokenizer.transformers.save_pretrained(out)  # type: ignore[attr-defined]
    if template is None:
        return
    usage = prompting.usage
    exported = partial(template.exported, system=prompting.system, variables=usage.variables, features=usage.features)
    source = exported(template.source)
    is_own = template.source in prompting.tokenizer.templates.values()
    if is_own and source == template.source and not (out / repositories.PROCESSOR_TEMPLATE).is_file():
        return
    (out / repositories.PROCESSOR_TEMPLATE).unlink(
        missing_ok=True
    )  # processors would prefer it, and tokenizers ignore it
    write_whole(out / TEMPLATE, source)
    edit_json(out / TOKENIZER, lambda saved: {key: value for key, value in saved.items() if key != "chat_template"})
    (out / TOOL_TEMPLATE).unlink(missing_ok=True)
    if is_own and (for_tools := prompting.tokenizer.templates.get("tool_use")):
        (out / TOOL_TEMPLATE).parent.mkdir(exist_ok=True)
        write_whole(out / TOOL_TEMPLATE, exported(for_tools))


def _copy(folder: Path, names: tuple[str, ...], out: Path) -> None:
    for name in names:
        if (folder / name).is_file():
            (out / name).parent.mkdir(exist_ok=True)
            shutil.copyfile(folder / name, out / name)


def read_json(file: Path) -> dict[str, Any]:
    """Empty if there is no such file."""
    return json.loads(file.read_bytes()) if file.is_file() else {}


def edit_json(file: Path, change: Callable[[dict[str, Any]], dict[str, Any]]) -> None:
    """Write what `change` returns for the content of `file`, if that differs."""
    saved = read_json(file)
    if (changed := change(saved)) != saved:
        write_whole(file, json.dumps(changed, indent=2) + "\n")
