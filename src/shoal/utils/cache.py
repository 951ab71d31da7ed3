"""Shoal's cache: its folder, its entries, its limit, and the processes that use each entry.

An entry is a file or folder at the top of the cache, or all copies from one of the Hub's datasets.
"""

from __future__ import annotations

import os
import shutil
import stat
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote

from shoal.errors import UserError
from shoal.utils.files import write_whole
from shoal.utils.system import user_folder
from shoal.utils.units import byte_count

DATASETS = "hub-datasets"
DEFAULT_LIMIT_BYTES = 50 * 10**9
_BLOCK_BYTES = 512
_START_TIME_ERROR_S = 2.0
_MARKS = "[0-9]*"


def cache_folder() -> Path:
    """``~/.cache/shoal`` by default. Everything in it may be deleted at any time."""
    return user_folder("cache")


def entry_names() -> list[str]:
    """The paths of all entries, relative to the cache."""
    root = cache_folder()
    paths = [*root.glob("*"), *root.glob(f"{DATASETS}/*/*")]
    return sorted(path.relative_to(root).as_posix() for path in paths if path != root / DATASETS)


def entry_of(path: Path) -> str | None:
    """The name of the entry that holds `path`; None outside the cache."""
    root = cache_folder().absolute()
    if root not in path.absolute().parents:
        return None
    parts = path.absolute().relative_to(root).parts
    return "/".join(parts[:3]) if parts[0] == DATASETS else parts[0]


def use(path: Path) -> Path:
    """Return `path`. If it is in the cache, Shoal does not delete its entry while this process lives."""
    if (name := entry_of(path)) is not None:
        with suppress(OSError):  # a full disk must not end a run
            folder = _marks_of(name)
            folder.mkdir(parents=True, exist_ok=True)
            (folder / str(os.getpid())).touch()
            for mark in folder.glob(_MARKS):
                if not _is_alive(mark):
                    mark.unlink()
    return path


def is_in_use(name: str) -> bool:
    return any(map(_is_alive, _marks_of(name).glob(_MARKS)))


def protect(folder: Path, owner: int, files: Iterable[str]) -> None:
    """Record which files of the entry `folder` a part of this process needs, instead of those that it has named."""
    with suppress(OSError):  # a full disk must not end a run
        write_whole(_marks_of(folder.name) / f"{os.getpid()}.{owner}", "\n".join(files))


def protected(folder: Path) -> set[str]:
    """The files of the entry `folder` that running processes `protect`."""
    files = set[str]()
    for mark in filter(_is_alive, _marks_of(folder.name).glob(f"{_MARKS}.*")):
        with suppress(OSError):
            files.update(mark.read_text(encoding="utf-8").split())
    return files


def last_use(name: str) -> float | None:
    """The Unix time at which a process last began to `use` the entry."""
    with suppress(OSError):
        return _marks_of(name).stat().st_mtime
    return None


def remove(name: str) -> None:
    """Delete an entry.

    Raises:
        OSError: it cannot be deleted.
    """
    path = cache_folder() / name
    with suppress(FileNotFoundError):
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink()
    shutil.rmtree(_marks_of(name), ignore_errors=True)


def _marks_of(name: str) -> Path:
    """A folder with an empty file for each process that has used the entry, named by its ID, and the lists of
    `protect`."""
    return user_folder("state") / "cache-use" / quote(name, safe="")


def _is_alive(mark: Path) -> bool:
    """A process that is younger than the mark only has the same ID."""
    import psutil

    if mark.stem == str(os.getpid()):
        return True
    with suppress(psutil.Error, OSError, ValueError):
        return psutil.Process(int(mark.stem)).create_time() <= mark.stat().st_mtime + _START_TIME_ERROR_S
    return False


def disk_bytes(*paths: Path) -> int:
    """The space that these files and folders take. Holes and symbolic links take none, and hard links count once."""
    sizes = dict[tuple[int, int], int]()
    for path in paths:
        for status in _files_in(path):
            allocated = _BLOCK_BYTES * getattr(status, "st_blocks", status.st_size)  # Windows has no block count
            sizes[status.st_dev, status.st_ino] = min(status.st_size, allocated)
    return sum(sizes.values())


def _files_in(path: Path) -> Iterator[os.stat_result]:
    with suppress(OSError):  # it has just been deleted
        status = path.lstat()
        if stat.S_ISREG(status.st_mode):
            yield status
        elif stat.S_ISDIR(status.st_mode):
            for child in path.iterdir():
                yield from _files_in(child)


def limit_bytes() -> int:
    """The size above which unused entries are deleted.

    Raises:
        UserError: the stored limit is not a size.
    """
    try:
        return byte_count(_limit_file().read_text(encoding="utf-8-sig").strip())
    except OSError:
        return DEFAULT_LIMIT_BYTES
    except ValueError:
        raise UserError("not a size", file=str(_limit_file()), hint='type: shoal cache --limit "50 GB"') from None


def set_limit(nbytes: int) -> None:
    file = _limit_file()
    try:
        file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_whole(file, f"{nbytes} B\n")
    except OSError as error:
        hint = "set XDG_CONFIG_HOME to a folder of your own"
        raise UserError(f"cannot be written: {error.strerror}", file=str(file), hint=hint) from None


def _limit_file() -> Path:
    return user_folder("config") / "cache-limit"
