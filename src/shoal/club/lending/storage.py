"""Keeps the cache and the run folders of a lent machine within its ``--disk``."""

from __future__ import annotations

import json
import shutil
import time
from contextlib import suppress
from pathlib import Path

from shoal.club import cache_space
from shoal.core.plan import Plan
from shoal.errors import UserError
from shoal.roster.active_runs import is_going_on
from shoal.roster.credentials import NetworkFolder
from shoal.runtime.worker import RunFolder
from shoal.utils import cache

KEEP_DAYS = 7
"""How long a lent machine keeps the result for a host that is absent at the end."""


def shrink(runs: Path, limit_bytes: int, current: bytes) -> int:
    """Delete old runs, and then unused entries of the cache, until both fit `limit_bytes`. Returns what they take.

    Args:
        runs: a folder that has only runs to which this machine was lent.
        current: the ID of the latest run, which stays.
    """

    def used_bytes() -> int:
        return cache.disk_bytes(cache.cache_folder().resolve(), runs.resolve())

    used = used_bytes()
    if used <= limit_bytes:
        return used
    for root in _dispensable(runs, current):
        shutil.rmtree(root, ignore_errors=True)
        if (used := used_bytes()) <= limit_bytes:
            return used
    cache_space.trim(cache_space.used_bytes() - (used - limit_bytes))
    return used_bytes()


def _dispensable(runs: Path, current: bytes) -> list[Path]:
    """The oldest first. An unfinished pool stays: its host may lack the checkpoints of this machine's layers."""
    started_at = dict[Path, float]()
    for job in runs.glob("*/*/job.toml"):
        folder = RunFolder(job.parent.resolve())
        with suppress(OSError, UserError):
            is_active = NetworkFolder(folder.root).charter.run == current or is_going_on(folder.root)
            is_needed = _is_owed(folder) or (folder.replicas("").exists() and not _has_finished(folder))
            if not (is_active or is_needed):
                started_at[folder.root] = job.stat().st_mtime
    return sorted(started_at, key=started_at.__getitem__)


def _is_owed(folder: RunFolder) -> bool:
    """Whether the run has lately finished without its host, so that this may be the only copy of its model."""
    with suppress(OSError, ValueError, LookupError, TypeError):
        is_recent = time.time() - folder.summary.stat().st_mtime < KEEP_DAYS * 24 * 3600
        missing = json.loads(folder.summary.read_bytes())["missing"]
        hosts = Plan.from_json(folder.plan.read_text("utf-8")).peers
        return is_recent and any(peer in missing for peer in hosts)
    return False


def _has_finished(folder: RunFolder) -> bool:
    with suppress(OSError, ValueError, LookupError):
        summary = json.loads(folder.summary.read_bytes())
        return summary["status"] == "done" and not summary.get("missing")
    return False
