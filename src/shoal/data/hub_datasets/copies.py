"""Finds or makes the local copy of a dataset on the Hub. A copy at a known commit needs no network.

hub-datasets/OWNER/NAME/
  revisions/REVISION               the commit that a branch or tag had when it was last used
  COMMIT/configurations.json
  COMMIT/CONFIGURATION/splits.json
  COMMIT/CONFIGURATION/listings/   see `shoal.data.hub_datasets.listings`
  COMMIT/CONFIGURATION/SPLIT…      see `shoal.data.conversion`
"""

from __future__ import annotations

import re
import tempfile
import warnings
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

from shoal.data import conversion
from shoal.data.hub_datasets.listings import Listing, listing_of, remembered
from shoal.data.hub_datasets.names import DatasetName, PinnedDataset, file_name, folder_of, pinned
from shoal.data.hub_datasets.source import Columns, DatasetSource, Unreachable
from shoal.data.splits import SPLIT_NAMES
from shoal.errors import Notice, UserError
from shoal.hub import hub_requests
from shoal.utils.files import write_whole
from shoal.utils.text import printable

LISTED = 30
"""The most configurations or splits that an error lists."""
_COMMIT = re.compile(r"[0-9a-f]{40}")
_SHORT_COMMIT = re.compile(r"[0-9a-f]{7,40}")


@dataclass(frozen=True, slots=True, kw_only=True)
class Selection:
    """The `dataset` that a name selects.

    Args:
        classes: by field, the names of the classes in the dataset's order.
        images: the fields that hold images.
        held_out: a name for the dataset's validation or test split, if it has one besides.
    """

    dataset: PinnedDataset
    classes: conversion.ClassNames
    images: Sequence[str]
    held_out: str | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Copy(Selection):
    """The local file or folder of a dataset."""

    path: Path


def fetch(
    name: DatasetName,
    *,
    key: str,
    default_splits: Sequence[str],
    earlier: Iterable[PinnedDataset] = (),
    fields: Sequence[str] | None = None,
) -> Copy:
    """The copy of the records that `name` selects, which is downloaded if the cache lacks it.

    Args:
        key: the argument that has named them, for errors.
        default_splits: keys of `SPLIT_NAMES`, by preference, for a name without a split.
        earlier: datasets that the run has used, by preference. The same repository keeps its commit, and the same
            records keep their copy.
        fields: ``data.fields``, which may select an image and its class.

    Raises:
        UserError: the dataset cannot be had, or `name` selects no single split of it.
    """
    return Fetcher(name, key, earlier).copy(default_splits, fields)


def listing(text: str) -> Listing:
    """The files of the dataset that a job names with its commit. The Hub is asked only if the cache lacks them."""
    dataset = pinned(text)
    assert dataset is not None, f"{text} is not pinned"
    words = (dataset.configuration, dataset.split)
    name = DatasetName(
        text=text, repository=dataset.repository, revision=dataset.commit, words=words, rows=dataset.rows
    )
    return Fetcher(name, "data.files", ()).listing(dataset)


