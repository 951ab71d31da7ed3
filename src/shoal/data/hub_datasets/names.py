"""The name of a dataset on the Hub, as a user types it, and the place of its copy in the cache.

    OWNER/NAME[@REVISION][:CONFIGURATION][:SPLIT][:COUNT or :START-STOP]

The path of a copy holds all of that with the commit, so a job's ``data.files`` records where its data came from.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path
from urllib.parse import quote, unquote

from shoal.errors import UserError
from shoal.utils.cache import cache_folder

SYNTAX = "OWNER/NAME[@REVISION][:CONFIGURATION][:SPLIT][:COUNT]"
_FOLDER = "hub-datasets"
_REPOSITORY = re.compile(r"\w[\w.-]*/\w[\w.-]*", re.ASCII)
_FILE_SUFFIX = re.compile(r"\.[A-Za-z][A-Za-z0-9]{0,7}$")
_ROWS = re.compile(r"(?:([0-9]{1,15})-)?([0-9]{1,15})")
_PINNED = re.compile(
    rf"(?P<repository>{_REPOSITORY.pattern})@(?P<commit>[0-9a-f]{{40}}):(?P<configuration>[^:]+):(?P<split>[^:]+)"
    r"(?::(?:(?P<start>[0-9]{1,15})-)?(?P<stop>[0-9]{1,15}))?",
    re.ASCII,
)
_COPY = re.compile(
    rf"/{_FOLDER}/(?P<repository>[^/]+/[^/]+)/(?P<commit>[0-9a-f]{{40}})/(?P<configuration>[^/]+)"
    r"/(?P<split>[^/-]+?)(?:-(?P<start>[0-9]+)-(?P<stop>[0-9]+))?(?:-by-(?P<fields>[^/]+?))?"
    r"(?P<ending>(?:@[0-9])?)(?:\.jsonl)?$"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class DatasetName:
    """What a user has typed as `text`.

    Args:
        revision: a branch, tag or commit; None: the default branch.
        words: a configuration, a split, both or neither. Only the dataset tells which a single word is.
        rows: the records to take; None: all.
    """

    text: str
    repository: str
    revision: str | None
    words: tuple[str, ...]
    rows: range | None

    @property
    def may_be_a_path(self) -> bool:
        return self.text == self.repository

    @property
    def short(self) -> str:
        """The name of the repository without its owner."""
        return self.repository.partition("/")[2]

    def with_words(self, *words: str) -> str:
        """The name of another configuration or split of the same revision."""
        return ":".join([self.repository if self.revision is None else f"{self.repository}@{self.revision}", *words])


@dataclass(frozen=True, slots=True, kw_only=True)
class PinnedDataset:
    """Records that never change. As a string it is a name that selects exactly them.

    Args:
        fields: the image and its class, if the user has selected them.
        ending: of its copy's name. A stored job may have another, under which its run keeps its copy.
    """

    repository: str
    commit: str
    configuration: str
    split: str
    rows: range | None = None
    fields: tuple[str, ...] = ()
    ending: str = field(default="@2", compare=False)

    def __str__(self) -> str:
        name = f"{self.repository}@{self.commit}:{self.configuration}:{self.split}"
        if self.rows is None:
            return name
        return f"{name}:{self.rows.start}-{self.rows.stop}" if self.rows.start else f"{name}:{self.rows.stop}"

    @property
    def stem(self) -> Path:
        """The path of its copy, without a suffix."""
        name = file_name(self.split)
        if self.rows is not None:
            name += f"-{self.rows.start}-{self.rows.stop}"
        if self.fields:
            name += f"-by-{'+'.join(map(file_name, self.fields))}"
        return folder_of(self.repository) / self.commit / file_name(self.configuration) / f"{name}{self.ending}"


def folder_of(repository: str) -> Path:
    """The folder in the cache with all copies from `repository`."""
    return cache_folder() / _FOLDER / repository


def file_name(name: str) -> str:
    """A name from the Hub as that of a file, which stays in its folder."""
    return re.sub(r"^\.", "%2E", quote(name, safe=""))


def origins_of(paths: Iterable[str]) -> list[PinnedDataset]:
    """The datasets whose copies or `pinned` names are among `paths`, even if the cache has been cleared since."""
    return [dataset for dataset in map(_origin_of, paths) if dataset is not None]


def pinned(text: str) -> PinnedDataset | None:
    """The dataset, if `text` names it with its commit, configuration and split, as a job does to read it on the Hub."""
    if (match := _PINNED.fullmatch(text)) is None:
        return None
    return PinnedDataset(
        repository=match["repository"],
        commit=match["commit"],
        configuration=match["configuration"],
        split=match["split"],
        rows=None if match["stop"] is None else range(int(match["start"] or 0), int(match["stop"])),
    )


def _origin_of(path: str) -> PinnedDataset | None:
    if (match := _COPY.search(path.replace("\\", "/"))) is None:
        return pinned(path)
    return PinnedDataset(
        repository=match["repository"],
        commit=match["commit"],
        configuration=unquote(match["configuration"]),
        split=unquote(match["split"]),
        rows=None if match["stop"] is None else range(int(match["start"]), int(match["stop"])),
        fields=() if match["fields"] is None else tuple(map(unquote, match["fields"].split("+"))),
        ending=match["ending"],
    )


def parse(text: str, *, key: str = "DATA") -> DatasetName | None:
    """None if `text` is a local path, or probably a misspelt one: it has a file's suffix, or its first folder exists.

    Raises:
        UserError: it is meant as a dataset's name, and malformed.
    """
    head, *words = text.split(":")
    repository, has_revision, revision = head.partition("@")
    if not _REPOSITORY.fullmatch(repository) or os.path.lexists(text) or "*" in text:
        return None
    owner = repository.partition("/")[0]
    if not words and (os.path.isdir(owner) or (_FILE_SUFFIX.search(repository) and not has_revision)):
        return None
    if os.path.lexists(repository):
        hint = f"name {repository} alone, or some of its files"
        raise UserError("a local path has no revision, configuration or split", key=key, value=text, hint=hint)
    rows = None
    if words and (match := _ROWS.fullmatch(words[-1])):
        rows = range(int(match[1] or 0), int(match[2]))
        words.pop()
    has_stray_marks = any(mark in word for word in words for mark in "[]@")
    if len(words) > 2 or "" in words or has_stray_marks or (has_revision and not revision) or rows == range(0):
        hint = f"write {SYNTAX}; {repository}:train:1000 has the first 1,000 records, and :1000-1200 the next 200"
        raise UserError("not the name of a dataset", key=key, value=text, hint=hint)
    return DatasetName(text=text, repository=repository, revision=revision or None, words=tuple(words), rows=rows)
