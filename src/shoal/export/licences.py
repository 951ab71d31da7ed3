"""The licence of a pretrained model, which also covers what is trained from it."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from shoal.errors import UserError
from shoal.hub import repositories
from shoal.job import Job, published

_FIELDS = ("license", "license_name", "license_link")


def licence_files(job: Job) -> list[Path]:
    """The licences, notices and terms of use among the files of the job's pretrained model."""
    if job.model.pretrained is None:
        return []
    with suppress(UserError):  # loading the model reports it
        folder = published.model_folder(job)
        return [folder / name for name in repositories.LICENCE_FILES if name in _names_in(folder)]
    return []


def _names_in(folder: Path) -> set[str]:
    """As they are spelled, also on a file system that ignores case."""
    return {file.name for file in folder.glob("*") if file.is_file()}


def licence_fields(job: Job) -> dict[str, str | list[str]]:
    """What the metadata of the pretrained model's card say about its licence."""
    if job.model.pretrained is None:
        return {}
    import yaml

    try:
        text = (published.model_folder(job) / repositories.CARD).read_text(encoding="utf-8-sig")
        metadata = yaml.safe_load(text.split("---")[1]) if text.startswith("---") else None
    except OSError, ValueError, RecursionError, yaml.YAMLError:
        return {}
    if not isinstance(metadata, dict):
        return {}
    return {key: metadata[key] for key in _FIELDS if _is_text(metadata.get(key))}


def _is_text(value: object) -> bool:
    """Whether it is a string, or a list of them."""
    return all(isinstance(each, str) for each in (value if isinstance(value, list) else [value]))
