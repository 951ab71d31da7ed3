"""A job's task, from which the model's class, its head, the form of the data and the loss follow."""

from __future__ import annotations

import warnings
from collections.abc import Mapping
from typing import Any

from torch import nn

from shoal.data import Corpus
from shoal.data.tasks import TEXT_TASKS, fields, load_images, load_sequences
from shoal.data.tokenizer import load_tokenizer
from shoal.errors import Notice, UserError
from shoal.job import Job, published
from shoal.job.model import CLIP, NEXT_TOKEN, PRETRAINED, Task
from shoal.models import heads, losses
from shoal.models.build import Loss, load_loss
from shoal.models.clip.towers import MINIATURE
from shoal.models.dpo import PreferenceLoss, remove_dropout

_MASKED_TOKEN, _CLASSIFICATION = "shoal.models.losses:masked_token", "shoal.models.losses:classification"
_LOSSES: Mapping[str, Loss] = {
    "classification": losses.classification,
    "image-classification": losses.classification,
    "masked-lm": losses.masked_lm,
    "seq2seq": losses.seq2seq,
}


def task_of(job: Job) -> Task:
    """``model.task``, with ``"auto"`` resolved from the model's saved class and the first records.

    A job that names a loss of its own and no task is ``"custom"``: nothing follows from its task.

    Raises:
        UserError: the model's configuration cannot be downloaded, or the data cannot be read.
    """
    task, loss, source = job.model.task, job.model.loss, job.data.source
    if task != "auto":
        return task
    if source == "images":
        return "image-classification"
    if job.model.factory != PRETRAINED or job.model.pretrained is None or source not in ("stdlib", "files", "records"):
        return "causal-lm" if loss == NEXT_TOKEN else "custom"
    if loss == _CLASSIFICATION and source == "records":
        return "classification"
    if loss not in (NEXT_TOKEN, _MASKED_TOKEN):
        return "custom"
    saved = _saved_task(published.configuration(job))
    if loss == _MASKED_TOKEN:
        has_mask = saved == "masked-lm" and "mask_token" in load_tokenizer(published.tokenizer(job), job.base).special
        return "masked-lm" if has_mask else "custom"
    return _suggested(job, saved) if source == "records" else saved


def with_task(job: Job) -> Job:
    """`job` with its task resolved, as a run stores it. Errors as for `task_of`."""
    return job.model_copy(update={"model": job.model.model_copy(update={"task": task_of(job)})})


def corpus_of(job: Job) -> Corpus | None:
    """The corpus in the form of the job's task; None for a causal language model, and for a source of the user's.

    Raises:
        UserError: the data does not suit the task, or cannot be read.
    """
    task, data = task_of(job), job.data
    if data.labels is not None and (task not in heads.CLASSIFIERS or ":" in data.source):
        raise UserError("only a classifier of records or images has classes", key="data.labels", hint="leave it out")
    if ":" in data.source or (task in ("causal-lm", "custom") and data.source != "images"):
        return None
    for key in ("args", "collate", *(("fields", "template", "encoding") if data.source == "images" else ())):
        if value := getattr(data, key):
            raise UserError(
                f'does not apply to the source "{data.source}"', key=f"data.{key}", value=value, hint="leave it out"
            )
    how: dict[str, Any] = {"base": job.base, "held_out": data.held_out, "saved_labels": _saved_labels(job)}
    how["labels"] = data.labels
    if task in TEXT_TASKS:
        how |= data.model_dump(include={"source", "files", "validation", "sequence", "encoding", "fields", "template"})
        return load_sequences(task, **how, tokenizer=published.tokenizer(job))
    if data.source != "images":
        hint = 'write source = "images", and name a folder with one subfolder per class in data.files'
        raise UserError("an image classifier needs images", key="data.source", value=data.source, hint=hint)
    if task == "causal-lm":
        raise UserError("this task does not learn from images", key="model.task", value=task, hint="leave it out")
    if job.model.pretrained is None and job.model.factory == CLIP:
        return load_images(data.files, data.validation, **how, model=MINIATURE)
    if job.model.pretrained is None:
        hint = 'name an image model, such as "microsoft/resnet-50"'
        raise UserError("images are read with a pretrained model's image processor", key="model.pretrained", hint=hint)
    return load_images(data.files, data.validation, **how, model=published.model_folder(job))


def _saved_labels(job: Job) -> list[str]:
    """The classes of a model that was saved as a classifier, in order."""
    config = published.configuration(job)
    names = config.get("id2label")
    if not isinstance(names, dict) or not any(
        "Classification" in str(name) for name in config.get("architectures") or ()
    ):
        return []
    return [str(names.get(str(number))) for number in range(len(names))]


def loss_of(job: Job) -> Loss:
    """The loss that `job` names, or else that of its task.

    Raises:
        UserError: it cannot be imported, or the job cannot train with it.
    """
    task, named = task_of(job), job.model.loss
    if named == NEXT_TOKEN and task == "dpo":
        return _preference_loss(job)
    if named == NEXT_TOKEN or (named, task) == (_MASKED_TOKEN, "masked-lm"):
        return _LOSSES.get(task, losses.next_token)
    return load_loss(named, base=job.base)


def _preference_loss(job: Job) -> Loss:
    if job.model.adapt.name == "none":
        problem = "DPO needs an adapter, because its reference is the model with the adapter switched off"
        hint = 'write model.adapt.name = "lora"; to learn only the chosen answers, write task = "causal-lm"'
        raise UserError(problem, key="model.task", value="dpo", hint=f'{hint} and data.fields = ["prompt", "chosen"]')
    if job.model.local.wanted:
        raise UserError("DPO cannot train with local losses", key="model.local", hint="leave it out")
    if job.model.adapt.initial is not None:
        problem = "the reference of DPO is the base model, without the adapter that this job continues"
        hint = "to make the adapted model the reference, write it with `shoal export --merge` and start from that"
        warnings.warn(f"{problem}; {hint}", Notice, stacklevel=3)
    return PreferenceLoss(job.model.dpo_beta)


def head_arguments(job: Job, corpus: Corpus) -> dict[str, Any]:
    """What the task and the data tell the model's factory; see `shoal.models.heads`."""
    if (task := task_of(job)) not in _LOSSES:
        return {}
    return {"task": task, "labels": getattr(corpus, "labels", None), "pad": getattr(corpus, "pad", None)}


def before_adapting(job: Job, model: nn.Module) -> list[str]:
    """Prepare `model` for its adapter, and return the paths of the modules that train in full beside it."""
    if (task := task_of(job)) == "dpo":
        remove_dropout(model)
    if task in heads.CLASSIFIERS:
        heads.freeze_statistics(model)
    fresh = job.model.fresh if job.model.kernels != "legacy" else None  # earlier versions froze them
    return heads.trained_whole(model, classifier=task in heads.CLASSIFIERS, fresh=fresh or ())


def _saved_task(config: Mapping[str, Any]) -> Task:
    """The task of the saved class, or for a class without a head, that of the architecture."""
    names = config.get("architectures")
    saved = str(names[0]) if isinstance(names, list) and names else ""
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


def _suggested(job: Job, saved: Task) -> Task:
    """The task that the fields of the records suggest for a model that was saved for the task `saved`."""
    if saved in ("classification", "image-classification"):
        return saved
    records = fields.first_records(job.data.files, job.base, job.data.encoding)
    if saved == "causal-lm" and fields.has_preferences(records, job.data.fields):
        return "dpo"
    return "classification" if fields.has_labels(records, job.data.fields, encoder=saved == "masked-lm") else saved
