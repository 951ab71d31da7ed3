"""Divides files into training and validation files, by ``data.validation`` and by the names of published splits."""

from __future__ import annotations

import glob
import os
import re
import warnings
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from functools import cached_property, lru_cache
from pathlib import Path

from shoal.data import formats, ignored_folders
from shoal.data.accounting import Accounting
from shoal.data.file_kinds import is_auxiliary
from shoal.data.formats import workbook
from shoal.errors import Notice, UserError

SPLIT_NAMES = {
    "train": {"train", "training"},
    "validation": {"validation", "valid", "val", "dev"},
    "test": {"test", "testing", "eval", "evaluation"},
}
"""The words by which the `datasets` library recognises a split in the name of a file or folder."""
_SPARK_BOOKKEEPING = re.compile(
    r"(^|/)_(SUCCESS|temporary|(common_|spark_)?metadata|(started|committed)_(vacuum)?\d+)(/|$)"
)
"""What Spark and Hadoop write beside part files. ``_temporary`` holds the output of unfinished or failed tasks."""


@dataclass(frozen=True, kw_only=True)
class Splits:
    """A job's files. With `validation` files, nothing of `train` is held out. `skipped` gives a reason per file."""

    train: Sequence[Path]
    validation: Sequence[Path] = ()
    skipped: dict[Path, str] = field(default_factory=dict)

    @cached_property
    def root(self) -> Path:
        return Path(os.path.commonpath({path.parent for path in self.files}))

    @cached_property
    def files(self) -> list[Path]:
        return [*self.train, *self.validation, *self.skipped]

    def name(self, path: Path) -> str:
        """A short name for one of the files, which reveals nothing about the folders above them all."""
        return path.relative_to(self.root).as_posix()

    def alias(self, name: str) -> str:
        """A stand-in for a `name`, for token files: these are sent to other machines."""
        return self._aliases[name]

    def unalias(self, alias: str) -> str:
        return self.name(self.files[int(alias.removeprefix("file ")) - 1])

    @cached_property
    def _aliases(self) -> dict[str, str]:
        return {self.name(path): f"file {number}" for number, path in enumerate(self.files, 1)}

    def accounting(self, unit: str = "record") -> Accounting:
        """A new accounting that lists the skipped files."""
        made = Accounting(unit=unit)
        for path, reason in self.skipped.items():
            made.skip(self.name(path), reason)
        return made


def find_splits(
    files: Sequence[str],
    validation: Sequence[str] | None,
    base: Path,
    *,
    held_out: float,
    records: bool = True,
    ignoring: bool = False,
) -> Splits:
    """The files that the patterns of ``data.files`` and ``data.validation`` name.

    Where a folder or glob holds training data, its test split is skipped. Its validation split is held out, unless
    `validation` is given or `held_out` is 0. A file that is named in full is always read.

    Args:
        records: the files hold records. Plain texts have splits only if every file belongs to one, because source code
            has files named ``train.py`` and ``test.py``.
        ignoring: as for `find_files`.

    Warns:
        Notice: folders are ignored.

    Raises:
        UserError: a pattern matches no file, or no file is left for training.
    """
    found, ignored = search(files, base, ignoring=ignoring)
    if ignored:
        text = f"data: left out {ignored_folders.describe(ignored, base)}; name a folder to read it"
        warnings.warn(text, Notice, stacklevel=2)
    held = find_files(validation, base, key="data.validation", ignoring=ignoring) if validation else []
    apart = set(held)
    train = [path for path in found if path not in apart]
    if not train:
        hint = "name other files, or leave it out to hold out a share of data.files"
        raise UserError("it names every file of data.files", key="data.validation", value=validation, hint=hint)
    named = {Path(_resolved(str(base / os.path.expanduser(pattern)))) for pattern in files}
    workbooks = _spare_workbooks(train, named) if records else {}
    train = [path for path in train if path not in workbooks]
    readable = [path for path in train if formats.reader(path) and not formats.is_metadata(path)] if records else train
    root = Path(os.path.commonpath({path.parent for path in found}))
    splits = {path: split_of(path.relative_to(root)) for path in readable}
    if "train" not in splits.values():  # data.jsonl beside test.jsonl, but not beside blood-test.jsonl
        splits = {path: split if _is_only_a_split(path.stem) else None for path, split in splits.items()}
        if not records or None not in splits.values():
            return Splits(train=train, validation=held, skipped=workbooks)
    elif not records and None in splits.values():
        return Splits(train=train, validation=held)
    others = {path: split for path, split in splits.items() if split in ("validation", "test") and path not in named}
    if held_out and not held:
        held = [path for path, split in others.items() if split == "validation"]
    apart = set(held)
    skipped = {path: f"the {split} split" for path, split in others.items() if path not in apart}
    return Splits(train=[path for path in train if path not in others], validation=held, skipped=skipped | workbooks)


def _spare_workbooks(paths: Sequence[Path], named: Collection[Path]) -> dict[Path, str]:
    """The workbooks that lie beside other record files, and are not named in full. Often those were saved from them."""
    workbooks = [path for path in paths if path.suffix.lower() in workbook.SUFFIXES]
    if not workbooks or sum(formats.reader(path) is not None for path in paths) == len(workbooks):
        return {}
    return {path: "a workbook beside other records; name it to read it" for path in workbooks if path not in named}


