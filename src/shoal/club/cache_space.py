"""Lists the cache and keeps it within its limit, by deleting the entries that have been unused for longest.

An entry stays while a process uses it, or while it has the only copy on this machine of what a run has received from
its members. The limit therefore refuses no run. Only a lent machine has a quota, which does.
"""

from __future__ import annotations

import math
import os
import re
import shutil
import time
import tomllib
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from shoal.club import known_runs
from shoal.core import inputs
from shoal.core.state.checkpoint import committed
from shoal.data.shards import read_index, store
from shoal.data.shards.corpus import KEPT_INDEX
from shoal.errors import UserError
from shoal.hub import pieces
from shoal.models import partial
from shoal.runtime.worker import RunFolder
from shoal.utils import cache
from shoal.utils.text import size

QUOTA = "SHOAL_CACHE_QUOTA"
"""The environment variable through which ``shoal lend`` gives its ``--disk`` to a run, in bytes."""
FRESH_S = 600.0
"""For so long, an entry that no run has used may belong to one that is being prepared."""
IN_USE = "in use"
_DOWNLOAD = re.compile(r"[0-9a-f]{64}\.[a-z.]+")
_KINDS = {".pretrained": "model", ".safetensors": "model", ".adapter": "adapter", ".tokens": "tokens"}
_KINDS |= {".shards": "shards", ".index": "index", ".survey": "index", ".unpacked": "text"}


@dataclass(frozen=True, slots=True, kw_only=True)
class CacheEntry:
    """A file or folder of the cache.

    Args:
        origin: its name on the Hub, if it has one.
        used_at: Unix time.
        kept: why it must not be deleted; empty if it may be.
    """

    name: str
    kind: str
    origin: str
    bytes: int
    used_at: float
    kept: str


def entries() -> list[CacheEntry]:
    """All entries, the least recently used first."""
    needed = {name: folder for folder in known_runs.folders() for name in _irreplaceable(folder)}
    listed = list[CacheEntry]()
    for name in cache.entry_names():
        with suppress(OSError):  # it has just been deleted
            listed.append(_describe(name, needed.get(name)))
    return sorted(listed, key=lambda entry: entry.used_at)


def _describe(name: str, needed_by: RunFolder | None) -> CacheEntry:
    path = cache.cache_folder() / name
    used_at = cache.last_use(name) or path.lstat().st_mtime
    is_being_written = name.endswith(".part") and time.time() < used_at + FRESH_S
    kept = ""
    if is_being_written or cache.is_in_use(name):
        kept = IN_USE
    elif needed_by is not None:
        kept = f"needed by {needed_by.root}"
    kind = _KINDS.get(path.suffix, "other")
    origin = ""
    if name.startswith(f"{cache.DATASETS}/"):
        kind = "dataset"
        origin = name.partition("/")[2]
    elif (manifest := _manifest_in(path)) is not None and manifest.origin is not None:
        origin = manifest.origin.name
    return CacheEntry(name=name, kind=kind, origin=origin, bytes=cache.disk_bytes(path), used_at=used_at, kept=kept)


def _manifest_in(path: Path) -> partial.Manifest | None:
    with suppress(UserError):
        return partial.manifest_in(path)
    return None


def _irreplaceable(folder: RunFolder) -> list[str]:
    """The downloads of a run that neither its folder nor the Hub can supply again."""
    try:
        downloads = _DOWNLOAD.findall(folder.job.read_text(encoding="utf-8", errors="replace"))
    except OSError:
        return []
    if inputs.record_in(folder.inputs) is None:  # the run has no copies
        return downloads
    kept = [name for name in downloads if not _can_be_restored(cache.cache_folder() / name, folder)]
    return kept + _received_shards(folder)


def _received_shards(folder: RunFolder) -> list[str]:
    """The entry with the shards that members have sent to a run, until that has finished."""
    with suppress(UserError, OSError, ValueError, LookupError):
        index = read_index(folder.inputs / KEPT_INDEX)
        steps = tomllib.loads(folder.job.read_text(encoding="utf-8"))["run"]["steps"]
        if not any(shard.parts for shard in index.shards) and max(committed(folder.checkpoints), default=0) < steps:
            return [f"{index.digest}{store.SUFFIX}"]
    return []


def _can_be_restored(download: Path, folder: RunFolder) -> bool:
    if download.suffix == ".tokens":
        return (folder.inputs / inputs.TOKENS).is_file()
    manifest = _manifest_in(download)
    if manifest is None or (manifest.origin is not None and not manifest.origin.converted):
        return True
    held = [name for name in manifest.files if pieces.exists(download / name)]
    return all(pieces.exists(folder.inputs / inputs.PRETRAINED / name) for name in held)


def delete(chosen: Iterable[CacheEntry], nbytes: float = math.inf) -> list[CacheEntry]:
    """Delete those of `chosen` that may be deleted, in order, until they add up to `nbytes`. Returns them."""
    deleted = list[CacheEntry]()
    for entry in chosen:
        if nbytes > 0 and not entry.kept and not cache.is_in_use(entry.name):
            with suppress(OSError):  # it stays listed
                cache.remove(entry.name)
                deleted.append(entry)
                nbytes -= entry.bytes
    return deleted


def used_bytes() -> int:
    return cache.disk_bytes(cache.cache_folder().resolve())


def trim(limit_bytes: float) -> None:
    """Delete unused entries until the cache is within `limit_bytes`, or none is left."""
    if (excess := used_bytes() - limit_bytes) > 0:
        delete(_evictable(), excess)


def _evictable() -> list[CacheEntry]:
    settled = time.time() - FRESH_S
    return [entry for entry in entries() if not entry.kept and (cache.last_use(entry.name) or entry.used_at < settled)]


def make_room(folder: Path, nbytes: float) -> None:
    """Prepare for a download of `nbytes` into `folder`, which is in the cache.

    Raises:
        UserError: it exceeds the quota, in which case nothing is deleted, or the disk is too full.
    """
    quota = _quota()
    needed = used_bytes() + nbytes
    if needed > quota:
        needed -= sum(entry.bytes for entry in _evictable())
    if needed > quota:
        problem = f"this run needs {size(needed)} of disk space, and {size(quota)} are lent"
        raise UserError(problem, key="--disk", hint="lend more, or see what `shoal cache` keeps")
    trim(min(cache.limit_bytes(), quota) - nbytes)
    with suppress(FileNotFoundError):  # the cache has just been deleted, which the download reports
        pieces.check_room(folder, nbytes)


def room_bytes(folder: Path) -> float:
    """How much an optional download may add to `folder`. It leaves half of a quota for checkpoints and later needs."""
    free = shutil.disk_usage(folder).free - pieces.RESERVE_BYTES
    return free if math.isinf(_quota()) else min(free, _quota() / 2 - used_bytes())


def room_beside(run: RunFolder, keep: int, checkpoint_bytes: float, folder: Path) -> float:
    """`room_bytes`, less what a run on the same disk or under the same quota has yet to write: the checkpoints that it
    will `keep`, one that replaces the oldest, and an export, which is smaller than one."""
    if math.isinf(_quota()) and run.root.stat().st_dev != folder.stat().st_dev:
        return room_bytes(folder)
    written = cache.disk_bytes(run.checkpoints, run.replicas(""))
    return room_bytes(folder) - max(0, keep * checkpoint_bytes - written) - 2 * checkpoint_bytes


def _quota() -> float:
    return float(os.environ.get(QUOTA) or math.inf)
