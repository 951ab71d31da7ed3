"""The results of the trials of one architecture, cached on disk by its configuration and the code that ran them."""

from __future__ import annotations

import hashlib
import json
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache, cached_property
from importlib import metadata
from pathlib import Path
from typing import Any

import torch

import shoal
from shoal.core.checks.trials import Trials
from shoal.core.tasks import task_of
from shoal.errors import ShoalError
from shoal.job import Job, published
from shoal.models import hugging_face
from shoal.models.miniature import NoMiniature, describe
from shoal.utils.cache import cache_folder
from shoal.utils.files import write_whole

_TESTED = ("core/checks", "core/graph", "models", "tasks")
"""The packages that a trial runs. Their source identifies them, because it can change within a version."""


class Verdicts:
    """Runs the trials of `job` that the cache lacks. The miniature is built for the first of them."""

    def __init__(self, job: Job) -> None:
        self._job = job
        self._file = cache_folder() / "checks" / f"{_key(job)}.json"
        self._known: dict[str, tuple[bool, str]] = {}
        with suppress(OSError, ValueError, TypeError, AttributeError):
            stored = json.loads(self._file.read_bytes())
            self._known = {question: (bool(ran), str(cause)) for question, (ran, cause) in stored.items()}

    def failure(self, trial: str, *args: Any, **settings: Any) -> str:
        """The result of the method of `Trials` with this name: what went wrong, or an empty string.

        Raises:
            NoMiniature: the trial cannot be run.
            UserError: the job's model cannot be used at all.
        """
        question = json.dumps([trial, args, settings], sort_keys=True)
        if question not in self._known:
            with isolated():
                try:
                    self._known[question] = True, getattr(self._trials, trial)(*args, **settings)
                except NoMiniature as error:
                    self._known[question] = False, str(error)
                except ShoalError:
                    raise
                except Exception as error:  # the real model may still train, and reports its own failures
                    self._known[question] = False, describe(error)
            with suppress(OSError):  # a trial that could not run, perhaps for lack of memory, is tried again next time
                self._file.parent.mkdir(parents=True, exist_ok=True)
                write_whole(self._file, json.dumps({q: known for q, known in self._known.items() if known[0]}))
        ran, cause = self._known[question]
        if not ran:
            raise NoMiniature(cause)
        return cause

    @cached_property
    def _trials(self) -> Trials:
        return Trials(self._job)


@contextmanager
def isolated() -> Iterator[None]:
    """Seeded, silent, and on one thread, which is quicker for such small tensors."""
    threads = torch.get_num_threads()
    with torch.random.fork_rng(devices=[]), warnings.catch_warnings(), hugging_face.quiet():
        warnings.simplefilter("ignore")  # the real model repeats those that matter
        torch.default_generator.manual_seed(0)
        torch.set_num_threads(1)
        try:
            yield
        finally:
            torch.set_num_threads(threads)


def _key(job: Job) -> str:
    adapt = {"name", "targets", "routers", "experts", "modules_to_save"}
    model = job.model.model_dump(mode="json", include={"factory": True, "args": True, "towers": True, "adapt": adapt})
    described = [_versions(), published.configuration(job), model, task_of(job), job.data.sequence]
    described.append(job.model.kernels == "fused")
    return hashlib.sha256(json.dumps(described, sort_keys=True, default=str).encode()).hexdigest()[:32]


@cache
def _versions() -> list[str]:
    source = hashlib.sha256()
    for package in _TESTED:
        for file in sorted((Path(shoal.__file__).parent / package).rglob("*.py")):
            source.update(file.read_bytes())
    found = [shoal.__version__, source.hexdigest(), str(torch.__version__)]
    for library in ("transformers", "peft"):
        with suppress(metadata.PackageNotFoundError):
            found.append(metadata.version(library))
    return found
