"""Divides files into training and validation files, by ``data.validation`` and by the names of published splits."""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from itertools import islice
from pathlib import Path

from shoal.data import documents, formats
from shoal.data.accounting import Accounting, escaped
from shoal.data.decoding import BYTES
from shoal.data.file_kinds import is_auxiliary
from shoal.data.formats import workbook
from shoal.data.listing import IsData, Listing, is_content, is_table, list_files
from shoal.data.token_arrays import arrays_among, is_index, is_token_array
from shoal.errors import UserError

SPLIT_NAMES = {
    "train": {"train", "training"},
    "validation": {"validation", "valid", "val", "dev"},
    "test": {"test", "testing", "eval", "evaluation"},
}
"""The words by which the `datasets` library recognises a split in the name of a file or folder."""
LEAST_REPRESENTED = 0.9
"""The share of the training bytes to which a validation split must belong, if it is to be the held-out data."""
FEW_TEXTS = 2
SMALL_SHARE = 0.02
"""So few texts with at most this share of the records' bytes only accompany them, as a script that has made them."""


@dataclass(frozen=True, kw_only=True)
class Splits:
    """A job's files. With `validation` files, nothing of `train` is held out.

    Args:
        skipped: the reason for each file.
        inputs: the files of each entry of ``data.files``.
        records: they were chosen as files of records.
    """

    train: Sequence[Path]
    validation: Sequence[Path] = ()
    skipped: dict[Path, str] = field(default_factory=dict)
    inputs: Mapping[str, Sequence[Path]] = field(default_factory=dict, compare=False)
    records: bool = False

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

    def small_inputs(self, share: float) -> set[str]:
        """The files of those entries of ``data.files`` that would fit into a held-out `share`, and not be learned."""
        sizes = {path: path.stat().st_size for path in self.train}
        room = share * sum(sizes.values())
        small = [paths for paths in self.inputs.values() if sum(sizes.get(path, 0) for path in paths) <= room]
        return {str(path) for paths in small for path in paths}

    def check_inputs(self, is_read: IsData, kind: str) -> None:
        """Refuse an entry of ``data.files`` that would add nothing, while others have files of the `kind` that is read.

        A shell expands ``*`` to many entries, so one may be empty, or only accompany the data.
        """
        for pattern, paths in self.inputs.items():
            contents = [path for path in paths if not is_auxiliary(path) and not formats.is_metadata(path)]
            if any(map(is_read, contents)) or not (unread := next(filter(os.path.getsize, contents), None)):
                continue
            if other := next(filter(is_read, self.train), None):
                problem = escaped(f"{unread.name} would be left out, because it is not {kind} like {other.name}")
                raise UserError(problem, key="data.files", value=pattern, hint="convert it, or do not name it")

    def check_texts(self, encoding: str | None) -> None:
        """`check_inputs` for a corpus of plain text."""
        if encoding != BYTES:
            self.check_inputs(lambda path: not is_index(path) and documents.looks_like_text(path), "text")

    def check_arrays(self) -> None:
        """`check_inputs` for a corpus of ready tokens."""
        self.check_inputs(lambda path: is_token_array(path) or is_index(path), "an array of tokens")


def find_splits(
    files: Sequence[str], validation: Sequence[str] | None, base: Path, *, held_out: float, records: bool | None = True
) -> Splits:
    """The files that the patterns of ``data.files`` and ``data.validation`` name; see `shoal.data.listing`.

    Where a folder or glob holds training data, its other splits are skipped. Its validation split is held out if it
    `represents` the data, unless `validation` is given or `held_out` is 0. A file that is named in full is always read.

    Args:
        records: the files hold records; None leaves that to `are_records`. Plain texts have splits only if every
            file belongs to one, because source code has files named ``train.py`` and ``test.py``.

    Warns:
        Notice: files or folders are left out.

    Raises:
        UserError: a pattern matches no file or no records, or no file is left for training.
    """
    is_data = is_table if records else is_content
    listing = list_files(files, base, is_data=is_data)
    given = list_files(validation, base, key="data.validation", is_data=is_data) if validation else Listing()
    Listing({"": listing.files + given.files}, listing.omitted | given.omitted).warn(base)
    apart = {*given.files}
    train = [path for path in listing.files if path not in apart]
    if not train:
        hint = "name other files, or leave it out to hold out a share of data.files"
        raise UserError("it names every file of data.files", key="data.validation", value=validation, hint=hint)
    if records is None:
        records = all(map(formats.reader, train)) or are_records(listing.files)
    named = {listing.inputs[name][0] for name in files if os.path.isfile(base / os.path.expanduser(name))}
    workbooks = _spare_workbooks(train, named) if records else {}
    train = [path for path in train if path not in workbooks]
    root = Path(os.path.commonpath({path.parent for path in listing.files}))
    others = {path: split for path, split in _other_splits(train, root, records=records).items() if path not in named}
    train = [path for path in train if path not in others]
    held = [path for path, split in others.items() if split == "validation"]
    if validation or not held_out or not represents(held, [*filter(is_data, train)]):
        held = given.files
    apart = {*held}
    skipped = {path: f"the {split} split" for path, split in others.items() if path not in apart}
    inputs = {pattern: paths for pattern, paths in listing.inputs.items() if not apart.issuperset(paths)}
    splits = Splits(train=train, validation=held, skipped=skipped | workbooks, inputs=inputs, records=records)
    if records:
        splits.check_inputs(lambda path: formats.reader(path) is not None, "a file of records")
    return splits


