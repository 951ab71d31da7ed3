"""Removes this machine's paths from what leaves it. A path usually names the user, and often a project or a client."""

from __future__ import annotations

import getpass
import json
import os
import re
from contextlib import suppress
from pathlib import Path, PureWindowsPath
from typing import Any

from shoal.hub import repositories

_ORIGIN_KEYS = ("base_model_name_or_path", "_name_or_path", "name_or_path")
"""Under these keys the libraries record where a model was loaded from."""
_FOLDERS = re.compile(r"""(?<![^\s'"`(=])(?:~|[A-Za-z]:|\\)?[/\\](?!\s)[^'"`:;,\n]*[/\\]""")
"""From the root of an absolute path to the last separator before any punctuation, since a name may have spaces."""


def problem_for_others(key: str | None, problem: str) -> str:
    """What other people are told of a `UserError`: not its file, value or hint, and only the last name of a path."""
    return ": ".join(filter(None, (key, _FOLDERS.sub("", problem))))


def without_paths(text: str, project: Path) -> str:
    """`text` with each absolute path relative to `project`, or else shortened to its last name."""
    if project.parent != project:
        text = re.sub(rf"(?<![^\s'\"`(=]){re.escape(str(project))}(?![\w.-])", ".", text)
    for user in _user_names():
        text = re.sub(rf"(?<=[/\\]){re.escape(user)}(?![\w./\\-])", "~", text)
    return _FOLDERS.sub("", text)


def relative_path(path: Path, start: Path) -> str | None:
    """The way from the folder `start` to `path`, which begins with a dot so that nothing takes it for a name on the
    Hub. None if it would spell out the whole path or the user's name."""
    path = path.resolve()
    start = start.resolve()
    with suppress(ValueError):  # they are on different drives
        common = Path(os.path.commonpath([path, start]))
        if common.parent != common and _user_names().isdisjoint(path.relative_to(common).parts):
            way = path.relative_to(start, walk_up=True).as_posix()
            return way if way.partition("/")[0] in (".", "..") else f"./{way}"
    return None


def _user_names() -> set[str]:
    names = set[str]()
    with suppress(OSError, RuntimeError):  # the user has no name or no home
        names.add(Path.home().name)
        names.add(getpass.getuser())
    return names - {""}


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
    names = {
        key: PureWindowsPath(path).name for key, path in paths.items() if not repositories.is_name(path, Path.cwd())
    }
    return {key: _with_names(inner) for key, inner in value.items()} | names
