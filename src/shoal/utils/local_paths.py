"""Removes this machine's paths from what leaves it. A path usually names the user, and often a project or a client."""

from __future__ import annotations

import json
import re
from pathlib import Path, PureWindowsPath
from typing import Any

from shoal.utils import hub

_ORIGIN_KEYS = ("base_model_name_or_path", "_name_or_path", "name_or_path")
"""Under these keys the libraries record where a model was loaded from."""
_FOLDERS = re.compile(r"""(?<![^\s'"`(=])(?:~|[A-Za-z]:|\\)?[/\\](?!\s)[^'"`:;,\n]*[/\\]""")
"""From the root of an absolute path to the last separator before any punctuation, since a name may have spaces."""


def problem_for_others(key: str | None, problem: str) -> str:
    """What other people are told of a `UserError`: not its file, value or hint, and only the last name of a path."""
    return ": ".join(filter(None, (key, _FOLDERS.sub("", problem))))


def settings_without_paths(file: Path) -> bytes | None:
    """The JSON `file` of a model, adapter or tokenizer, with only the name of each folder that it was loaded from.

    Returns None if it names no folder.
    """
    try:
        settings = json.loads(file.read_bytes())
    except ValueError:  # no library can have written it
        return None
    cleaned = _with_names(settings)
    return None if cleaned == settings else (json.dumps(cleaned, indent=2) + "\n").encode()


def _with_names(value: Any) -> Any:
    if not isinstance(value, dict):
        return value
    paths = {key: value[key] for key in _ORIGIN_KEYS if isinstance(value.get(key), str) and value[key]}
    names = {key: PureWindowsPath(path).name for key, path in paths.items() if not hub.is_name(path, Path.cwd())}
    return {key: _with_names(inner) for key, inner in value.items()} | names
