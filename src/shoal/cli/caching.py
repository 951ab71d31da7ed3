"""``shoal cache``: list, clear and limit the cache."""

from __future__ import annotations

import json
import time
from collections.abc import Sequence
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer

from shoal.cli.commands import app
from shoal.cli.options import AsJson
from shoal.errors import UserError
from shoal.utils.cache import cache_folder, limit_bytes, set_limit
from shoal.utils.terminal import echo
from shoal.utils.text import aligned, size
from shoal.utils.units import byte_count, parse_option

if TYPE_CHECKING:
    from shoal.club.cache_space import CacheEntry

EXAMPLES = """\
\b
Examples:
  shoal cache
  shoal cache --clear
  shoal cache --clear HuggingFaceTB/SmolLM2-135M-Instruct
  shoal cache --limit "20 GB"
"""
HASH_LETTERS = 12


@app.command(epilog=EXAMPLES, short_help="List, clear or limit the cached models and tokens.")
def cache(
    names: Annotated[
        list[str] | None, typer.Argument(metavar="[NAME]...", help="Only these entries, as they are listed.")
    ] = None,
    clear: Annotated[bool, typer.Option("--clear", help="Delete the entries that no run depends on.")] = False,
    limit: Annotated[
        str | None,
        typer.Option("--limit", metavar="SIZE", help="From now on, delete the oldest entries above this size."),
    ] = None,
    as_json: AsJson = False,
) -> None:
    """List what Shoal has cached: models from other members, datasets and tokens.

    An entry is kept while it is in use, or if a run could get it again only from other members. The Hugging Face cache
    is separate, and is never changed.
    """
    new_limit = None if limit is None else parse_option("--limit", limit, byte_count)
    from shoal.club import cache_space

    chosen = _select(cache_space.entries(), names or ())
    deleted = cache_space.delete(chosen) if clear else []
    if new_limit is not None:
        set_limit(new_limit)
        deleted += cache_space.delete(cache_space.entries(), cache_space.used_bytes() - new_limit)
    gone = {entry.name for entry in deleted}
    left = [entry for entry in reversed(chosen) if entry.name not in gone]
    used = cache_space.used_bytes()
    if as_json:
        totals = {"folder": str(cache_folder()), "bytes": used, "limit_bytes": limit_bytes()}
        echo(json.dumps({**totals, "entries": [*map(asdict, left)], "deleted": [*map(asdict, deleted)]}))
        return
    if clear or deleted:
        echo(f"deleted {size(sum(entry.bytes for entry in deleted))}")
    echo("\n".join([*_table(left), f"{size(used)} in {cache_folder()}; the limit is {size(limit_bytes())}"]))


def _shown_name(entry: CacheEntry) -> str:
    return entry.origin or entry.name[:HASH_LETTERS]


def _select(entries: list[CacheEntry], names: Sequence[str]) -> list[CacheEntry]:
    known = {name for entry in entries for name in (entry.name, _shown_name(entry))}
    for name in names:
        if name not in known:
            raise UserError("no such entry", key="NAME", value=name, hint="`shoal cache` lists them")
    return [entry for entry in entries if not names or entry.name in names or _shown_name(entry) in names]


def _table(entries: Sequence[CacheEntry]) -> list[str]:
    """Settings, tokenizers and other small files share the last row."""
    rows = list[tuple[str, ...]]()
    for entry in entries:
        if entry.kind != "other":
            used = time.strftime("%Y-%m-%d %H:%M", time.localtime(entry.used_at))
            rows.append((_shown_name(entry), entry.kind, size(entry.bytes), used, entry.kept))
    if others := [entry for entry in entries if entry.kind == "other"]:
        rows.append(("", "other", size(sum(entry.bytes for entry in others)), "", ""))
    return aligned([("name", "kind", "size", "last used", "kept"), *rows]) if rows else []
