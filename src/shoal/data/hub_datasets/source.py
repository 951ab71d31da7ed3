"""Asks the Hub about a dataset and streams its records, through `huggingface_hub` and `datasets`.

Every request names the commit and has a deadline, and every failure becomes a `UserError`.
"""

from __future__ import annotations

import logging
import posixpath
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import copy_context
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, TypedDict

from shoal.data import conversion, tables
from shoal.data.hub_datasets.names import DatasetName, PinnedDataset
from shoal.errors import UserError
from shoal.hub import hub_requests
from shoal.hub.hub_requests import TOKEN_HINT, is_caused_by, summary
from shoal.utils import cancellation, progress
from shoal.utils.installation import install_command

ANSWER_S = 10.0
"""Deadline for the Hub's first answer. It is short, because the name may be a misspelt path."""
_SETTINGS = {"HF_UPDATE_DOWNLOAD_COUNTS": False, "STREAMING_OPEN_MAX_RETRIES": 4, "STREAMING_READ_MAX_RETRIES": 4}
"""Of `datasets`. It would report the dataset's name to another host, and repeat the Hub library's backoff 20 times."""
_UNWINDING_S = 1.0
"""For Arrow's threads to leave Python after their reads were aborted. One that still needs the interpreter when it
shuts down hangs, and Arrow waits for it. Arrow has no call that waits for them sooner."""
_FIRST_WITHOUT_SCRIPTS = 4
"""The release of `datasets` from which on it cannot run a dataset's code."""


class Unreachable(UserError):
    """The Hub has not answered, or offline mode is on."""


class Outage(Unreachable):
    """The Hub has not answered, and may do so later without the user's help."""


class Columns(TypedDict):
    """What the columns of a split hold."""

    classes: conversion.ClassNames
    images: list[str]


