"""Loads the corpora of `shoal.data` with a job's settings."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from shoal.data import Corpus, load
from shoal.data.tasks import load_images, load_sequences
from shoal.errors import UserError
from shoal.job import Job, published
from shoal.job.model import CLIP
from shoal.models.clip.towers import MINIATURE


def default(job: Job) -> Corpus:
    """What ``data.source`` gives by itself: windows of text, images, or the samples of the user's callable."""
    if job.data.source == "images":
        return images(job)
    settings: dict[str, Any] = {**dict(job.data), "tokenizer": published.tokenizer(job)}
    return load(**settings, base=job.base)


def sequences(job: Job, form: str) -> Corpus:
    """The job's text in one of the forms of `shoal.data.tasks.TEXT_TASKS`, unless the user's callable provides it."""
    if ":" in job.data.source:
        return default(job)
    refuse_unused_keys(job)
    keys = {"source", "files", "validation", "sequence", "encoding", "fields", "template", "system", "variables"}
    settings = job.data.model_dump(include={*keys, "text_only"})
    return load_sequences(form, **_common_settings(job), **settings, tokenizer=published.tokenizer(job))


def images(job: Job) -> Corpus:
    """The job's images, prepared by its model's image processor, unless the user's callable provides them."""
    if ":" in job.data.source:
        return default(job)
    refuse_unused_keys(job)
    data = job.data
    if data.source != "images":
        hint = 'write source = "images", and name a folder with one subfolder per class in data.files'
        raise UserError("an image classifier needs images", key="data.source", value=data.source, hint=hint)
    if job.model.pretrained is not None:
        return load_images(data.files, data.validation, **_common_settings(job), model=published.model_folder(job))
    if job.model.factory == CLIP:
        return load_images(data.files, data.validation, **_common_settings(job), model=MINIATURE)
    hint = 'name an image model, such as "microsoft/resnet-50"'
    raise UserError("images are read with a pretrained model's image processor", key="model.pretrained", hint=hint)


def refuse_unused_keys(job: Job) -> None:
    keys: Sequence[str] = ("args", "collate")
    if job.data.source == "images":
        keys = (*keys, "fields", "template", "system", "encoding")
    for key in keys:
        if value := getattr(job.data, key):
            problem = f'does not apply to the source "{job.data.source}"'
            raise UserError(problem, key=f"data.{key}", value=value, hint="leave it out")


def _common_settings(job: Job) -> dict[str, Any]:
    data = job.data
    return {"base": job.base, "held_out": data.held_out, "saved_labels": _saved_labels(job), "labels": data.labels}


def _saved_labels(job: Job) -> list[str]:
    """The classes of a model that was saved as a classifier, in order."""
    config = published.configuration(job)
    names = config.get("id2label")
    is_classifier = any("Classification" in str(name) for name in config.get("architectures") or ())
    if not isinstance(names, dict) or not is_classifier:
        return []
    return [str(names.get(str(number))) for number in range(len(names))]
