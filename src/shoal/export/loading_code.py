"""The Python code that loads an export. Its model card shows it, and its check runs it."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from shoal.core import assembly
from shoal.data.tokenizer import has_tokenizer
from shoal.export import export_files
from shoal.job import Job, published
from shoal.models import heads, vocabulary
from shoal.tasks import Task

_ONLY_FOR_TRAINING = re.compile(r".*(dropout|pdrop|layerdrop).*|use_cache|output_router_logits|router_aux_loss_coef")


@dataclass(frozen=True, slots=True, kw_only=True)
class LoadingCode:
    """Statements that make a ``model`` from the export at ``path``.

    Args:
        base: the name on the Hub that they expect in the variable ``base``, if they use one.
        base_folder: instead, the way from the export to a base model that is not on the Hub.
    """

    libraries: Sequence[str]
    statements: Sequence[str]
    base: str | None = None
    base_folder: str | None = None

    def text(self, repository: str | None = None) -> str:
        """The program for an export in the working folder, or in a `repository` on the Hub."""
        lines = [f"import {library}" for library in self.libraries]
        lines += ["", 'path = "."  # the folder of this file' if repository is None else f"path = {_code(repository)}"]
        if self.base is not None:
            lines.append(f"base = {_code(self.base)}")
        elif self.base_folder is not None:
            here = f"path + {_code(f'/{self.base_folder}')}"
            elsewhere = _code(f"./{Path(self.base_folder).name}")
            lines.append(f"base = {here if repository is None else elsewhere}  # the folder of the base model")
        return "\n".join([*lines, *self.statements])

    def run(self, path: Path, base: Path | None) -> Any:
        """The model of the export at `path`. The folder `base` has this machine's copy of the base model."""
        variables: dict[str, Any] = {"path": str(path), "base": str(base)}
        exec("\n".join([*(f"import {library}" for library in self.libraries), *self.statements]), variables)
        return variables["model"]


def of_whole_model(task: Task, model: Any, folder: Path) -> LoadingCode | None:
    """The code for the export of `model` in `folder`; None unless its class is one of transformers."""
    if not _is_of_transformers(model):
        return None
    load = f'model = transformers.{type(model).__name__}.from_pretrained(path, dtype="auto")'
    return LoadingCode(libraries=["transformers"], statements=[load, *_preprocessing(task, folder)])


def of_adapter(
    task: Task, model: Any, folder: Path, origin: tuple[str, str | None] | None, base_folder: str | None
) -> LoadingCode | None:
    """The code for the adapter of the `peft` model `model`; None unless transformers alone makes its base model.

    The base has the very class of training: on another one, `peft` would find no layers and only warn.

    Args:
        origin: the name and commit of the base model on the Hub.
        base_folder: as in `LoadingCode`.
    """
    job = task.job
    base = model.get_base_model()
    if not assembly.has_placeholders(job) or job.model.weights is not None or not _is_of_transformers(base):
        return None
    statements = list[str]()
    source = "base"
    if origin is not None and origin[1] is not None:
        source += f", revision={_code(origin[1])}"
    arguments = [source, 'dtype="auto"']
    if configuring := _configuring(job, base, folder, source):
        statements += configuring
        arguments.append("config=config")
    if task.classifies or job.model.fresh:
        arguments.append("ignore_mismatched_sizes=True")
    statements.append(f"model = transformers.{type(base).__name__}.from_pretrained({', '.join(arguments)})")
    if added := vocabulary.new_tokens(base):
        statements.append(f"model.resize_token_embeddings({added.stop})")
    statements.append('model = peft.PeftModel.from_pretrained(model, path, torch_device="cpu")')
    statements += _preprocessing(task, folder)
    return LoadingCode(
        libraries=["peft", "transformers"], statements=statements, base=origin and origin[0], base_folder=base_folder
    )


def changed_settings(job: Job) -> dict[str, Any]:
    """The keys of the pretrained model's configuration that the job changes, and that matter after training."""
    if not assembly.has_placeholders(job):
        return {}
    original = export_files.read_json(published.model_folder(job) / export_files.CONFIG)
    changed = {key: value for key, value in job.model.args.items() if original.get(key) != value}
    return {key: value for key, value in changed.items() if not _ONLY_FOR_TRAINING.fullmatch(key)}


def _configuring(job: Job, base: Any, folder: Path, source: str) -> list[str]:
    """Statements that make the ``config`` of an adapter's base model; none if it is the published one."""
    load = f"config = transformers.{type(base.config).__name__}.from_pretrained"
    if (folder / export_files.LABELS).is_file():
        statements = [f"{load}(transformers.utils.cached_file(path, {_code(export_files.LABELS)}))"]
        if added := vocabulary.new_tokens(base):
            statements.append(f"config.get_text_config().vocab_size = {added.start}")
        return statements
    changes = changed_settings(job)
    return [f"{load}({source})", f"config.update({_code(changes)})"] if changes else []


def _preprocessing(task: Task, folder: Path) -> list[str]:
    if has_tokenizer(folder):
        return ["tokenizer = transformers.AutoTokenizer.from_pretrained(path)"]
    if task.head == heads.IMAGE_CLASSIFIER and (folder / export_files.PROCESSORS[0]).is_file():
        return ["processor = transformers.AutoImageProcessor.from_pretrained(path)"]
    return []


def _is_of_transformers(model: Any) -> bool:
    return type(model).__module__.startswith("transformers.")


def _code(value: Any) -> str:
    """A literal on one line. Whatever a job file has written there remains data."""
    if isinstance(value, dict):
        return "{" + ", ".join(f"{_code(key)}: {_code(each)}" for key, each in value.items()) + "}"
    if isinstance(value, list | tuple):
        return "[" + ", ".join(map(_code, value)) + "]"
    if isinstance(value, float) and not math.isfinite(value):
        return f'float("{value}")'
    if value is None or isinstance(value, bool | int | float):
        return repr(value)
    text = str(value)
    return json.dumps(text) if text.isascii() else ascii(text)