class Fetcher:
    """Takes each fact from the cache, and asks the Hub only for the others. Arguments and errors as for `fetch`."""

    def __init__(self, name: DatasetName, key: str, earlier: Iterable[PinnedDataset]) -> None:
        self._name = name
        self._key = key
        self._source = DatasetSource(name, key)
        self._folder = folder_of(name.repository)
        self._branch = self._folder / "revisions" / file_name(name.revision or "main")
        self._has_access = False
        self._unreachable: Unreachable | None = None
        self._earlier = list(earlier)
        self._commit = _known_commit(name, self._earlier) or self._present_commit()
        self._is_present = self._has_access

    def _present_commit(self) -> str:
        try:
            commit = self._source.commit(self._name.revision, is_patient=not self._branch.exists())
        except Unreachable as error:
            self._unreachable = error
            with suppress(OSError, ValueError):
                if _COMMIT.fullmatch(commit := self._branch.read_text(encoding="utf-8")):
                    return commit
            raise
        self._has_access = True
        return commit

    def _online(self) -> DatasetSource:
        if self._unreachable is not None:
            raise self._unreachable
        if not self._has_access:
            self._source.commit(self._commit)
            self._has_access = True
        return self._source

    def select(self, default_splits: Sequence[str]) -> Selection:
        """The records that the name selects. None of them is downloaded."""
        with self._storing():
            configuration, split = self._configuration()
            splits = self._splits(configuration)
        words = [configuration] if self._name.words[:1] == (configuration,) else []
        split = split or _first_split(splits, default_splits)
        if split is None or split not in splits:
            problem = "name one of its splits" if split is None else "it has no such split"
            raise self._choice(problem, "splits", splits, words)
        dataset = PinnedDataset(
            repository=self._name.repository,
            commit=self._commit,
            configuration=configuration,
            split=split,
            rows=self._name.rows,
        )
        other = _first_split([each for each in splits if each != split], ("validation", "test"))
        held_out = None if other is None else self._name.with_words(*words, other)
        return Selection(dataset=dataset, **splits[split], held_out=held_out)

    def copy(self, default_splits: Sequence[str], fields: Sequence[str] | None) -> Copy:
        selection = self.select(default_splits)
        selects_image = any(field in selection.images for field in fields or ())
        wanted = replace(selection.dataset, fields=tuple(fields or ()) if selects_image else ())
        dataset = next((each for each in self._earlier if each == wanted), wanted)
        with self._storing():
            path = conversion.find(dataset.stem) or self._download(dataset)
        self.record_use()
        classes = {field: names for field, names in selection.classes.items() if field in (dataset.fields or [field])}
        return Copy(dataset=dataset, path=path, classes=classes, images=selection.images, held_out=selection.held_out)

    def has_copy(self, dataset: PinnedDataset) -> bool:
        return conversion.find(dataset.stem) is not None

    def listing(self, dataset: PinnedDataset) -> Listing:
        """The files of a dataset that `select` has returned."""
        with self._storing():
            return listing_of(dataset, lambda: self._online().files(dataset))

    def record_use(self) -> None:
        """Keep the branch's commit for runs without the Hub, or say that this is such a run."""
        if self._is_present:
            with self._storing():
                self._branch.parent.mkdir(exist_ok=True)
                write_whole(self._branch, self._commit)
        elif self._unreachable is not None and not hub_requests.library().constants.HF_HUB_OFFLINE:
            text = f"cannot check the Hub for changes to {self._name.repository}: using the cached copy"
            warnings.warn(text, Notice, stacklevel=4)

    @contextmanager
    def _storing(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            problem = f"it cannot be stored ({hub_requests.summary(error)})"
            hint = "free some space for Shoal's cache, or make it writable"
            raise UserError(problem, key=self._key, value=self._name.text, hint=hint) from error

    def _configuration(self) -> tuple[str, str | None]:
        """The configuration, and the split if the name has one."""
        file = self._folder / self._commit / "configurations.json"
        names, default = remembered(file, lambda: self._online().configurations(self._commit))
        match self._name.words:
            case [configuration] if configuration in names:
                return configuration, None
            case [configuration, split] if configuration in names:
                return configuration, split
            case [] if default is not None:
                return default, None
            case [split] if default is not None and (len(names) == 1 or split in self._splits(default)):
                return default, split
            case []:
                raise self._choice("name one of its configurations", "configurations", names, ())
        raise self._choice("it has no such configuration", "configurations", names, ())

    def _splits(self, configuration: str) -> dict[str, Columns]:
        file = self._folder / self._commit / file_name(configuration) / "splits.json"
        return remembered(file, lambda: self._online().splits(self._commit, configuration))

    def _choice(self, problem: str, kind: str, choices: Collection[str], words: Sequence[str]) -> UserError:
        names = [printable(choice) for choice in choices]
        listed = ", ".join(names[:LISTED]) + f" and {len(names) - LISTED:,} more" * (len(names) > LISTED)
        hint = f"its {kind} are {listed}: write e.g. {self._name.with_words(*words, *names[:1])}"
        return UserError(problem, key=self._key, value=self._name.text, hint=hint)

    def _download(self, dataset: PinnedDataset) -> Path:
        source = self._online()
        with tempfile.TemporaryDirectory(prefix=".", dir=dataset.stem.parent, ignore_cleanup_errors=True) as aside:
            return source.copy(dataset, Path(aside)).move_to(dataset.stem)


def _known_commit(name: DatasetName, earlier: Iterable[PinnedDataset]) -> str | None:
    """The commit that `name` states, or else that of the earlier dataset which is most like it."""
    revision = name.revision or ""
    if _COMMIT.fullmatch(revision):
        return revision
    prefix = revision if _SHORT_COMMIT.fullmatch(revision) else ""
    same = [each for each in earlier if each.repository == name.repository and each.commit.startswith(prefix)]
    alike = [each for each in same if {*name.words} <= {each.configuration, each.split} and each.rows == name.rows]
    return next((each.commit for each in (*alike, *same)), None)


def _first_split(splits: Collection[str], kinds: Sequence[str]) -> str | None:
    return next((split for kind in kinds for split in splits if split.casefold() in SPLIT_NAMES[kind]), None)
