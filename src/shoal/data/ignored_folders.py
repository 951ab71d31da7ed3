"""The folders of a project that hold no data of its own: installed packages, caches and those that Git ignores."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from pathlib import Path

from shoal.utils.text import printable

_BY_NAME = {
    **dict.fromkeys(("node_modules", "bower_components", "site-packages", "__pypackages__"), "installed packages"),
    **dict.fromkeys(("__pycache__", "__MACOSX"), "generated files"),
}
_BY_MARKER = {
    "pyvenv.cfg": "a virtual environment",
    "conda-meta": "a conda environment",
    "CACHEDIR.TAG": "a cache",
    "tokenizer_config.json": "a model or a tokenizer",
}
_ANY_NAME = "\0"
"""A name that only a wildcard matches."""
_LISTED = 4


@dataclass(frozen=True, slots=True, kw_only=True)
class _Rule:
    """A line of the ``.gitignore`` in `folder`, as a pattern for each component of a path."""

    folder: Path
    patterns: Sequence[str]
    is_exception: bool

    def matches(self, path: Path) -> bool:
        names = path.parts[len(self.folder.parts) :]
        matched = {0}  # the numbers of leading names that the patterns so far can match
        for pattern in self.patterns:
            if pattern == "**":
                matched = set(range(min(matched, default=len(names) + 1), len(names) + 1))
            else:
                matched = {count + 1 for count in matched if count < len(names) and fnmatchcase(names[count], pattern)}
        return len(names) in matched


class IgnoredFolders:
    """The ignored folders below `root`, a folder that the user has named. `reasons` has those that were met so far.

    If Git ignores `root` or all that it holds, as is usual for data, only the ``.gitignore`` files below it apply.

    Args:
        as_git: False if no ``.gitignore`` applies.
    """

    def __init__(self, root: Path, *, as_git: bool = True) -> None:
        self.reasons = dict[Path, str]()
        self._root = root
        self._as_git = as_git
        self._rules: dict[Path, list[_Rule] | None] = {root: _rules_of_root(root)}

    def __contains__(self, folder: Path) -> bool:
        """Whether `folder` is ignored, or lies inside an ignored one."""
        return folder.is_relative_to(self._root) and self._rules_in(folder) is None

    def _rules_in(self, folder: Path) -> list[_Rule] | None:
        """The rules for the contents of `folder`; None if it is ignored."""
        if folder not in self._rules:
            rules = self._rules_in(folder.parent)
            if rules is not None and (reason := _reason(folder, rules if self._as_git else ())) is not None:
                self.reasons[folder] = reason
                rules = None
            self._rules[folder] = None if rules is None else rules + _read_rules(folder)
        return self._rules[folder]


def describe(reasons: Mapping[Path, str], base: Path) -> str:
    """The first few folders, each with the reason why it is ignored."""
    folders = sorted(reasons, key=lambda folder: (folder.name in _BY_NAME, folder))
    texts = []
    for folder in folders[:_LISTED]:
        name = folder.relative_to(base) if folder.is_relative_to(base) else folder
        texts.append(f"{printable(name.as_posix())} ({reasons[folder]})")
    return ", ".join(texts) + f" and {len(folders) - _LISTED:,} more" * (len(folders) > _LISTED)


def _reason(folder: Path, rules: Sequence[_Rule]) -> str | None:
    if folder.name in _BY_NAME:
        return _BY_NAME[folder.name]
    if folder.suffix in (".egg-info", ".dist-info"):
        return "generated files"
    for marker, reason in _BY_MARKER.items():
        if os.path.exists(folder / marker):
            return reason
    return "listed in .gitignore" if _is_listed(folder, rules) else None


def _is_listed(folder: Path, rules: Sequence[_Rule]) -> bool:
    """Whether the rules ignore the folder, or all that it holds."""
    return _is_ignored(folder, rules) or _is_ignored(folder / _ANY_NAME, rules)


def _is_ignored(path: Path, rules: Sequence[_Rule]) -> bool:
    """The last rule that matches decides."""
    return next((not rule.is_exception for rule in reversed(rules) if rule.matches(path)), False)


def _rules_of_root(root: Path) -> list[_Rule]:
    """Those of `root`, and of the folders above it in the same repository."""
    folders = [root, *root.parents]
    top = next((depth for depth, folder in enumerate(folders) if os.path.exists(folder / ".git")), 0)
    rules = list[_Rule]()
    for folder in reversed(folders[: top + 1]):
        if _is_ignored(folder, rules):
            return []
        rules += _read_rules(folder)
    return [] if _is_ignored(root / _ANY_NAME, rules) else rules


def _read_rules(folder: Path) -> list[_Rule]:
    try:
        lines = (folder / ".gitignore").read_text(encoding="utf-8-sig", errors="replace").splitlines()
    except OSError:
        return []
    return [_rule(line.rstrip(), folder) for line in lines if line.strip("!/ \t") and not line.startswith("#")]


def _rule(line: str, folder: Path) -> _Rule:
    text = line.removeprefix("!").rstrip("/")
    patterns = text.replace("[^", "[!").replace("\\", "").removeprefix("/").split("/")
    if "/" not in text:
        patterns.insert(0, "**")
    if patterns[-1] == "**":
        patterns.append("*")  # the contents of a folder, without the folder itself
    return _Rule(folder=folder, patterns=patterns, is_exception=line.startswith("!"))
