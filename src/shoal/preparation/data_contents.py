"""Sorts the files that a user has named as DATA into images, records and plain text."""

from __future__ import annotations

import glob
import re
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from shoal.data import compressed, documents, formats
from shoal.data.accounting import is_empty
from shoal.data.file_kinds import is_auxiliary, is_settings
from shoal.data.listing import IsData, Listing, is_content, is_table, list_files
from shoal.data.records import Forms
from shoal.data.splits import FEW_TEXTS, SMALL_SHARE, are_records, find_files
from shoal.data.tasks import fields
from shoal.data.tasks.fields import Records
from shoal.data.tasks.image_folders import FORMATS as IMAGE_FORMATS
from shoal.errors import UserError
from shoal.job import Job

COMPARED_FILES = 16
"""Files whose fields are compared. Files whose names differ only in numbers count as one."""
INSPECTED = 4
"""Files of each suffix whose beginning is read, to tell text from binary data."""
_LISTED = 3
"""Files of one suffix that a command names singly."""

Choices = dict[str, tuple[Any, str]]
"""Key of the job → its value and the reason."""
Command = Callable[[Sequence[str]], str]
"""The user's command with other data."""


@dataclass(frozen=True, slots=True)
class SampledFile:
    """A file of records, with the first of them."""

    path: Path
    records: Records

    @property
    def name(self) -> str:
        return shown(self.path)

    @property
    def filled(self) -> list[str]:
        """The fields that hold something."""
        return [*dict.fromkeys(key for record in self.records for key in record if not is_empty(record[key]))]


@dataclass(frozen=True, slots=True, kw_only=True)
class Contents:
    """The files of DATA, by kind.

    Args:
        tables: files of records.
        texts: without those that only accompany data, such as a README.
        listing: it also has what was left out.
    """

    paths: Sequence[Path]
    images: Sequence[Path]
    tables: Sequence[Path]
    texts: Sequence[Path]
    listing: Listing

    @classmethod
    def of(cls, patterns: Sequence[str], *, is_data: IsData = is_content) -> Contents:
        """Patterns are relative to the working folder. Raises a `UserError` if one matches no file."""
        listing = list_files(patterns, Path.cwd(), key="DATA", is_data=is_data)
        paths = listing.files
        images = [path for path in paths if path.suffix.lower() in IMAGE_FORMATS]
        tables = [path for path in paths if formats.reader(path) and not formats.is_metadata(path)]
        others = [path for path in paths if path.suffix.lower() not in IMAGE_FORMATS and not formats.reader(path)]
        texts = _texts_among([path for path in others if not is_auxiliary(path)])
        if texts:
            tables = [path for path in tables if not is_settings(path)]
        return cls(paths=paths, images=images, tables=tables, texts=texts, listing=listing)

    @property
    def text_count(self) -> int:
        """The files that are tried if all is read as plain text."""
        return len(self.paths) - len(self.images)

    @property
    def has_only_images(self) -> bool:
        return bool(self.images) and not self.tables and not self.texts

    @property
    def table_bytes(self) -> int:
        return _size(self.tables)

    def holds_records(self, job: Job, data: Sequence[str], command: Command) -> bool:
        """Whether the records are to be learned, and not the plain text. `data` is as the user has typed it.

        Raises:
            UserError: either may be meant.
        """
        if not self.tables:
            self._check_ignored_tables(job, command)
            return False
        if not self.texts or job.data.fields is not None or are_records(self.paths):
            return True
        self._refuse_both(self.tables, job, data, command)
        return False

    def _check_ignored_tables(self, job: Job, command: Command) -> None:
        """Refuse a script or two beside far larger records that are left out. These may be the data, or private."""
        if self.listing.omitted and 0 < len(self.texts) <= FEW_TEXTS:
            data = [*self.listing.inputs]
            tables = [*filter(is_table, find_files(data, Path.cwd(), is_data=is_table))]
            if _size(self.texts) <= SMALL_SHARE * _size(tables):
                self._refuse_both(tables, job, data, command)

    def _refuse_both(self, tables: Sequence[Path], job: Job, data: Sequence[str], command: Command) -> None:
        """Raise a `UserError` with a command for the records and one for the texts, if `tables` have samples."""
        usable = [file for file in sample_record_files(tables, job) if _has_samples(file)]
        if not usable:
            return
        problem = f"it has records, such as {usable[0].name}, and plain text, such as {shown(self.texts[0])}"
        readings = {
            "learn the records": command(_patterns_for(data, tables, is_table)),
            "learn the text": command(_patterns_for(data, self.texts, is_content)),
        }
        raise ambiguous(problem, readings)


def ambiguous(problem: str, readings: Mapping[str, str], *, key: str = "DATA") -> UserError:
    """The error that lists a command for each purpose in `readings`."""
    hint = "; ".join(f"to {purpose}, type `{command}`" for purpose, command in readings.items())
    return UserError(problem, key=key, hint=hint)


def sample_record_files(paths: Sequence[Path], job: Job) -> list[SampledFile]:
    """Open a few record files of different kinds, and read the first records of each. Empty ones are left out."""
    unlike = dict[str, Path]()
    for path in paths:
        if formats.reader(path) and not formats.is_metadata(path):
            unlike.setdefault(re.sub(r"\d+", "", path.name), path)
    compared = [*unlike.values()][:COMPARED_FILES]
    files = [SampledFile(path, fields.first_records_in([path], job.data.encoding)) for path in compared]
    return [file for file in files if file.records]


def _has_samples(file: SampledFile) -> bool:
    """Whether the file is a dataset, as opposed to the settings of a program."""
    if fields.has_labels(file.records, None, encoder=True) or fields.has_preferences(file.records, None):
        return True
    try:
        forms = Forms(file.records, file.name)
        return len(file.records) > 1 and any(map(forms.fitting, file.records))
    except UserError:
        return False


def _size(paths: Sequence[Path]) -> int:
    return sum(path.stat().st_size for path in paths)


def _suffix(path: Path) -> str:
    """``.txt.gz`` for ``a.txt.gz``."""
    return path.name.removeprefix(compressed.plain_name(path).stem)


def _by_suffix(paths: Sequence[Path]) -> dict[str, list[Path]]:
    groups = defaultdict[str, list[Path]](list)
    for path in paths:
        groups[_suffix(path)].append(path)
    return groups


def _texts_among(paths: Sequence[Path]) -> list[Path]:
    """The files whose suffix has text, in a few of them."""
    suffixes = set[str]()
    for suffix, group in _by_suffix(paths).items():
        if any(map(documents.looks_like_text, group[:: -(-len(group) // INSPECTED)])):
            suffixes.add(suffix)
    return [path for path in paths if _suffix(path) in suffixes]


def shown(path: Path) -> str:
    """`path` as the user would type it."""
    here = Path.cwd()
    return str(path.relative_to(here) if path.is_relative_to(here) else path)


def _patterns_for(data: Sequence[str], wanted: Sequence[Path], is_data: IsData) -> list[str]:
    """Names and globs for the `wanted` files among `data`."""
    patterns = list[str]()
    for name in data:
        inside = sorted({*find_files([name], Path.cwd(), is_data=is_data)} & {*wanted})
        for suffix, group in sorted(_by_suffix(inside).items()):
            is_folder = Path(name).expanduser().is_dir()
            if len(group) > _LISTED and suffix and is_folder:
                patterns.append(str(Path(name, "**", f"*{glob.escape(suffix)}")))
            elif len(group) > _LISTED and suffix and name.endswith("*"):
                patterns.append(f"{name}{glob.escape(suffix)}")
            else:
                patterns += map(shown, group)
    return patterns