class DatasetSource:
    """The dataset `name` on the Hub. `key` is the argument that has named it, for errors."""

    def __init__(self, name: DatasetName, key: str) -> None:
        self._name = name
        self._key = key
        self._streams = dict[str, Any]()

    def commit(self, revision: str | None, *, is_patient: bool = True) -> str:
        """The commit of `revision`, after checking that the user may read the dataset and that it needs no code.

        Args:
            is_patient: wait for the end of an outage or a rate limit.
        """
        library = hub_requests.library()
        repository = self._name.repository

        def ask() -> Any:
            api = library.HfApi()
            info = api.dataset_info(repository, revision=revision, timeout=ANSWER_S)
            if info.gated:
                api.auth_check(repository, repo_type="dataset")
            return info

        try:
            info = hub_requests.retried(ask, is_patient=is_patient)
        except (OSError, ValueError, library.errors.HTTPError) as error:
            raise self.refusal(error) from error
        if f"{self._name.short}.py" in {file.rfilename for file in info.siblings or ()}:
            hint = "name a copy of it that has data files, such as Parquet"
            raise self._error("this dataset is built by a script, and Shoal runs no code from the Hub", hint)
        return info.sha

    def configurations(self, commit: str) -> tuple[list[str], str | None]:
        """Their names, and the default one if there is one."""

        def ask(datasets: Any, options: dict[str, str]) -> tuple[list[str], str | None]:
            names = datasets.get_dataset_config_names(self._name.repository, **options)
            if len(names) == 1:
                return names, names[0]
            return names, datasets.get_dataset_default_config_name(self._name.repository, **options)

        return self._run(ask, commit)

    def splits(self, commit: str, configuration: str) -> dict[str, Columns]:
        """The splits of `configuration`."""

        def ask(datasets: Any, options: dict[str, str]) -> dict[str, Columns]:
            streams = self._open(datasets, configuration, options)
            return {str(split): _columns(stream) for split, stream in streams.items()}

        return self._run(ask, commit)

    def files(self, dataset: PinnedDataset) -> list[tuple[str, int]]:
        """The path and size of each file of the split, in order. None of them if the files alone do not give its
        records, because the dataset's card filters them or names files elsewhere."""

        def ask(datasets: Any, options: dict[str, str]) -> list[tuple[str, int]]:
            config = datasets.load_dataset_builder(dataset.repository, dataset.configuration, **options).config
            urls = config.data_files[dataset.split]
            prefix = f"hf://datasets/{dataset.repository}@{dataset.commit}/"
            is_filtered = any(getattr(config, option, None) for option in ("filters", "field"))
            if is_filtered or not all(url.startswith(prefix) and "::" not in url for url in urls):
                return []
            paths = [url.removeprefix(prefix) for url in urls]
            folder = posixpath.commonpath([posixpath.dirname(path) for path in paths])
            entries = (
                hub_requests.library()
                .HfApi()
                .list_repo_tree(
                    dataset.repository, folder, recursive=True, revision=dataset.commit, repo_type="dataset"
                )
            )
            sizes = {entry.path: getattr(entry, "size", 0) for entry in entries}
            return [(path, sizes[path]) for path in paths if sizes[path]]

        return self._run(ask, dataset.commit)

    def copy(self, dataset: PinnedDataset, folder: Path) -> conversion.Converted:
        """Write the records into the empty `folder`, with the names of their classes instead of the numbers."""

        def download(datasets: Any, options: dict[str, str]) -> conversion.Converted:
            stream = hub_requests.retried(lambda: self._open(datasets, dataset.configuration, options))[dataset.split]
            records = cancellation.checked(tables.rows_of(stream))
            if dataset.rows is not None:
                records = islice(records, dataset.rows.start, dataset.rows.stop)
            return conversion.convert(
                progress.counted(records, f"downloading {self._name.text}"),
                folder,
                key=self._name.text,
                classes=tables.class_names(stream),
                images=tables.image_columns(stream),
                given_fields=dataset.fields,
                read=_read_image,
            )

        return self._run(download, dataset.commit, is_repeatable=False)

    def _open(self, datasets: Any, configuration: str, options: dict[str, str]) -> Any:
        """Streams download only the records that are read, and leave no second copy of them."""
        if configuration not in self._streams:
            streams = datasets.load_dataset(self._name.repository, configuration, streaming=True, **options)
            self._streams[configuration] = streams
        return self._streams[configuration]

    def _run[T](self, request: Callable[[Any, dict[str, str]], T], commit: str, *, is_repeatable: bool = True) -> T:
        datasets = self._library()
        # After a failure the library would take any revision that it finds in its cache, so it gets an empty one.
        with _quiet(datasets), _abortable_reads(), tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as empty:
            ask = partial(request, datasets, {"revision": commit, "cache_dir": empty})
            try:
                # Arrow's readers do not notice Ctrl-C while they wait for a file.
                return cancellation.detached(partial(hub_requests.retried, ask, is_patient=is_repeatable))
            except UserError:
                raise
            except Exception as error:  # each file format's reader raises its own
                raise self._failure(error) from None  # pyarrow's frames would be shown as the user's code

    def _library(self) -> Any:
        try:
            import datasets
        except ImportError as error:
            raise self._error("datasets on the Hub need the datasets library", install_command("datasets")) from error
        if int(datasets.__version__.partition(".")[0]) < _FIRST_WITHOUT_SCRIPTS:
            problem = f"version {datasets.__version__} of the datasets library may run code from the Hub"
            raise self._error(problem, install_command("datasets"))
        return datasets

    def _error(self, problem: str, hint: str, kind: type[UserError] = UserError) -> UserError:
        return kind(problem, key=self._key, value=self._name.text, hint=hint)

    def refusal(self, error: BaseException) -> UserError:
        """The explanation of a request that has failed with `error`."""
        library = hub_requests.library()
        repository = self._name.repository
        no_path = "no such file or folder here, and " if self._name.may_be_a_path else ""
        if is_caused_by(error, library.errors.RevisionNotFoundError):
            return self._error(f"{repository} has no such revision", "write a branch, tag or commit, or leave it out")
        if is_caused_by(error, library.errors.GatedRepoError):
            hint = f"request access at {library.constants.ENDPOINT}/datasets/{repository}, then {TOKEN_HINT}"
            return self._error("this dataset is gated", hint)
        if (denial := hub_requests.denial(error)) is not None:
            return self._error(*denial)
        if hub_requests.refusal_status(error) is not None or isinstance(error, library.errors.HFValidationError):
            hint = f"check the spelling; for a private one {TOKEN_HINT}"
            return self._error(f"{no_path}no such dataset on the Hugging Face Hub", hint)
        spelling = "check the path, or " if no_path else ""
        if library.constants.HF_HUB_OFFLINE:
            problem = f"{no_path}the dataset is not in the cache while offline mode is on"
            return self._error(problem, f"{spelling}unset HF_HUB_OFFLINE to download it", Unreachable)
        problem = f"{no_path}the Hugging Face Hub cannot be reached ({summary(error)})"
        return self._error(problem, f"{spelling}check the connection and try again", Outage)

    def _failure(self, error: BaseException) -> UserError:
        library = hub_requests.library()
        if hub_requests.denial(error) is not None or is_caused_by(error, library.errors.GatedRepoError):
            return self.refusal(error)
        if is_caused_by(error, ConnectionError, TimeoutError, library.errors.HTTPError):
            return self._error(f"the download has failed ({summary(error)})", "check the connection and try again")
        if isinstance(error, OSError) and error.errno is not None and not isinstance(error, FileNotFoundError):
            return self._error(f"it cannot be stored ({summary(error)})", "free some space for Shoal's cache")
        hint = "download its files, and name those"
        return self._error(f"the datasets library cannot read it ({summary(error)})", hint)


