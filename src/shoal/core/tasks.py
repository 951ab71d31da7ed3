"""Finds the task of a job: resolves ``"auto"``, and loads the class that the name stands for."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from shoal.data.tasks import fields
from shoal.data.tokenizer import load_tokenizer
from shoal.errors import UserError
from shoal.job import Job, published
from shoal.job.model import MASKED_TOKEN, NEXT_TOKEN, PRETRAINED
from shoal.tasks import Task
from shoal.utils import registry
from shoal.utils.imports import resolve

_CLASSIFICATION = "shoal.models.losses:classification"
_CLASSIFIERS = ("classification", "image-classification")
_imported: dict[str, type[Task]] = {}  # the user's own tasks, by name


class _Unavailable(Task):
    """Describes the results of a user's task whose module is not at hand."""

    sample_name = "target"
    loss_unit = "loss"


def load_task(job: Job) -> Task:
    """The task of `job`.

    Raises:
        UserError: as `task_of`, or a task of the user's cannot be imported.
    """
    job = with_task(job)
    return _class_of(job.model.task, job.base)(job)


def described_task(name: str, base: Path | None = None) -> type[Task]:
    """The class that names the metrics of the task `name` in reports.

    Args:
        base: the folder of a job that names this task. Without it no module of the user's is imported, since the name
            may come from a log or from another machine.
    """
    if name in registry.names("tasks"):
        return registry.strategy("tasks", name)
    if ":" not in name:
        return registry.strategy("tasks", "custom")
    if base is not None:
        with suppress(UserError):
            return _class_of(name, base)
    return _imported.get(name, _Unavailable)


def _class_of(name: str, base: Path) -> type[Task]:
    if ":" not in name:
        return registry.strategy("tasks", name)
    own: Any = resolve(name, key="model.task", base=base)
    if not (isinstance(own, type) and issubclass(own, Task)):
        raise UserError("not a task", key="model.task", value=name, hint="name a subclass of shoal.tasks.Task")
    _imported[name] = own
    return own


def task_of(job: Job) -> str:
    """``model.task``, with ``"auto"`` resolved from the model's saved class and the first records.

    A job that names a loss of its own and no task is ``"custom"``: nothing follows from its task.

    Raises:
        UserError: the model's configuration cannot be downloaded, or the data cannot be read.
    """
    if job.model.task != "auto":
        return job.model.task
    if job.grpo.rewards:
        return "grpo"
    loss = job.model.loss
    source = job.data.source
    if source == "images":
        return "image-classification"
    is_text = source in ("stdlib", "files", "shards", "records")
    if job.model.factory != PRETRAINED or job.model.pretrained is None or not is_text:
        return "causal-lm" if loss == NEXT_TOKEN else "custom"
    if loss == _CLASSIFICATION and source == "records":
        return "classification"
    if loss not in (NEXT_TOKEN, MASKED_TOKEN):
        return "custom"
    saved = saved_task(published.configuration(job))
    if loss == MASKED_TOKEN:
        has_mask = saved == "masked-lm" and "mask_token" in load_tokenizer(published.tokenizer(job), job.base).special
        return "masked-lm" if has_mask else "custom"
    if source != "records" or saved in _CLASSIFIERS:
        return saved
    return suggested_task(saved, fields.first_records(job.data.files, job.base, job.data.encoding), job.data.fields)


def with_task(job: Job) -> Job:
    """`job` with its task resolved, as a run stores it. Errors as for `task_of`."""
    if job.model.task != "auto":
        return job
    return job.with_values({"model.task": task_of(job)})


def saved_class(config: Mapping[str, Any]) -> str:
    """The name of the class that a model was saved as; empty if its configuration has none."""
    names = config.get("architectures")
    return str(names[0]) if isinstance(names, list) and names else ""


def saved_task(config: Mapping[str, Any]) -> str:
    """The task of the saved class, or for a class without a head, that of the architecture."""
    saved = saved_class(config)
    if saved.endswith("ForSequenceClassification"):
        return "classification"
    if "ForImageClassification" in saved:
        return "image-classification"
    if saved.endswith("ForMaskedLM"):
        return "masked-lm"
    if saved.endswith("ForCausalLM") or config.get("is_decoder"):
        return "causal-lm"
    try:
        from transformers.models.auto import modeling_auto as known
    except ImportError:
        return "causal-lm"
    kind = str(config.get("model_type"))
    decoder = known.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES.get(kind) == saved  # some speech models are listed as both
    if config.get("is_encoder_decoder", not decoder and kind in known.MODEL_FOR_SEQ_TO_SEQ_CAUSAL_LM_MAPPING_NAMES):
        return "seq2seq"
    if kind in known.MODEL_FOR_MASKED_LM_MAPPING_NAMES and not config.get("causal"):
        return "masked-lm"
    return "image-classification" if kind in known.MODEL_FOR_IMAGE_CLASSIFICATION_MAPPING_NAMES else "causal-lm"


def suggested_task(saved: str, records: fields.Records, given: Sequence[str] | None) -> str:
    """The task that `records`, or the `given` fields of them, suggest for a model that was saved for `saved`."""
    if saved in _CLASSIFIERS:
        return saved
    if saved == "causal-lm" and fields.has_preferences(records, given):
        return "dpo"
    return "classification" if fields.has_labels(records, given, encoder=saved == "masked-lm") else saved
