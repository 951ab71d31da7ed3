"""Finds image files and their classes.

A folder holds one subfolder per class, with images at any depth: ``pets/cat/1.jpg``. It may first be divided into
splits: ``pets/train/cat/1.jpg`` and ``pets/val/cat/2.jpg``. A folder without subfolders is itself a class, and a file
that is named directly has the class of its folder. A file `CLASS_NAMES` beside the folders gives them other names.
"""

from __future__ import annotations

import json
import os
import unicodedata
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from shoal.data.accounting import Accounting
from shoal.data.listing import Listing, search
from shoal.data.records.names import words_in
from shoal.data.splits import SPLIT_NAMES
from shoal.errors import UserError

FORMATS = {
    **dict.fromkeys((".jpg", ".jpeg", ".jfif"), "JPEG"),
    **dict.fromkeys((".tif", ".tiff"), "TIFF"),
    **dict.fromkeys((".ppm", ".pgm"), "PPM"),
    **{f".{name}": name.upper() for name in ("png", "webp", "bmp", "gif")},
}
"""File extension → Pillow's name of the format. No other decoder runs, since some start programs."""
CLASS_NAMES = ".shoal-classes.json"
"""Maps the name of a folder to that of its class, in a folder that `shoal.data.conversion` has written."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ImageFile:
    """`name` is its path from the folder that the job names."""

    path: Path
    name: str
    label: str
    validation: bool


def find_images(
    files: Sequence[str], validation: Sequence[str] | None, base: Path, accounting: Accounting, *, validates: bool
) -> list[ImageFile]:
    """The training images and then the validation images. Other files are counted as skipped.

    Args:
        validates: hold out a validation split that `files` has, unless `validation` names another.

    Raises:
        UserError: a pattern matches nothing.
    """
    found: dict[Path, tuple[str, str, str]] = {}
    omitted = dict[Path, str]()
    for key, patterns in (("data.files", files), ("data.validation", validation or ())):
        for root, paths in _listed(patterns, base, omitted, key):
            classes = _class_names(root, key)
            for path, label, split in _classified(root, paths):
                name = path.relative_to(root.parent.parent if path == root else root.parent).as_posix()
                label = classes.get(label) or _as_text(label)
                found[path] = _as_text(name), label, "named" if key == "data.validation" else split
    Listing({"": [*found]}, omitted).warn(base)
    wanted = ("train", "named", *["validation"] * (validates and not validation))
    made = list[ImageFile]()
    for path, (name, label, split) in found.items():
        if not is_image(path):
            accounting.skip(name, "not an image in a supported format")
        elif not label:
            accounting.skip(name, "not in the folder of a class")
        elif split not in wanted:
            accounting.skip(name, f"the {split} split")
        else:
            made.append(ImageFile(path=path, name=name, label=label, validation=split != "train"))
    return sorted(made, key=lambda file: file.validation)


def is_image(path: Path) -> bool:
    return path.suffix.lower() in FORMATS and not _is_hidden(path.name)


def _class_names(root: Path, key: str) -> dict[str, str]:
    file = root / CLASS_NAMES
    if not file.is_file():
        return {}
    try:
        return {folder: str(name) for folder, name in json.loads(file.read_bytes()).items()}
    except (OSError, ValueError, AttributeError) as error:
        hint = f"delete {root}, and name the dataset again"
        raise UserError("it is damaged", file=str(file), key=key, hint=hint) from error


def repeated_subfolders(root: Path) -> tuple[list[str], list[str]] | None:
    """The folders in `root` and their subfolders, if all have the same ones and they are not splits."""
    outer = _subfolders(root)
    if len(outer) < 2 or all(map(_split, outer)):
        return None
    inner = {tuple(_subfolders(root / name)) for name in outer}
    if len(inner) > 1 or len(names := inner.pop()) < 2:
        return None
    return outer, [*names]


def are_splits(folders: Collection[str]) -> bool:
    """Whether these are the names of several splits. "steam train" and "diesel train" are not."""
    splits = {*map(_split, folders)}
    return len(splits) > 1 and "" not in splits


def _subfolders(folder: Path) -> list[str]:
    _, names, _ = next(os.walk(folder), ("", [], []))
    return sorted(name for name in names if not _is_hidden(name))


def _listed(
    patterns: Sequence[str], base: Path, omitted: dict[Path, str], key: str
) -> Iterator[tuple[Path, list[Path]]]:
    """Each file or folder that a pattern matches, with its files. Those of a folder precede its subfolders'."""
    for pattern in patterns:
        matches = defaultdict[Path, list[Path]](list)
        for path, match in search(pattern, base, omitted, key=key, is_data=is_image, with_folders=True).items():
            matches[Path(os.path.abspath(match))].append(Path(os.path.abspath(path)))
        for match in sorted(matches, key=str):
            yield match, sorted(matches[match], key=lambda path: path.parent.parts)


def _classified(root: Path, files: Sequence[Path]) -> Iterator[tuple[Path, str, str]]:
    """Each of the files at or below `root`, with its class (empty if it has none) and its split."""
    if not root.is_dir():
        yield root, root.parent.name, _exact_split(root.parent.parent.name) or "train"
        return
    paths = [(path, _without_repeated_split(path.relative_to(root).parts[:-1])) for path in files]
    shown = {folders for _, folders in paths}
    divided = _is_divided(shown)
    for path, folders in paths:
        split = _split(folders[0]) if divided and folders else "train"
        classes = folders[divided:] if shown != {()} else (root.name,)
        yield path, classes[0] if classes and split else "", split


def _without_repeated_split(folders: tuple[str, ...]) -> tuple[str, ...]:
    """Unpacking an archive of a split often gives ``training_set/training_set/cats``."""
    if len(folders) > 2 and folders[0] == folders[1] and _split(folders[0]):
        return folders[1:]
    return folders


def _is_divided(folders: Collection[tuple[str, ...]]) -> bool:
    """Whether the first folders are splits. A train may be a class, and so may a "steam train" with subfolders."""
    parents = {names[0] for names in folders if len(names) > 1}
    training = {name.casefold() for name in parents if _split(name) == "train"}
    return bool(training & SPLIT_NAMES["train"]) or (bool(training) and all(map(_split, parents)))


def _as_text(name: str) -> str:
    """A file's name may be invalid UTF-8, and macOS stores accents as separate characters."""
    return unicodedata.normalize("NFC", os.fsencode(name).decode(errors="replace"))


def _split(folder: str) -> str:
    """The split in a name such as ``train``, ``seg_train`` or ``TestSet``; empty if it has none."""
    words = words_in(folder)
    words |= {word.removesuffix("set") for word in words}
    return next((split for split, names in SPLIT_NAMES.items() if words & names), "")


def _exact_split(folder: str) -> str:
    """A folder above those that the user has named may be called ``my_test`` for any reason."""
    return next((split for split, names in SPLIT_NAMES.items() if folder.casefold() in names), "")


def _is_hidden(name: str) -> bool:
    return name.startswith(".") or name == "__MACOSX"