def _columns(stream: Any) -> Columns:
    return Columns(classes=tables.class_names(stream), images=tables.image_columns(stream))


def _read_image(path: str) -> bytes:
    """A stranger's dataset must not select this machine's files, which a hosted run would send to its members."""
    if not path.rpartition("::")[2].startswith("hf://"):
        raise ValueError("has an image that is not on the Hub")
    return conversion.read_file(path)


@contextmanager
def _abortable_reads() -> Iterator[None]:
    """An error in this context ends the reads of Arrow's threads, which would otherwise block the process's exit."""
    file_class = hub_requests.library().HfFileSystemFile
    read = file_class.read
    aborted = threading.Event()
    has_read = threading.Event()
    reading = threading.Lock()

    def read_until_aborted(file: Any, length: int = -1) -> bytes:
        has_read.set()
        cancellation.watch(aborted)
        with reading:
            cancellation.check()
            return cancellation.detached(partial(read, file, length))

    file_class.read = lambda file, length=-1: copy_context().run(read_until_aborted, file, length)
    try:
        yield
    except BaseException:
        aborted.set()
        with reading:  # the present read has ended
            pass
        if has_read.is_set():
            time.sleep(_UNWINDING_S)
        raise
    finally:
        file_class.read = read


@contextmanager
def _quiet(datasets: Any) -> Iterator[None]:
    """Without the log and the bars of `datasets`, and with `_SETTINGS`."""
    with ExitStack() as stack:
        logger = logging.getLogger("datasets")
        stack.callback(logger.setLevel, logger.level)
        logger.setLevel(logging.CRITICAL)
        if datasets.is_progress_bar_enabled() and datasets.config.HF_DATASETS_DISABLE_PROGRESS_BARS is None:
            stack.callback(datasets.enable_progress_bars)
            datasets.disable_progress_bars()
        for name, value in _SETTINGS.items():
            stack.callback(setattr, datasets.config, name, getattr(datasets.config, name))
            setattr(datasets.config, name, value)
        yield
