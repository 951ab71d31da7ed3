"""Sorts the files that a user has named as DATA into images, records and plain text."""

from __future__ import annotations

import glob
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from shoal.data import compressed, documents, formats, ignored_folders
from shoal.data.file_kinds import is_auxiliary, is_settings
from shoal.data.splits import find_files, search
from shoal.data.tasks.image_folders import FORMATS as IMAGE_FORMATS

INSPECTED = 4
"""Files of each suffix whose beginning is read, to tell text from binary data."""
FEW_TEXTS = 2
SMALL_SHARE = 0.02
"""So few texts with at most this share of the records' bytes only accompany them, as a script that has made them."""
_LISTED = 3
"""Files of one suffix that a command names singly."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Contents:
    """The files of DATA, by kind.

    Args:
        tables: files of records.
        texts: without those that only accompany data, such as a README.
        ignored: the folders whose files are in none of the lists, each with the reason.
    """

    paths: Sequence[Path]
    images: Sequence[Path]
    tables: Sequence[Path]
    texts: Sequence[Path]
    ignored: Mapping[Path, str]

    @classmethod
    def of(cls, patterns: Sequence[str]) -> Contents:
        """Patterns are relative to the working folder. Raises a `UserError` if one matches no file."""
        paths, ignored = search(patterns, Path.cwd(), key="DATA", ignoring=True)
        images = [path for path in paths if path.suffix.lower() in IMAGE_FORMATS]
        tables = [path for path in paths if formats.reader(path) and not formats.is_metadata(path)]
        others = [path for path in paths if path.suffix.lower() not in IMAGE_FORMATS and not formats.reader(path)]
        texts = _texts_among([path for path in others if not is_auxiliary(path)])
        if texts:
            tables = [path for path in tables if not is_settings(path)]
        return cls(paths=paths, images=images, tables=tables, texts=texts, ignored=ignored)

    @property
    def text_count(self) -> int:
        """The files that are tried if all is read as plain text."""
        return len(self.paths) - len(self.images)

    @property
    def has_much_text(self) -> bool:
        """Whether the texts might be the data, and not the records."""
        return len(self.texts) > FEW_TEXTS or _size(self.texts) > SMALL_SHARE * _size(self.tables)

    def remark(self, *, left_out: bool) -> str:
        """The end of a sentence that names the ignored folders, and says whether they are `left_out` or read."""
        if not self.ignored:
            return ""
        folders = ignored_folders.describe(self.ignored, Path.cwd())
        return f", without {folders}" if left_out else f", and also those in {folders}; name less to leave them out"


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


def patterns_for(data: Sequence[str], wanted: Sequence[Path]) -> list[str]:
    """Names and globs for the `wanted` files among `data`."""
    patterns = list[str]()
    for name in data:
        inside = sorted({*find_files([name], Path.cwd(), ignoring=True)} & {*wanted})
        for suffix, group in sorted(_by_suffix(inside).items()):
            is_folder = Path(name).expanduser().is_dir()
            if len(group) > _LISTED and suffix and is_folder:
                patterns.append(str(Path(name, "**", f"*{glob.escape(suffix)}")))
            elif len(group) > _LISTED and suffix and name.endswith("*"):
                patterns.append(f"{name}{glob.escape(suffix)}")
            else:
                patterns += map(shown, group)
    return patterns