def find_files(patterns: Sequence[str], base: Path, *, key: str = "data.files", ignoring: bool = False) -> list[Path]:
    """The files that `patterns` name, relative to `base`; ``**`` matches any folders.

    Patterns keep their order, each pattern's files are sorted, and duplicates are removed. An existing file name is
    taken literally, and a folder means all files below it. Files in run folders and Spark's bookkeeping files are
    ignored unless nothing else matches.

    Args:
        ignoring: so are the folders of `shoal.data.ignored_folders`, unless a pattern names them.

    Raises:
        UserError: no patterns, or one that matches no file.
    """
    return search(patterns, base, key=key, ignoring=ignoring)[0]


def search(
    patterns: Sequence[str], base: Path, *, key: str = "data.files", ignoring: bool
) -> tuple[list[Path], dict[Path, str]]:
    """The result of `find_files`, and the folders that `ignoring` has left out, each with the reason."""
    if not patterns:
        raise UserError("no files are named", key=key, hint='write e.g. files = ["texts/**/*.txt"]')
    found: dict[str, str] = {}
    ignored = dict[Path, str]()
    place, left_behind = lru_cache(_real), lru_cache(_is_in_run)  # computed per folder, not per file
    for pattern in patterns:
        wanted = _literal(os.path.expanduser(pattern), base)
        if os.path.isdir(os.path.join(base, os.path.expanduser(pattern))):
            wanted = os.path.join(wanted, "**", "*")
        names = glob.glob(wanted, root_dir=base, recursive=True)
        names = [name for name in names if not _SPARK_BOOKKEEPING.search(name)] or names
        paths = [path for path in (os.path.join(base, name) for name in names) if os.path.isfile(path)]
        if not paths:
            hint = f"paths are relative to {base}"
            raise UserError("no file matches", key=key, value=pattern, hint=hint)
        data = [path for path in paths if not left_behind(os.path.dirname(path))] or paths
        if ignoring:
            data = _outside_ignored_folders(data, _named_folder(pattern, base), ignored)
        for path in sorted(data, key=lambda path: path.split(os.sep)):
            resolved = _resolved(path, place)
            found.setdefault(os.path.realpath(path) if os.path.islink(path) else resolved, resolved)
    files = [Path(path) for path in found.values()]
    if ignored:  # another pattern may name one
        read = {above for folder in {path.parent for path in files} for above in (folder, *folder.parents)}
        ignored = {folder: reason for folder, reason in ignored.items() if folder.resolve() not in read}
    return files, ignored


def _named_folder(pattern: str, base: Path) -> Path:
    """The deepest folder that `pattern` names without a wildcard."""
    path = Path(os.path.abspath(base / os.path.expanduser(pattern)))
    return next(folder for folder in (path, *path.parents) if os.path.isdir(folder))


def _outside_ignored_folders(paths: list[str], root: Path, reasons: dict[Path, str]) -> list[str]:
    """Those of `paths` that no ignored folder holds. The folders are added to `reasons`.

    If no data would remain, it is in a folder that Git ignores.
    """
    folders = {name: Path(os.path.abspath(name)) for name in {*map(os.path.dirname, paths)}}
    for as_git in (True, False):
        ignored = ignored_folders.IgnoredFolders(root, as_git=as_git)
        left_out = {name for name, folder in folders.items() if folder in ignored}
        kept = [path for path in paths if os.path.dirname(path) not in left_out]
        if kept and not (as_git and all(is_auxiliary(Path(path)) for path in kept)):
            reasons.update(ignored.reasons)
            return kept
    return paths


def _real(path: str) -> str:
    return os.path.realpath(path)


def _resolved(path: str, real_folder: Callable[[str], str] = _real) -> str:
    """`path` without links. A link to a file without an extension stays, because only its name tells the format and
    the split: the caches of the Hugging Face Hub and of DVC name files by their hashes."""
    if os.path.islink(path) and os.path.splitext(target := os.path.realpath(path))[1]:
        return target
    folder, name = os.path.split(path)
    return os.path.join(real_folder(folder), name)


def _is_in_run(folder: str) -> bool:
    """Whether `folder` is a run folder or lies inside one."""
    written = ("job.toml", "cluster.toml", "plan.json")
    return any(all((above / name).is_file() for name in written) for above in (Path(folder), *Path(folder).parents))


def _literal(pattern: str, base: Path) -> str:
    """Escape glob characters in those components of `pattern` that exist as files or folders."""
    here, parts = base, list[str]()
    for part in Path(pattern).parts:
        here = here / part
        parts.append(glob.escape(part) if os.path.lexists(here) else part)
    return os.path.join(*parts) if parts else pattern


def _is_only_a_split(stem: str) -> bool:
    words = set(re.split(r"[-._ 0-9]+", stem.casefold())) - {"", "of", "data", "set", "jsonl", "json", "csv"}
    return len(words) == 1 and any(words <= known for known in SPLIT_NAMES.values())


def split_of(path: Path) -> str | None:
    """The split in the file's name, or else in that of the nearest folder."""
    for part in reversed(path.parts):
        words = set(re.split(r"[-._ 0-9]+", part.casefold()))
        if split := next((split for split, known in SPLIT_NAMES.items() if words & known), None):
            return split
    return None
