"""Shell completion. It must be instant, so nothing here may import torch or read more than names."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path


def complete_kind(incomplete: str) -> list[str]:
    from shoal.utils.registry import KINDS

    return sorted(name for name in KINDS if name.startswith(incomplete))


def complete_topology(incomplete: str) -> list[str]:
    from shoal.utils.registry import names

    return [name for name in names("topology") if name.startswith(incomplete)]


def complete_task(incomplete: str) -> list[str]:
    return [name for name in _strategies("model.task") if name.startswith(incomplete)]


def complete_toml(incomplete: str) -> list[str]:
    """TOML files, and folders that may contain them."""
    return _paths(incomplete, lambda path: path.is_dir() or path.suffix == ".toml")


def complete_run(incomplete: str) -> list[str]:
    """Folders, since a run is a folder."""
    return _paths(incomplete, lambda path: path.is_dir())


def complete_key(incomplete: str) -> list[str]:
    """``table.key=`` for every job key; after ``=``, the strategy names that the key accepts."""
    from shoal.job import Job

    key, equals, value = incomplete.partition("=")
    if equals:
        return [f"{key}={name}" for name in _strategies(key) if name.startswith(value)]
    keys = []
    for table, field in Job.model_fields.items():
        inner = getattr(field.annotation, "model_fields", None)
        keys += [f"{table}="] if inner is None else [f"{table}.{name}=" for name in inner]
    return sorted(key for key in keys if key.startswith(incomplete))


def complete_recipe(incomplete: str) -> list[str]:
    from shoal.job.recipes import names

    return [name for name in names() if name.startswith(incomplete)]


def complete_lab(incomplete: str) -> list[str]:
    """Names of running labs."""
    from shoal.simulation.lab import running

    return [lab.name for lab in running() if lab.name.startswith(incomplete)]


def _strategies(key: str) -> list[str]:
    from shoal.utils.registry import names

    kind = {
        "model.task": "tasks",
        "mixing.name": "mixing",
        "mixing.topology": "topology",
        "optimizer.name": "optim",
        "run.transport": "transport",
        "plan.name": "planners",
        "plan.schedule": "schedule",
        "compress.name": "compress",
        "mixing.codec": "compress",
    }
    return names(kind[key]) if key in kind else []


def _paths(incomplete: str, wanted: Callable[[Path], bool]) -> list[str]:
    folder, slash, stem = incomplete.rpartition("/")
    prefix = folder + slash
    where = Path(prefix)
    if not where.is_dir():
        return []
    paths = [path for path in where.iterdir() if path.name.startswith(stem) and not path.name.startswith(".")]
    return sorted(f"{prefix}{path.name}{'/' if path.is_dir() else ''}" for path in paths if wanted(path))
