"""Finds or makes the local copy of a dataset on the Hub. A copy at a known commit needs no network.

hub-datasets/OWNER/NAME/
  revisions/REVISION               the commit that a branch or tag had when it was last used
  COMMIT/configurations.json
  COMMIT/CONFIGURATION/splits.json
  COMMIT/CONFIGURATION/SPLIT…      see `shoal.data.conversion`
"""

from __future__ import annotations

import json
import re
import tempfile
import warnings
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from shoal.data import conversion
from shoal.data.hub_datasets.names import DatasetName, PinnedDataset, file_name, folder_of
from shoal.data.hub_datasets.source import Columns, DatasetSource, Unreachable
from shoal.data.splits import SPLIT_NAMES
from shoal.errors import Notice, UserError
from shoal.utils import hub
from shoal.utils.files import write_whole
from shoal.utils.text import printable

LISTED = 30
"""The most configurations or splits that an error lists."""
_COMMIT = re.compile(r"[0-9a-f]{40}")
_SHORT_COMMIT = re.compile(r"[0-9a-f]{7,40}")


@dataclass(frozen=True, slots=True, kw_only=True)
class Copy:
    """The local file or folder of a `dataset`.

    Args:
        classes: by field, the names of the classes in the dataset's order.
        images: the fields that hold images.
        held_out: a name for the dataset's validation or test split, if it has one besides.
    """

    dataset: PinnedDataset
    path: Path
    classes: conversion.ClassNames
    images: Sequence[str]
    held_out: str | None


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
            records keep the version of their copy.
        fields: ``data.fields``, which may select an image and its class.

    Raises:
        UserError: the dataset cannot be had, or `name` selects no single split of it.
    """
    fetcher = _Fetcher(name, key, earlier)
    try:
        return fetcher.copy(default_splits, fields)
    except OSError as error:
        hint = "free some space for Shoal's cache, or make it writable"
        raise UserError(f"it cannot be stored ({hub.summary(error)})", key=key, value=name.text, hint=hint) from error


class _Fetcher:
    """Takes each fact from the cache, and asks the Hub only for the others."""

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

    def _present_commit(self) -> str:
        try:
            commit = self._source.commit(self._name.revision)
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

    def copy(self, default_splits: Sequence[str], fields: Sequence[str] | None) -> Copy:
        is_present = self._has_access
        configuration, split = self._configuration()
        words = [configuration] if self._name.words[:1] == (configuration,) else []
        splits = self._splits(configuration)
        split = split or _first_split(splits, default_splits)
        if split is None or split not in splits:
            problem = "name one of its splits" if split is None else "it has no such split"
            raise self._choice(problem, "splits", splits, words)
        columns = splits[split]
        selects_image = any(field in columns["images"] for field in fields or ())
        dataset = PinnedDataset(
            repository=self._name.repository,
            commit=self._commit,
            configuration=configuration,
            split=split,
            rows=self._name.rows,
            fields=tuple(fields or ()) if selects_image else (),
        )
        dataset = self._with_version(dataset)
        path = conversion.find(dataset.stem) or self._download(dataset)
        if is_present:
            self._branch.parent.mkdir(exist_ok=True)
            write_whole(self._branch, self._commit)
        elif self._unreachable is not None and not hub.library().constants.HF_HUB_OFFLINE:
            text = f"cannot check the Hub for changes to {dataset.repository}: using the cached copy"
            warnings.warn(text, Notice, stacklevel=3)
        other = _first_split([each for each in splits if each != split], ("validation", "test"))
        held_out = None if other is None else self._name.with_words(*words, other)
        classes = {field: names for field, names in columns["classes"].items() if field in (dataset.fields or [field])}
        return Copy(dataset=dataset, path=path, classes=classes, images=columns["images"], held_out=held_out)

    def _with_version(self, dataset: PinnedDataset) -> PinnedDataset:
        """A new run takes a copy of version 1 only if it has nothing but images, or if the Hub cannot replace it."""
        for each in self._earlier:
            if replace(each, version=dataset.version) == dataset:
                return each
        first = replace(dataset, version=1)
        if conversion.find(dataset.stem) or (path := conversion.find(first.stem)) is None:
            return dataset
        if path.is_dir() and conversion.texts_beside(path) is None:
            return first
        try:
            self._online()
        except Unreachable:
            text = "may lack images, and have nulls that are not in the dataset; run this again when the Hub answers"
            warnings.warn(f"an earlier version's copy of {dataset.repository} {text}", Notice, stacklevel=4)
            return first
        return dataset

    def _configuration(self) -> tuple[str, str | None]:
        """The configuration, and the split if the name has one."""
        file = self._folder / self._commit / "configurations.json"
        names, default = _remembered(file, lambda: self._online().configurations(self._commit))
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
        return _remembered(file, lambda: self._online().splits(self._commit, configuration))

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


def _remembered(file: Path, ask: Callable[[], Any]) -> Any:
    """The JSON value in `file`, or else the answer of `ask`, which is stored there."""
    with suppress(OSError, ValueError):
        return json.loads(file.read_bytes())
    answer = ask()
    file.parent.mkdir(parents=True, exist_ok=True)
    write_whole(file, json.dumps(answer))
    return answer
