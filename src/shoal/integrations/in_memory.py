"""Turns the data that a Python program has into files that a job can name."""

from __future__ import annotations

import glob
import os
import tempfile
import warnings
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice
from pathlib import Path
from typing import Any

from shoal.data import conversion
from shoal.data.splits import SPLIT_NAMES
from shoal.data.tables import class_names, image_columns, rows_of
from shoal.errors import Notice, UserError
from shoal.utils import progress
from shoal.utils.files import make_untracked

_LONGEST_PATH = 4096
_FOLDER = "data"


def splits_of(data: Any, validation: Any = None) -> tuple[Any, Any]:
    """The data to train on and the data to evaluate on, which may be None.

    Of a ``DatasetDict`` these are its training split and, unless `validation` is given, its validation split. A test
    split is used only if the caller gives it as `validation`, which a `Notice` says.
    """
    if not isinstance(data, Mapping):
        return data, validation
    names = {split: name for split, known in SPLIT_NAMES.items() for name in sorted(known) if name in data}
    if "train" not in names:
        hint = 'give a path, a list of dicts, or splits of which one is "train"'
        raise UserError("neither paths nor records", key="data", hint=hint)
    if validation is None and "validation" in names:
        validation = data[names["validation"]]
    if validation is None and "test" in names:
        problem = f'data: the split "{names["test"]}" is not used, and a share of the training split is held out'
        warnings.warn(f'{problem}; to evaluate on it, pass validation=data["{names["test"]}"]', Notice, stacklevel=3)
    return data[names["train"]], validation


def paths_of(data: Any, runs: Path) -> list[str]:
    """The paths that `data` names, or that of a file or folder in `runs` with its records, named after their content.

    Raises:
        UserError: it is neither, or its records cannot be stored.
    """
    if isinstance(data, str | os.PathLike):
        return [os.fspath(data)]
    if not isinstance(data, Iterable) and not hasattr(data, "__getitem__"):
        raise _neither()
    rest = iter(rows_of(data))
    first = list(islice(rest, 1))
    if not first:
        raise _neither()
    items: Iterable[Any] = chain(first, rest)
    if isinstance(first[0], str | os.PathLike):
        items = list(items)
        if not all(isinstance(item, str | os.PathLike) for item in items):
            raise _neither()
        if not _are_texts(items):
            return [os.fspath(item) for item in items]
        items = [{"text": item} for item in items]
    return [str(_write(_records(items), runs / _FOLDER, source=data))]


def _neither() -> UserError:
    return UserError("neither paths nor records", key="data", hint="give a path, or a list of dicts")


def _records(items: Iterable[Any]) -> Iterator[conversion.Record]:
    for item in progress.counted(items, "writing records"):
        if not isinstance(item, list | Mapping):
            raise _neither()
        yield {"messages": item} if isinstance(item, list) else item


def _write(records: Iterable[conversion.Record], folder: Path, *, source: Any) -> Path:
    try:
        make_untracked(folder)
        with tempfile.TemporaryDirectory(prefix=".", dir=folder) as aside:
            converted = conversion.convert(
                records, Path(aside), key="data", classes=class_names(source), images=image_columns(source)
            )
            name = f"{'records' if converted.images is None else 'images'}-{converted.digest[:8]}"
            return converted.move_to(folder / name)
    except OSError as error:
        raise UserError(f"it cannot be copied to {folder} ({error})", key="data") from error
    except RecursionError:
        raise UserError("a record contains itself, or is nested too deeply", key="data") from None


def _are_texts(items: Sequence[Any]) -> bool:
    """Whether strings are the data itself: none names a file, and some cannot be a misspelt name."""
    if not all(isinstance(item, str) for item in items) or any(map(_names_a_file, items)):
        return False
    return any(" " in item or "\n" in item or not item.isascii() for item in items)


def _names_a_file(text: str) -> bool:
    if len(text) > _LONGEST_PATH or "\0" in text or text.strip(". /*") == "":
        return False
    pattern = os.path.expanduser(text)
    return os.path.exists(pattern) or ("*" in text and next(glob.iglob(pattern), None) is not None)