def are_records(paths: Sequence[Path]) -> bool:
    """Whether the records among these files are clearly the data, and neither plain texts nor arrays of tokens."""
    tables = [path for path in paths if formats.reader(path) and not formats.is_metadata(path)]
    if not tables or arrays_among(paths):
        return False
    others = (path for path in paths if is_content(path) and not formats.reader(path))
    texts = [*islice(filter(documents.looks_like_text, others), FEW_TEXTS + 1)]
    table_bytes = sum(map(os.path.getsize, filter(is_table, tables)))
    return len(texts) <= FEW_TEXTS and sum(map(os.path.getsize, texts)) <= SMALL_SHARE * table_bytes


def find_files(patterns: Sequence[str], base: Path, *, is_data: IsData = is_content) -> list[Path]:
    """The files of `shoal.data.listing.list_files`, each once."""
    return list_files(patterns, base, is_data=is_data).files


def _other_splits(paths: Sequence[Path], root: Path, *, records: bool) -> dict[Path, str]:
    """The files of validation and test splits, if `paths` also has training data."""
    readable = [path for path in paths if formats.reader(path) and not formats.is_metadata(path)] if records else paths
    splits = {path: split_of(path.relative_to(root)) for path in readable}
    if "train" not in splits.values():  # data.jsonl beside test.jsonl, but not beside blood-test.jsonl
        splits = {path: split if _is_only_a_split(path.stem) else None for path, split in splits.items()}
        if not records or None not in splits.values():
            return {}
    elif not records and None in splits.values():
        return {}
    return {path: split for path, split in splits.items() if split in ("validation", "test")}


def represents(validation: Sequence[Path], train: Sequence[Path]) -> bool:
    """Whether nearly all training bytes belong to the same datasets as these files of validation splits.

    A dataset's paths agree up to the split's name. If it has a training split, its other files do not count.
    """
    if not validation:
        return False
    root = os.path.commonpath({path.parent for path in (*validation, *train)})
    names = {path: path.relative_to(root).as_posix().casefold() for path in (*validation, *train)}
    words = "|".join(SPLIT_NAMES["validation"])
    last_word = re.compile(f"(.*)(?<![^-._ 0-9/])({words})(?![^-._ 0-9/])", re.DOTALL)
    prefixes = {match[1].rstrip("-._ ") for path in validation if (match := last_word.match(names[path]))}
    covered = set[Path]()
    for prefix in prefixes:
        beside = [path for path in train if names[path].startswith(prefix)]
        covered.update([path for path in beside if split_of(Path(names[path])) == "train"] or beside)
    sizes = {path: path.stat().st_size for path in train}
    return sum(sizes[path] for path in covered) >= LEAST_REPRESENTED * sum(sizes.values())


def _spare_workbooks(paths: Sequence[Path], named: Collection[Path]) -> dict[Path, str]:
    """The workbooks that lie beside other record files, and are not named in full. Often those were saved from them."""
    workbooks = [path for path in paths if path.suffix.lower() in workbook.SUFFIXES]
    if not workbooks or sum(formats.reader(path) is not None for path in paths) == len(workbooks):
        return {}
    return {path: "a workbook beside other records; name it to read it" for path in workbooks if path not in named}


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
